// The front page and the actions in Chromium: things break, the page says why, and the user repairs them there.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { PASSWORD } from "./cluster.js";
import { act, button, cluster, enter, faults, open, page, picture, see } from "./user.js";

/** @param {string} words */
const cairn = (words) => cluster.cairn(...words.split(" "));

/** @param {string} colour */
const runWeb = (colour) =>
  cluster.runJob(
    "web",
    'run = "always"',
    "count = 2",
    `command = ["sh", "-c", 'printf "\\033[31m$COLOUR\\033[0m is up\\n"; echo no cache >&2; exec sleep 600']`,
    `env = { COLOUR = "${colour}" }`,
    'update = { canary = 1, parallel = 3, min_healthy = "1s" }',
  );

/** @param {string} name */
const column = (name) => page.locator(`td[data-column="${name}"]`).allInnerTexts();

/** @param {string} id */
async function openRun(id) {
  await open("Workflows");
  await open(`orders/${id}`);
}

test("the front page lists what --check lists, with causes", async () => {
  await page.goto(`http://${cluster.addresses[1]}/ui`);
  await enter({ User: "root", Password: PASSWORD });
  await see("No problems", "h1");
  cluster.spawn("examples/browser-fixture");
  runWeb("blue");
  cluster.runJob("backup", `command = ["sh", "-c", "test -e ${cluster.dir}/space || ! echo no space left >&2"]`);
  cluster.runJob("large", 'command = ["true"]', 'memory = "100000Gi"');
  const start = () => cairn('workflow start orders 1 "tea"').catch(() => undefined);
  for (const end = Date.now() + 60_000; (await start()) === undefined;) assert(Date.now() < end, "no host serves");
  await cairn('workflow start orders 2 "fails"');
  await cairn('workflow start orders 10 "panics"');
  for (const cause of [
    /job backup.*status 1: no space left/,
    /job large.*memory/,
    /orders\/2 has failed.*card declined/,
    /orders\/10 is stuck.*the price is missing/,
    /shop on store fails its check database: no route/,
  ])
    await see(cause, "tr");
  await see("5 problems", "h1");
  await picture("overview");
  const { code, stdout } = await cairn("cluster status --check -o json").catch((error) => error);
  const texts = JSON.parse(stdout).problems.map((/** @type {Problem} */ { cause }) => cause);
  assert.deepEqual([code, texts], [1, await page.locator("td .cause").allInnerTexts()]);
});

test("problems are ranked by their impact, and a table sorts by any column", async () => {
  const impacts = ["work stalled", "work stalled", "degraded", "work failed", "work failed"];
  assert.deepEqual(await column("Impact"), impacts);
  await see(/job backup.*after the deploy of version 1 of backup.*Remedy: Read cairn job logs backup/, "tr");
  await button("Sort by Impact").click();
  await page.locator("th[aria-sort=ascending]").waitFor();
  assert.deepEqual(await column("Impact"), impacts.toSorted());
});

test("a deploy has its author and its note, and stands in its job's timeline beside a problem", async () => {
  for (const word of ["one", "two"]) {
    writeFileSync(join(cluster.dir, "noted.toml"), `name = "noted"\ncommand = ["echo", "${word}"]`);
    await cairn(`job run ${cluster.dir}/noted.toml --note says-${word}`);
  }
  await open("Deploys");
  await see(/noted.*root.*says-two.*succeeded/, "tr");
  await picture("deploys");
  await page.locator("tr", { hasText: "says-two" }).getByRole("link").first().click();
  await see(/command.*one.*two/, "tr");
  await picture("deploy");
  await open("noted");
  await see(/deploy \d+.*version 2, by root, "says-two"/, "tr");
  await cairn("job delete noted");
  await open("Overview");
  await open("job backup");
  await see(/work failed.*no space left/, "tr");
  await picture("job-timeline");
  await open("Events");
  await enter({ Before: "2001-01-01T00:00" });
  await see("No events.");
});

