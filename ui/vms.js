// Virtual machines: the list, and one with its console's output.

import { execute, query } from "./api.js";
import { h } from "./dom.js";
import { size, word } from "./format.js";
import { getJob, guestOf } from "./jobs.js";
import { health, isLive, ports, why } from "./tasks.js";
import { act, facts, link, pager, row, state, table, workerLink } from "./widgets.js";

const PAGE = 20;

/** @type {Page} */
export async function vms(params, overview) {
  if (params.name) return vmPage(params.name, overview);
  const names = [];
  for (let after = params.from, goesOn = true; goesOn && names.length <= PAGE;) {
    const { jobs = [], more = false } = await query("list_jobs", { after });
    names.push(...jobs.filter(({ spec }) => guestOf(spec)).map(({ job }) => job.name));
    after = jobs.at(-1)?.job.name;
    goesOn = more;
  }
  const rows = (await Promise.all(names.slice(0, PAGE).map(getMachine))).map(({ job, guest, task, now }) => [
    link(job.name, "machines", { name: job.name }),
    state(now),
    workerLink(job.home),
    task && ports(task, overview),
    guest.cpu,
    size(guest.memory_bytes),
  ]);
  const list = table(
    ["Machine", "State", "Worker", "Address", "Processors", "Memory"],
    rows,
    "No virtual machines. Start one with: cairn vm create",
  );
  return { title: "Virtual machines", body: [list, pager("machines", params, names.length > PAGE && names[PAGE - 1])] };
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
  else if (task && isLive(task)) now = health(task).replace(/^healthy$/, "running");
  else if (isSuspended) now = "suspended";
  return { job, spec, guest, task, now, volume };
}

/**
 * A failed order leaves the VM running. Older clusters and shims take none.
 * @param {string} name
 * @param {Volume | undefined} volume
 */
function suspend(name, volume) {
  const id = String(crypto.getRandomValues(new BigUint64Array(1))[0] | 1n);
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
  const body = [
    facts({
      State: state(now),
      Worker: workerLink(job.home),
      Address: task && ports(task, overview),
      Processors: guest.cpu,
      Memory: size(guest.memory_bytes),
      Disk: guest.disk_bytes && size(guest.disk_bytes),
      "Boots from": (guest.kernel ?? guest.image)?.name,
      "Paused because": task?.instance?.vm?.cause,
      History: link("Events", "events", { job: name }),
    }),
    row(
      button("Start", job.stopped && { put_job: { spec, replaces: job.version } }),
      button("Stop", !job.stopped && { stop_job: { name } }, `Power ${name} off?`),
      button("Suspend", !job.stopped && suspend(name, volume), `Suspend ${name}?`),
    ),
    await why(tasks),
  ];
  return { title: name, body, logs: tasks };
}

/**
 * @param {string} label
 * @param {object | false | undefined} command without one the button is disabled
 * @param {string} [question] asked first
 */
function button(label, command, question) {
  const element = h("button", { disabled: !command }, label);
  element.onclick = () => command && (!question || confirm(question)) && act(execute(command));
  return element;
}
