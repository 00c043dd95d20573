// A user at a page of the dashboard.

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, before } from "node:test";

import { Cluster, TARGET, launch } from "./cluster.js";

export const MARKUP = "<script>alert(1)</script><img src=x>";
const DESKTOP = { width: 1280, height: 640 };

export const cluster = new Cluster();
const browser = await launch();
export const page = await browser.newPage({ viewport: DESKTOP, locale: "en-GB" });
page.setDefaultTimeout(60_000);
/** @type {string[]} */
export const faults = [];
page.on("pageerror", (error) => faults.push(error.message));
page.on("console", (message) => message.text().includes("Content Security Policy") && faults.push(message.text()));
page.on("request", (request) => {
  const url = new URL(request.url());
  // Nothing that a user types may reach a URL, which proxies log.
  const query = url.search.replace(/^\?version=\d+&stale=true$/, "");
  if (query || !cluster.addresses.includes(url.host)) faults.push(`a request to ${url}`);
});

before(() => cluster.start());
after(async () => {
  await browser.close();
  await cluster.stop();
});

/** @param {string | RegExp} hasText */
export const see = (hasText, selector = "main") =>
  page
    .locator(selector, { hasText })
    .first()
    .waitFor()
    .catch(async () => {
      assert.fail(`no ${hasText} in ${selector} of:\n${await page.locator("body").innerText()}`);
    });

/** @param {string | RegExp} name */
export const open = (name, within = "body") =>
  page.locator(within).getByRole("link", { name, exact: true }).first().click();

/** @param {string} name */
export const button = (name, within = "main") =>
  page.locator(within).getByRole("button", { name, exact: true }).first();

/** @param {Record<string, string>} values by the labels of their fields */
async function fill(values) {
  for (const [label, value] of Object.entries(values)) await page.getByLabel(label, { exact: true }).fill(value);
}

/** @param {Record<string, string>} values */
export async function enter(values) {
  await fill(values);
  await page.keyboard.press("Enter");
}

/**
 * Presses a button, and confirms.
 * @param {string} name
 * @param {Record<string, string>} values
 */
export async function act(name, values = {}) {
  await button(name).click();
  await fill(values);
  await button(name, "dialog").click();
}

/**
 * Saves a picture of the page, and checks that it fits a phone.
 * @param {string} name
 */
export async function picture(name) {
  await page.screenshot({ path: join(TARGET, "screenshots", `${name}.png`), fullPage: true });
  await page.setViewportSize({ width: 360, height: 720 });
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  await page.setViewportSize(DESKTOP);
  assert.equal(width, 360, name);
  assert.doesNotMatch(await page.locator("main").innerText(), /undefined|NaN|\[object/, name);
}