test("a failed job is triggered, only after a confirmation", async () => {
  await open("Jobs");
  await see("1 failed", ".chip");
  await see("1 waiting", ".chip");
  await picture("jobs");
  await open("Overview");
  await open("job backup");
  await button("Trigger").click();
  await button("Back", "dialog").click();
  writeFileSync(join(cluster.dir, "space"), "");
  await act("Trigger");
  await see("Run 2 of backup has begun");
  await see(/^2succeeded/, "tr");
  await picture("job-runs");
});

test("a schedule shows its next time until it is paused", async () => {
  cluster.runJob("yearly", 'command = ["true"]', 'run = "CRON_TZ=Europe/Paris 0 14 15 6 *"');
  await open("Jobs");
  await open("yearly");
  await see(/^1[56]\/06\//, "time");
  await see(/^Europe\/Paris$/, "dd");
  await cairn("job pause yearly");
  await page.getByText("Next run").waitFor({ state: "detached" });
});

test("a service without instances has the state that job status prints", async () => {
  cluster.runJob("idle", 'command = ["sleep", "1000"]', 'run = "always"');
  await open("Jobs");
  await see(/^idle/, "tr");
  await cairn("job scale idle 0");
  await see(/^idle.*scaled to 0/, "tr");
});

test("each state of a progress bar gets its line", async () => {
  cluster.runJob("bar", `command = ["sh", "-c", 'printf "half\\r"; sleep 1; printf "whole\\r"']`);
  await open("Jobs");
  await open("bar");
  await see("whole");
  assert.doesNotMatch(await page.locator("body").innerText(), /halfwhole/);
});

test("the supervision tree shows mailboxes and restarts as they change", async () => {
  await open("Actors");
  await see("not ready", "td");
  await picture("actor-nodes");
  await open("Overview");
  await open("application shop");
  await see("│ ├─ till-1", "td");
  await cairn('actor tell till-1@store "jammed"');
  for (let count = 0; count < 4; count++) await cairn('actor tell till-2@store "hang"');
  await see(/till-1.*1.*jammed/, "tr");
  await see(/till-2.*3 of \d+/, "tr");
  assert.deepEqual(await column("Restarts"), ["0", "0", "1", "0", "0"]);
  await picture("actors");
  await cairn('actor ask manager@store "repair"');
});

test("runs are signalled, reset, retried and cancelled", async () => {
  await open("Workflows");
  await see("3 runs", ".chip");
  assert.deepEqual(await column("Run"), ["orders/1", "orders/2", "orders/10"]);
  await picture("runs");
  await open("1 stuck");
  await see("orders/10", "tbody tr:only-child");
  await open("orders/10");
  await act("Retry");
  await see('signal "approved"', "dd");
  await act("Cancel run");
  await see("cancelled", ".state");

  await openRun("2");
  await see("card declined", "td");
  await picture("run");
  await act("Reset");
  await see("goes on from call 3");
  await see('signal "approved"', "dd");

  await openRun("1");
  await see(/step reserve\+[\d.]+ m?s[\d.,]+ m?s3"shelf 7"/, "tr");
  await see(/sleep \+[\d.,]+ m?s[\d.]+ s/, "tr");
  await act("Signal", { "Value as JSON": "ann" });
  await see("not JSON", "dialog");
  await picture("confirmation");
  await enter({ "Value as JSON": '"änn"' });
  await see("succeeded", ".state");
  assert.equal(JSON.parse(await cairn("workflow result orders/1")), "änn");
  await open("Events");
  await see("run orders/2 has failed", "td");
});

test("a step that keeps failing is listed, and a dialog leaves a changed run alone", async () => {
  await cairn('workflow start orders 3 "retries"');
  await open("Overview");
  await see(/orders\/3 keeps failing.*busy/, "tr");
  await open("Workflows");
  await enter({ Search: "busy" });
  await see("orders/3", "tbody tr:only-child");
  await see("failing", ".state");
  await cairn("workflow signal orders/3 aproved 1");
  await open("orders/3");
  await see('1 of "aproved"', "dd");
  await button("Reset").click();
  await cairn("workflow cancel orders/3 --force");
  await see("cancelled", ".state");
  await button("Reset", "dialog").click();
  await see("has changed meanwhile", "dialog");
  await page.keyboard.press("Escape");
});

test("an object shows its state", async () => {
  await cairn('object call Cart/ann/add "tea"');
  await open("Objects");
  await see("1 object");
  await picture("objects");
  await open("Cart/ann");
  await see('item"tea"', "tr");
  await picture("object");
  await open("Recent calls");
  await see("1 succeeded", ".chip");
});

test("instances have CPU and memory, and output with times, colours and a filter", async () => {
  await open("Jobs");
  await open("web");
  await see(/web\/1.*healthy.*[\d.]+ CPU[\d.,]+ [KM]iB/, "tr");
  await see("4 lines", "#logs");
  await see(/^\d\d:\d\d:\d\d web\/0\s+blue is up/, "#logs div");
  await see(/^blue$/, "#logs .colour-1");
  await picture("service");
  await enter({ Filter: "cache web/1" });
  assert.match(await page.locator("#logs pre").innerText(), /^\S+ web\/1 +no cache\s*$/);
  await open("Tasks");
  await see("1 pending", ".chip");
  await picture("tasks");
  await open("web/0");
  await see(/Memory in MiB [\d.]+/, "figcaption");
  await see("2 lines", "#logs");
  await picture("task");
});

test("a service is promoted, scaled, reverted and restarted", async () => {
  await open("Jobs");
  await open("web");
  await button("Scale").click();
  runWeb("green");
  await see(/Statewaits for promotion/);
  await enter({ Instances: "9" });
  await see("has changed meanwhile", "dialog");
  await page.keyboard.press("Escape");
  await act("Promote");
  await see(/Statehealthy.*2 of 2 healthy at version 2/);
  await act("Scale", { Instances: "1" });
  await see(/Statehealthy.*1 of 1 healthy at version 3/);
  await open("Versions");
  await open("Compare");
  await see('env.COLOUR"blue""green"', "tr");
  assert.deepEqual(await column("Setting"), ["env.COLOUR", "count"]);
  await see('COLOUR = "green"', "pre");
  await picture("versions");
  await act("Revert");
  await see("Version 4 of web is current");
  await open("Back to web");
  await see(/Statehealthy.*2 of 2 healthy at version 4/);
  const old = await page.getByRole("link", { name: "web/0" }).last().getAttribute("href");
  await act("Restart");
  await page.locator(`a[href="${old}"]`).waitFor({ state: "detached" });
});

test("a worker is drained and resumed", async () => {
  await open("Workers");
  await see(/[\d.]+ of \d+ CPU/, 'td[data-column="CPU used"]');
  await picture("workers");
  await open(/^worker 1 \(.+\)$/);
  await act("Drain");
  await see("draining", ".state");
  assert.equal(JSON.parse(await cairn("worker list -o json"))[0].status, "draining");
  await picture("worker");
  await act("Resume");
  await see("online", ".state");
});

test("a viewer has no action, and the repaired cluster has no problem", async () => {
  await cairn("job stop large");
  await button("Log out", "header").click();
  await enter({ Password: await cairn("token create --role cairn:dashboard") });
  for (const [section, name, verb] of /** @type {const} */ ([
    ["Workers", /^worker 1 /, "Drain"],
    ["Jobs", "web", "Restart"],
    ["Workflows", "orders/2", "Signal"],
  ])) {
    await open(section);
    await open(name);
    assert.match((await button(verb).getAttribute("title")) ?? "", /^Needs the/);
    assert.equal(await page.locator("main p button:enabled").count(), 0);
  }
  await open("Overview");
  await see("No problems", "h1");
  assert.deepEqual(faults, []);
});
