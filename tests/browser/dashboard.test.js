// The dashboard in Chromium, against a real cluster. The tests run in order, on one page that is never reloaded while it watches.
// They need the debug build with the example `orders`, and the guest that `cargo test --test guests` makes.

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, before, test } from "node:test";

import { Cluster, PASSWORD, TARGET, TOKEN, launch } from "./cluster.js";

const MARKUP = "<script>alert(1)</script><img src=x>";

const cluster = new Cluster();
const browser = await launch();
const page = await browser.newPage({ viewport: { width: 1200, height: 720 }, locale: "en-GB" });
page.setDefaultTimeout(60_000);
/** @type {string[]} */
const faults = [];
page.on("pageerror", (error) => faults.push(error.message));
page.on("console", (message) => message.text().includes("Content Security Policy") && faults.push(message.text()));
page.on("dialog", (dialog) => dialog.accept());
page.on("request", (request) => {
  const url = new URL(request.url());
  if (url.search || !cluster.addresses.includes(url.host)) faults.push(`a request to ${url}`);
});

/** @param {string | RegExp} hasText */
const see = (hasText, selector = "main") => page.locator(selector, { hasText }).first().waitFor();
/** @param {string} name */
const open = (name, within = "body") => page.locator(within).getByRole("link", { name, exact: true }).first().click();

/** @param {Record<string, string>} values by the labels of their fields */
async function enter(values) {
  for (const [label, value] of Object.entries(values)) await page.getByLabel(label, { exact: true }).fill(value);
  await page.keyboard.press("Enter");
}

before(() => cluster.start());
after(async () => {
  await browser.close();
  await cluster.stop();
});

test("a user sees what it has the right to, and nothing else", async () => {
  await cluster.cairn("kv", "put", "ann/note", "hers");
  await page.goto(`http://${cluster.addresses[0]}/ui`);
  await enter({ User: "ann", Password: "wrong" });
  await see("authentication failed");
  await enter({ Password: PASSWORD });
  await see(/member 3.*follower/, "tr");
  await open("Jobs");
  await see(/Jobs.*permission denied/);
  await open("Keys");
  await see(/Keys.*permission denied/);
  await enter({ Prefix: "ann/" });
  await open("ann/note");
  await see("hers", "pre");
  assert.deepEqual(await page.evaluate(() => [document.cookie, localStorage.length, sessionStorage.length]), [
    "",
    0,
    0,
  ]);
  await page.getByRole("button", { name: "Log out" }).click();
  await enter({ User: "root", Password: PASSWORD });
  await see("hers", "pre");
});

test("keys come in pages, with their past, as text", async () => {
  await cluster.cairn("kv", "put", MARKUP, "first");
  await cluster.cairn("kv", "put", MARKUP, `${MARKUP}\x1b[2J`);
  await cluster.cairn("bench", "put", "--clients", "16", "--seconds", "3");
  await open("Keys");
  await open("Next page");
  await see("from here on");
  assert.equal(await page.locator("tbody tr").count(), 100);
  await open("First page");
  await open(MARKUP);
  await see(`${MARKUP}\\u{1b}[2J`, "pre");
  await see("first", "pre");
  assert.equal(await page.locator("main script, main img").count(), 0);
  await open("revision 3");
  await see("Keys at revision 3: 2");
});

test("a run shows its steps and what it waits for", async () => {
  cluster.spawn("examples/orders");
  const start = () => cluster.cairn("workflow", "start", "orders", "1", '{"item":"tea"}').catch(() => undefined);
  for (const end = Date.now() + 60_000; (await start()) === undefined;) assert(Date.now() < end, "no host serves");
  await open("Workflows");
  await open("orders/1");
  await see('signal "approved"', "dd");
  await see("step", "li");
  await cluster.cairn("workflow", "signal", "orders/1", "approved", '"ann"');
  await see("signal approved", "li");
});

test("a virtual machine is suspended, started and stopped", async () => {
  const [kernel, initrd] = ["vmlinuz", "initrd.img"].map((name) => join(TARGET, "tmp/guest", name));
  await cluster.cairn(
    "vm",
    "create",
    "tiny",
    "--kernel",
    kernel,
    "--initrd",
    initrd,
    "--append",
    "console=ttyS0 quiet",
    "--memory",
    "128Mi",
  );
  await open("Virtual machines");
  await open("tiny");
  await see("the guest is up", "#logs");
  for (const [name, state] of Object.entries({ Suspend: "suspended", Start: "running", Stop: "off" })) {
    await page.getByRole("button", { name }).click();
    await see(state, ".state");
  }
});

test("a job that waits shows each worker's answer", async () => {
  await open("Jobs");
  cluster.runJob("large", 'run = "always"', 'command = ["true"]', 'memory = "100000Gi"');
  await open("large");
  await see("Why is large/0 waiting?");
  await see(/worker 2.*memory/, "tr");
});

test("the cluster shows its traffic and why its leader changed, also on a phone", async () => {
  await open("Cluster");
  await cluster.cairn("cluster", "transfer-leader", "2");
  await see("member 1 transferred leadership: an operator asked for it");
  await see(/Writes a second [\d.,]+/, "figcaption");
  await page.screenshot({ path: join(TARGET, "dashboard.png"), fullPage: true });
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  await page.setViewportSize({ width: 360, height: 720 });
  assert.notEqual(await background(), light);
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
});

test("a service gets healthy, writes logs, and moves when its worker is killed", async () => {
  await open("Jobs");
  cluster.runJob(
    "web",
    'run = "always"',
    "count = 3",
    `command = ["sh", "-c", "echo '${MARKUP}' on $CAIRN_WORKER; exec sleep 300"]`,
  );
  await open("web");
  await see("3 of 3 healthy");
  for (const worker of [1, 2, 3]) await see(`${MARKUP} on ${worker}`, "#logs");
  const moved = await page.locator("tr", { hasText: "worker 3" }).getByRole("link").nth(1).innerText();
  cluster.children[2].kill("SIGKILL");
  await see("Member 3 does not answer");
  await see(new RegExp(`worker [12]${moved}healthy`), "tr");
  await see(new RegExp(`${moved} .* on [12]`), "#logs div");
  await open("Events", "main");
  await enter({ Worker: "3", Kind: "started" });
  await see(`${moved} on worker 3`, "tbody tr:only-child");
});

test("the page links to the others when its member is gone", async () => {
  await open("Cluster");
  cluster.children[0].kill("SIGKILL");
  await open("Open member 2.");
  await enter({ Password: TOKEN });
  await see("No leader: 2 of 3 voters are needed");
  assert.deepEqual(faults, []);
});
