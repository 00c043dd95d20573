// Prints how long each page takes with a million keys and 10,000 instances: `node tests/browser/scale.js`.
// The members run no tasks. This program registers as their workers, and reports each attempt as started and healthy.

import { Cluster, TOKEN, launch } from "./cluster.js";

const [KEYS, JOBS, COUNT] = [1_000_000, 20, 500];
const cluster = new Cluster();
const browser = await launch();

/**
 * @param {string} path
 * @param {object} request
 */
async function call(path, request) {
  const headers = { authorization: `Bearer ${TOKEN}` };
  const response = await fetch(`http://${cluster.addresses[0]}${path}`, {
    method: "POST",
    headers,
    body: JSON.stringify(request),
  });
  const answer = await response.json();
  if (!response.ok || answer.rejection) throw new Error(JSON.stringify(answer));
  return answer;
}

/** @param {object} command */
const execute = (command) => call("/ui/api/execute", command);

/** @param {string} worker */
const register = (worker) =>
  execute({ register_worker: { worker, understands: 2, capacity: { cpu_milli: 1e9, memory_bytes: 1e15 } } });

/** @param {string} name */
async function runService(name) {
  await execute({ put_job: { spec: { name, service: { count: COUNT }, steps: [{ task: { command: ["true"] } }] } } });
  for (let healthy = 0; healthy < COUNT;) {
    /** @type {Task[]} */
    const instances = (await call("/ui/api/query", { get_job: { name } })).get_job.instances ?? [];
    const assigned = instances.filter(({ phase }) => phase === "TASK_PHASE_ASSIGNED").slice(0, 100);
    await Promise.all(
      assigned.map(async ({ id: task, attempts: [{ token, worker }] = [] }) => {
        await execute({ report_attempt: { task, token } });
        await execute({ report_health: { worker, epoch: 1, changes: [{ task, token, healthy: true }] } });
      }),
    );
    healthy += assigned.length;
  }
}

let renewals;
try {
  await cluster.start("--role", "server");
  for (let first = 0; first < KEYS; first += 125) {
    const success = Array.from({ length: 125 }, (_, place) => ({ request_put: { key: btoa(`k/${first + place}`) } }));
    await call("/v3/kv/txn", { success });
  }
  renewals = setInterval(() => ["1", "2", "3"].forEach((worker) => register(worker).catch(console.error)), 1_000);
  for (let job = 0; job < JOBS; job++) await runService(`web-${job}`);

  const page = await browser.newPage();
  const root = `http://${cluster.addresses[0]}/ui/`;
  await page.goto(root);
  await page.getByLabel("Password").fill(TOKEN);
  await page.keyboard.press("Enter");
  await page.getByText("Members").waitFor();
  const pages = {
    jobs: "500 of 500",
    "jobs?name=web-7": "Instances",
    keys: "Keys at revision",
    "events?worker=2": "on worker 2",
    tasks: "10,000 tasks",
    cluster: "Leadership",
  };
  for (const [address, words] of Object.entries(pages)) {
    const began = performance.now();
    await page.goto(`${root}#/${address}`);
    while (!(await page.innerText("main")).includes(words)) {
      if (performance.now() - began > 60_000) throw new Error(`${address} does not show "${words}"`);
    }
    console.log(`${address}: ${Math.round(performance.now() - began)} ms`);
  }
} finally {
  clearInterval(renewals);
  await browser.close();
  await cluster.stop();
}
