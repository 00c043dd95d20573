// The page of a seed in Chromium, for a run that passes and for one that fails. They need the debug build of `sim`.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";

import { TARGET, launch } from "./cluster.js";

const dir = mkdtempSync(join(tmpdir(), "cairn-seed-"));
const browser = await launch();
after(async () => {
  await browser.close();
  rmSync(dir, { recursive: true });
});

/**
 * Runs the simulator, checks its exit status, and opens the page that it has written.
 * @param {number} status
 * @param {string[]} options
 */
async function open(status, ...options) {
  const run = spawnSync(join(TARGET, "debug", "sim"), ["run", ...options, "--html", "page.html"], { cwd: dir });
  assert.equal(run.status, status, `${run.stdout}${run.stderr}`);
  const page = await browser.newPage();
  /** @type {Error[]} */
  const errors = [];
  page.on("pageerror", (error) => errors.push(error));
  await page.goto(`file://${join(dir, "page.html")}`);
  assert.deepEqual(errors, []);
  const drawn = async () => (await page.locator("canvas").getAttribute("aria-label")) ?? "";
  return { page, errors, drawn, rows: page.locator("#list button") };
}

/** @param {(plan: any) => void} change */
function writeCase(change) {
  const saved = JSON.parse(readFileSync(join(dir, "seed-7.json"), "utf8"));
  change(saved.plan);
  writeFileSync(join(dir, "case.json"), JSON.stringify(saved));
}

test("the manual's seed opens, and its search finds one task", async () => {
  const { page, errors, drawn, rows } = await open(0, "--seed", "7", "--save", "seed-7.json");
  assert.equal(await page.locator("h1").textContent(), "seed 7: passed");
  assert.match(await drawn(), /hosts, faults, tasks, .*clients, events, from 0\.0 s/);
  await page.getByLabel("Search").fill("task 1");
  const found = await rows.allTextContents();
  assert.ok(found.some((text) => /task 1: attempt \d+ .*on host \d/.test(text)));
  assert.ok(found.every((text) => /task 1(?!\d)/i.test(text)));
  assert.ok(found.some((text) => /task 1: is assigned to member \d/.test(text)));
  await rows.first().click();
  assert.equal(await rows.first().getAttribute("aria-current"), "true");
  await page.getByLabel("Search").fill("is the leader");
  assert.match((await rows.first().textContent()) ?? "", /host 1: member 1 is the leader of term/);
  assert.deepEqual(errors, []);
});

test("runs and actors have columns, and equal faults may overlap", async () => {
  writeCase((plan) => {
    const pause = { Pause: { node: 1, span: { secs: 3, nanos: 0 } } };
    const faults = [1, 2].map((secs) => [{ secs, nanos: 0 }, pause]);
    Object.assign(plan, { early: false, has_packages: false, has_workflows: true, has_actors: true, faults });
  });
  const { page, drawn, rows } = await open(0, "--case", "case.json");
  assert.match(await drawn(), /faults, tasks, runs, actors, clients/);
  await page.getByLabel("Search").fill("Pause { node: 1");
  assert.equal(await rows.count(), 2);
});

test("a run that fails opens at its failure", async () => {
  // No node runs tasks, so none of them ends.
  writeCase((plan) => Object.assign(plan, { idle: 7, workers: 0, has_packages: false, has_team: false, faults: [] }));
  const { page, drawn } = await open(11, "--case", "case.json");
  assert.equal(await page.locator("h1").textContent(), "seed 7: failed");
  const row = (await page.locator("#list [aria-current]").textContent()) ?? "";
  assert.match(row, /failure: LIVENESS/);
  const [from, to] = (/from (\S+) s to (\S+) s/.exec(await drawn()) ?? []).slice(1).map(Number);
  assert.ok(from < parseFloat(row) && parseFloat(row) < to && to - from < 30, `${row} is not from ${from} to ${to}`);
});
