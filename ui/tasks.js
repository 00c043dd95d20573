// Tasks, as jobs and virtual machines show them.

import { query } from "./api.js";
import { h } from "./dom.js";
import { word } from "./format.js";
import { facts, heading, link, state, table, time, workerLink } from "./widgets.js";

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
  if (task.instance.silent) return "silent";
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
  const { waiting_for, workers = [] } = await query("get_task", { id: task.id });
  const answers = workers.map(({ worker, lacks, help }) => [workerLink(worker), lacks ?? "can take it", help]);
  return h(
    "section",
    {},
    heading(`Why is ${task.spec.name} waiting?`),
    h("p", {}, waiting_for),
    table(["Worker", "Answer", "What helps"], answers, "There are no workers."),
  );
}

/**
 * @param {string} id
 * @returns {Promise<Shown>}
 */
export async function taskPage(id) {
  const { found: task } = await query("get_task", { id });
  if (!task) throw new Error(`There is no task ${id}, or it is forgotten.`);
  const attempts = (task.attempts ?? []).map(({ token, worker, started_at_ms, exit }) => [
    token,
    workerLink(worker),
    time(started_at_ms),
    word(exit?.reason),
    exit?.code,
    exit?.message,
  ]);
  const body = [
    facts({
      State: state(health(task)),
      Job: task.job && link(task.job, "jobs", { name: task.job }),
      History: task.job && link("Events", "events", { job: task.job }),
    }),
    await why([task]),
    heading("Attempts"),
    table(["Token", "Worker", "Started", "End", "Exit status", "Message"], attempts),
  ];
  return { title: `Task ${task.spec.name}`, body, logs: [task] };
}
