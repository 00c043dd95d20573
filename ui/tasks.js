// Tasks: the list, one with its attempts, and what the pages of jobs and VMs show of them.

import { query } from "./api.js";
import { h } from "./dom.js";
import { cpus, duration, size, word } from "./format.js";
import { browse, nothing } from "./lists.js";
import { table } from "./table.js";
import { measure, usageCells, usageCharts } from "./usage.js";
import { facts, heading, link, state, taskLink, time, workerLink } from "./widgets.js";

/** @type {Page} */
export const tasks = async (params) =>
  params.id ? taskPage(params.id) : { title: "Tasks", body: await taskList("tasks", params) };

/**
 * All tasks, or those of `params.worker`, whose page has measured them.
 * @param {string} page
 * @param {Params} params
 */
export async function taskList(page, params) {
  const { tasks = [], head, foot } = await browse({ page, params, noun: "task" }, { tasks: params.worker ?? 0 });
  if (!params.worker) await measureTasks(tasks);
  const rows = tasks.map((task) => [
    task.id,
    taskLink(task.spec.name, task.id),
    state(word(task.phase)),
    workerLink(workerOf(task)),
    time(task.submitted_at_ms),
    ...usageCells(task),
    h("code", {}, task.spec.command),
  ]);
  const columns = ["Id", "Task", "State", "Worker", "Submitted", "CPU", "Memory", "Command"];
  return [head, table(columns, rows, nothing(params, "No tasks. Run one with: cairn run -- COMMAND")), foot];
}

/** @param {Task[]} tasks */
export const measureTasks = (tasks) =>
  measure(tasks.filter((task) => isLive(task) && !task.instance?.silent).map(workerOf));

/** @param {Task} task */
export const isLive = (task) => ["pending", "assigned", "running"].includes(word(task.phase));

/** @param {Task} task */
export const workerOf = (task) => (word(task.phase) === "pending" ? undefined : task.attempts?.at(-1)?.worker);

/**
 * The state of a task in a word.
 * @param {Task} task
 */
export function health(task) {
  if (!isLive(task) || !task.instance) return word(task.phase);
  if (task.instance.silent) return "unreachable";
  if (task.stop_wanted) return "stopping";
  if (task.instance.retired_ms) return "leaving";
  if (word(task.phase) === "pending") return task.attempts ? "restarting" : "waiting";
  if (task.instance.healthy) return "healthy";
  return task.instance.trouble ? "unhealthy" : "starting";
}

/**
 * Where an instance's ports are reached.
 * @param {Task} task
 * @param {Overview} overview
 */
export function ports(task, overview) {
  const found = overview.reports[0].status.members?.find(({ member }) => member.id === workerOf(task));
  const host = found?.member.address.replace(/:\d+$/, "") ?? "";
  return task.instance?.ports?.map(({ name, number }) => `${host}:${number} (${name})`).join(", ");
}

/**
 * Why the first of these tasks that waits does so, with each worker's answer.
 * @param {Task[]} tasks
 */
export async function why(tasks) {
  const task = tasks.find(({ phase }) => word(phase) === "pending");
  if (!task) return undefined;
  const { found, waiting_for, workers = [] } = await query("get_task", { id: task.id });
  // It may have been placed since the list was read.
  if (word(found?.phase) !== "pending") return undefined;
  const answers = workers.map(({ worker, lacks, help }) => [workerLink(worker), lacks ?? "can take it", help]);
  return h(
    "section",
    {},
    heading(`Why is ${task.spec.name} waiting?`),
    h("p", {}, waiting_for),
    answers.length > 0 && table(["Worker", "Answer", "What helps"], answers),
  );
}

/**
 * @param {string} id
 * @returns {Promise<Shown>}
 */
export async function taskPage(id) {
  const { found: task } = await query("get_task", { id });
  if (!task) throw new Error(`There is no task ${id}, or it is forgotten.`);
  await measureTasks([task]);
  const { command = [], resources = {} } = task.spec;
  const attempts = (task.attempts ?? []).map(({ token, worker, started_at_ms, ended_at_ms, exit }) => [
    token,
    workerLink(worker),
    time(started_at_ms),
    started_at_ms && ended_at_ms && duration(Number(ended_at_ms) - Number(started_at_ms)),
    word(exit?.reason),
    exit?.signal ? `signal ${exit.signal}` : exit?.code,
    exit?.message,
  ]);
  const body = [
    facts({
      State: state(health(task)),
      Job: task.job && link(task.job, "jobs", { name: task.job }),
      Reserved: `${cpus(resources.cpu_milli)}, ${size(resources.memory_bytes)}`,
      Command: h(
        "code",
        {},
        command.map((part) => (/^[\w./=:-]+$/.test(part) ? part : JSON.stringify(part))).join(" "),
      ),
      History: task.job && link("Events", "events", { job: task.job }),
    }),
    await why([task]),
    usageCharts(task.attempts?.at(-1)?.token),
    heading("Attempts"),
    table(["Token", "Worker", "Started", "Took", "End", "Exit status", "Message"], attempts),
  ];
  return { title: `Task ${task.spec.name}`, body, logs: [task] };
}
