// Logins, keys, VMs and outages in Chromium, against a real cluster. The tests run in order, on one page.
// They need the debug build with its examples, and the guest that `cargo test --test guests` makes.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { PASSWORD, TARGET, TOKEN } from "./cluster.js";
import { MARKUP, act, button, cluster, enter, faults, open, page, picture, see } from "./user.js";

test("a user sees what it has the right to, and nothing else", async () => {
  await cluster.cairn("kv", "put", "ann/note", "hers");
  await page.goto(`http://${cluster.addresses[0]}/`);
  await enter({ User: "ann", Password: "wrong" });
  await see("authentication failed");
  await enter({ Password: PASSWORD });
  await see("only what you may view");
  await open("Cluster");
  await see(/member 3.*follower/, "tr");
  await open("Jobs");
  await see(/Jobs.*permission denied/);
  await open("Keys");
  await see(/Keys.*permission denied/);
  await enter({ Prefix: "ann/" });
  await open("ann/note");
  await see("hers", "pre");
  await page.reload();
  await see("hers", "pre");
  await button("Log out", "header").click();
  await see("Log in", "h1");
  await picture("login");
  const stored = await page.evaluate(() => [document.cookie, localStorage.length, sessionStorage.length]);
  assert.deepEqual(stored, ["", 0, 0]);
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
  await button("Sort by Version").click();
  await page.locator("tbody tr").nth(100).waitFor();
  await open(MARKUP);
  await see(`${MARKUP}\\u{1b}[2J`, "pre");
  await see("first", "pre");
  assert.equal(await page.locator("main script, main img").count(), 0);
  await open("revision 3");
  await see("Keys at revision 3: 2");
  await picture("keys");
});

test("routes are listed with their jobs", async () => {
  const route = 'route = { hosts = ["shop.example.org"] }';
  cluster.runJob("site", 'run = "always"', "count = 0", 'command = ["true"]', 'ports = ["http"]', route);
  await open("Routes");
  await see("https://shop.example.org", "td");
  await see("not issued yet", "td");
  await picture("routes");
  await cluster.cairn("job", "delete", "site");
});

test("tuples and networks are listed", async () => {
  for (const size of [1, 2])
    await cluster.cairn("tuple", "write", "work", JSON.stringify(["resize", MARKUP, size * 640, null]));
  await cluster.cairn("network", "create", "lan", "--range", "10.42.0.0/24");
  await open("Tuples");
  await see("1 space");
  await picture("tuple-spaces");
  await open("work");
  await see("2 available");
  await picture("tuples");
  await enter({ Search: "RESIZE 1280" });
  await see(`["resize", "${MARKUP}", 1280, null]`, "tbody tr:only-child");
  await open("Networks");
  await see("10.42.0.0/24", "td");
  await picture("networks");
  await open("lan");
  await see("Nothing is in it.");
  await picture("network");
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
  await open("VMs");
  await see("1 VM");
  await picture("vms");
  await open("tiny");
  await see("the guest is up", "#logs");
  await picture("vm");
  for (const [name, state] of Object.entries({ Suspend: "suspended", Start: "running", Stop: "off" })) {
    await act(name);
    await see(state, ".state");
  }
  await open("Volumes");
  await see(/tiny.*idle.*worker/, "tr");
  await picture("volumes");
});

test("a virtual machine whose kernel does not boot has failed", async () => {
  writeFileSync(join(cluster.dir, "text"), "not a kernel");
  await assert.rejects(cluster.cairn("vm", "create", "broken", "--kernel", "text", "--memory", "128Mi"));
  await open("VMs");
  await see(/^broken.*failed/, "tr");
  await cluster.cairn("vm", "delete", "broken");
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
  await picture("cluster");
  await open("Events");
  await see(/member 2 leads in term .*member 1 transferred leadership/, "tr");
  await picture("events");
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  await page.setViewportSize({ width: 360, height: 720 });
  assert.notEqual(await background(), light);
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
  await button("Sort by Kind").click();
  await page.locator("th[aria-sort=ascending]").waitFor();
  await picture("events-phone");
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
  const moved = await page.locator("tr", { hasText: "worker 3" }).getByRole("link").first().innerText();
  cluster.children[2].kill("SIGKILL");
  await see("Member 3 does not answer");
  await see(new RegExp(`${moved}worker [12] \\(.+\\)healthy`), "tr");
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
