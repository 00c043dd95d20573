// Workers: what their tasks have reserved, and what their machines use.

import { button } from "./actions.js";
import { execute, query } from "./api.js";
import { cpus, size, word } from "./format.js";
import { nothing, pageSize, select } from "./lists.js";
import { alarms, problemsOf } from "./problems.js";
import { table } from "./table.js";
import { taskList } from "./tasks.js";
import { latest, measure, usageCharts } from "./usage.js";
import { facts, gauge, heading, link, note, row, state, workerLink, workerTitle } from "./widgets.js";

const RESOURCES = ["CPU reserved", "CPU used", "Memory reserved", "Memory used", "Disk reserved"];

/** @type {Page} */
export async function workers(params, overview) {
  const members = new Map(overview.reports[0].status.members?.map(({ member }) => [member.id, member]));
  const { workers = [] } = await query("list_workers", {});
  const addressOf = (id = "") => members.get(id)?.address;
  if (params.worker) {
    const worker = workers.find(({ id }) => id === params.worker);
    if (!worker) throw new Error(`No worker ${params.worker} has registered.`);
    return workerPage(worker, members.get(worker.id), params, overview);
  }
  const { shown, head, foot } = select(
    { page: "workers", params, noun: "worker", size: pageSize(params) },
    workers.filter(({ id }) => word(members.get(id)?.role) !== "removed"),
    (worker) => [`worker ${worker.id} ${addressOf(worker.id)} ${worker.features?.join(" ") ?? ""}`, statusOf(worker)],
  );
  const readings = await measure(shown.filter(isUp).map(({ id }) => id));
  const rows = shown.map((worker) => [
    workerLink(worker.id),
    addressOf(worker.id),
    state(statusOf(worker)),
    ...resources(worker, readings.get(worker.id)),
  ]);
  const body = [
    head,
    table(["Worker", "Address", "State", ...RESOURCES], rows, nothing(params, "No node runs tasks.")),
    foot,
    note("Tasks reserve; use is that of the whole machine."),
  ];
  return { title: "Workers", body };
}

/** @param {WorkerRow} worker */
const isUp = (worker) => word(worker.status) !== "offline";

/**
 * A worker also drains by itself while its node shuts down. To keep its tasks, it then takes a longer lease, and stops.
 * @param {WorkerRow} worker
 */
function statusOf({ status, drain_wanted, lease_ms }) {
  if (word(status) !== "draining") return word(status);
  if (lease_ms) return "stopped";
  return drain_wanted ? "draining" : "stopping";
}

/**
 * @param {WorkerRow} worker
 * @param {WorkerReading} [reading]
 */
function resources({ id, capacity = {}, used: reserved = {} }, reading) {
  /** @type {(show: typeof size, part?: string | number, whole?: string | number) => Content} */
  const share = (show, part, whole) => gauge(part, whole, `${show(part).replace(" CPU", "")} of ${show(whole)}`);
  const point = latest(`worker ${id}`);
  return [
    share(cpus, reserved.cpu_milli, capacity.cpu_milli),
    reading?.error ? "no answer" : point?.milli !== undefined && share(cpus, point.milli, (reading?.cpus ?? 0) * 1000),
    share(size, reserved.memory_bytes, capacity.memory_bytes),
    point && share(size, point.memory, reading?.memory_total_bytes),
    share(size, reserved.disk_bytes, capacity.disk_bytes),
  ];
}

/**
 * @param {WorkerRow} worker
 * @param {Member | undefined} member
 * @param {Params} params
 * @param {Overview} overview
 */
async function workerPage(worker, member, params, overview) {
  const { id, drain_wanted } = worker;
  const reading = (await measure(isUp(worker) ? [id] : [])).get(id);
  const obstacle =
    (!overview.viewer.is_root && "Needs the role root") || (word(member?.role) === "removed" && "It was removed");
  const set = (status = "") => execute({ set_worker_status: { worker: id, status, wish: true } });
  const taken = (name = "") => worker.taken?.find((units) => units.name === name)?.numbers?.length ?? 0;
  const body = [
    alarms(problemsOf(overview, "worker", id)),
    facts({
      State: state(word(member?.role) === "removed" ? "removed" : statusOf(worker)),
      Address: member?.address,
      "Features and labels": worker.features?.join(", "),
      "Counted resources": worker.counted?.map(({ name, count }) => `${name} ${taken(name)} of ${count}`).join(", "),
      History: link("Events", "events", { worker: id }),
    }),
    row(
      button("Drain", {
        obstacle: obstacle || (drain_wanted && "It is draining"),
        question: `Drain worker ${id}? It gets no new tasks, its services move where they can, and its VMs are powered off.`,
        run: () => set("WORKER_STATUS_DRAINING").then(() => `Worker ${id} is draining.`),
      }),
      button("Resume", {
        obstacle: obstacle || (!drain_wanted && "It is not drained"),
        question: `Assign tasks to worker ${id} again?`,
        run: () => set("WORKER_STATUS_ONLINE").then(() => `Worker ${id} takes tasks.`),
      }),
    ),
    table(RESOURCES, [resources(worker, reading)]),
    reading?.error && note(`Not measured: ${reading.error}`),
    usageCharts(`worker ${id}`),
    heading("Tasks"),
    await taskList("workers", params),
  ];
  return { title: `Worker ${workerTitle(id)}`, body };
}
