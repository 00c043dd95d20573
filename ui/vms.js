// Virtual machines: the list, and one with its console's output.

import { button, lacksDeploy } from "./actions.js";
import { execute } from "./api.js";
import { size, word } from "./format.js";
import { allJobs, getJob, guestOf } from "./jobs.js";
import { nothing, select } from "./lists.js";
import { alarms, problemsOf } from "./problems.js";
import { table } from "./table.js";
import { health, isLive, measureTasks, ports, why } from "./tasks.js";
import { usageCells, usageCharts } from "./usage.js";
import { facts, link, row, state, workerLink } from "./widgets.js";

const PAGE = 20;
/** Each row takes a call. */
const SORTED_PAGE = 100;

/** @type {Page} */
export async function vms(params, overview) {
  if (params.name) return vmPage(params.name, overview);
  const all = (await allJobs()).filter(({ spec }) => guestOf(spec));
  const { shown, head, foot } = select(
    { page: "machines", params, noun: "VM", size: params.sort ? SORTED_PAGE : PAGE },
    all,
    ({ job, healthy }) => [job.name, healthy ? "running" : "not running"],
  );
  const machines = await Promise.all(shown.map(({ job }) => getMachine(job.name)));
  await measureTasks(machines.flatMap(({ task }) => task ?? []));
  const rows = machines.map(({ job, guest, task, now }) => [
    link(job.name, "machines", { name: job.name }),
    state(now),
    workerLink(job.home),
    task && ports(task, overview),
    guest.cpu,
    size(guest.memory_bytes),
    ...(task ? usageCells(task) : ["", ""]),
  ]);
  const list = table(
    ["VM", "State", "Worker", "Address", "CPUs", "Memory", "CPU used", "Memory used"],
    rows,
    nothing(params, "No virtual machines. Start one with: cairn vm create"),
  );
  return { title: "Virtual machines", body: [head, list, foot] };
}

/** @param {string} name */
async function getMachine(name) {
  const { job, spec, instances, volume } = await getJob(name);
  const guest = guestOf(spec);
  if (!guest) throw new Error(`${name} is not a virtual machine.`);
  const task = instances.at(-1);
  let now = job.stopped ? "off" : "starting";
  const { suspended, revert } = volume?.manifest ?? {};
  const isSuspended = volume?.manifest
    ? Boolean(revert ? !revert.disk_only : suspended)
    : job.suspended && word(task?.attempts?.at(-1)?.exit?.reason) === "suspended";
  if (volume?.orders?.[0]?.verb === "VERB_MOVE" && !volume.attempt) now = "moving";
  else if (task?.instance?.vm?.state === "STATE_PAUSED") now = "paused";
  else if (task && health(task) === "restarting") now = "failed";
  else if (task && isLive(task)) now = health(task).replace(/^healthy$/, "running");
  else if (isSuspended) now = "suspended";
  return { job, spec, guest, task, now, volume };
}

/**
 * A failed order leaves the VM running. Older clusters and shims take none.
 * @param {string} name
 * @param {Volume | undefined} volume
 * @param {string} id
 */
function suspend(name, volume, id) {
  return volume?.takes_orders
    ? { order_volume: { job: name, order: { id, verb: "VERB_SUSPEND" } } }
    : { stop_job: { name, suspend: true } };
}

/**
 * @param {string} name
 * @param {Overview} overview
 * @returns {Promise<Shown>}
 */
async function vmPage(name, overview) {
  const { job, spec, guest, task, now, volume } = await getMachine(name);
  const tasks = task ? [task] : [];
  await measureTasks(tasks);
  const denied = lacksDeploy(name, overview);
  const body = [
    alarms(problemsOf(overview, "vm", name)),
    facts({
      State: state(now),
      Worker: workerLink(job.home),
      Address: task && ports(task, overview),
      CPUs: guest.cpu,
      Memory: size(guest.memory_bytes),
      Disk: guest.disk_bytes && size(guest.disk_bytes),
      "Boots from": (guest.kernel ?? guest.image)?.name,
      "Paused because": task?.instance?.vm?.cause,
      Network: guest.network && link(guest.network, "networks", { name: guest.network }),
      Specification: link("Versions", "jobs", { name, version: job.version }),
      History: link("Events", "events", { job: name }),
    }),
    row(
      button("Start", {
        obstacle: denied || (!job.stopped && "It is started"),
        question: `Start ${name}?`,
        run: () => execute({ put_job: { spec, replaces: job.version } }).then(() => `${name} is asked to start.`),
      }),
      button("Stop", {
        obstacle: denied || (job.stopped && "It does not run"),
        question: `Power ${name} off?`,
        run: () => execute({ stop_job: { name } }).then(() => `${name} is asked to power off.`),
      }),
      button("Suspend", {
        obstacle: denied || (job.stopped && "It does not run"),
        question: `Suspend ${name}? Its memory is saved to its disk.`,
        run: (_, id) => execute(suspend(name, volume, id)).then(() => `${name} is asked to suspend.`),
      }),
    ),
    await why(tasks),
    usageCharts(task?.attempts?.at(-1)?.token),
  ];
  return { title: name, body, logs: tasks };
}
