// Jobs: the list, a service with its instances, and the runs of any other job.

import { query } from "./api.js";
import { h } from "./dom.js";
import { duration, word } from "./format.js";
import { history } from "./history.js";
import { awaitsPromotion, jobActions } from "./job-actions.js";
import { nothing, pageSize, select } from "./lists.js";
import { alarms, problemsOf } from "./problems.js";
import { table } from "./table.js";
import { health, isLive, measureTasks, ports, taskPage, why, workerOf } from "./tasks.js";
import { usageCells } from "./usage.js";
import { versionsPage } from "./versions.js";
import { facts, heading, link, row, runLink, state, taskLink, time, workerLink, workerTitle } from "./widgets.js";

/** Instances on a page: as many as one stream of output carries. */
const PAGE = 50;

/** @param {JobSpec} spec */
export const guestOf = (spec) => spec.steps[0].options?.guest;

/** @param {JobSpec} spec */
const kindOf = (spec) => (guestOf(spec) ? "virtual machine" : spec.service ? "service" : (spec.schedule ?? "once"));

/**
 * @param {Job} job
 * @param {JobSpec} spec
 */
const wantedOf = (job, spec) => (spec.service?.on_all_workers ? job.status?.wanted : spec.service?.count) ?? 0;

/** @param {JobSummary} summary */
function stateOf({ job, run, service_state }) {
  if (service_state) return service_state;
  if (job.stopped) return "stopped";
  if (job.paused) return "paused";
  const phases = run?.steps.map(({ phase }) => word(phase)) ?? [];
  if (phases.includes("pending") && !phases.includes("running")) return "waiting";
  return run ? word(run.phase) : "scheduled";
}

/**
 * A paused service keeps its instances, so the pause stands beside its state.
 * @param {JobSummary} summary
 */
const pauseOf = ({ job, spec }) => (spec.service && job.paused && !job.stopped ? "paused" : "");

/** @param {JobSummary} summary */
const stateCell = (summary) => [state(stateOf(summary)), pauseOf(summary) && [" ", state(pauseOf(summary))]];

/** @param {string} name */
export async function getJob(name) {
  const reply = await query("get_job", { name });
  const { job, versions = [], runs = [], instances = [], volume, next_ms, service_state } = reply;
  const newest = versions.at(-1);
  if (!job || !newest) throw new Error(`There is no job ${name}.`);
  return { job, spec: newest.spec, versions, runs, instances, volume, next_ms, service_state };
}

export async function allJobs() {
  /** @type {JobSummary[]} */
  const all = [];
  for (let more = true; more;) {
    const page = await query("list_jobs", { after: all.at(-1)?.job.name });
    all.push(...(page.jobs ?? []));
    more = Boolean(page.more);
  }
  return all;
}

/** @type {Page} */
export async function jobs(params, overview) {
  // Links of 0.2 lead to a task this way.
  if (params.task) return taskPage(params.task);
  if (params.name && params.version) return versionsPage(await getJob(params.name), params, overview);
  if (params.name) return jobPage(params.name, params, overview);
  const all = (await allJobs()).filter(({ spec }) => !guestOf(spec));
  const { shown, head, foot } = select({ page: "jobs", params, noun: "job" }, all, (it) => [
    `${it.job.name} ${kindOf(it.spec)} ${pauseOf(it)} ${problemsOf(overview, "job", it.job.name)[0]?.cause ?? ""}`,
    stateOf(it),
  ]);
  const rows = shown.map((summary) => {
    const { job, spec, healthy = 0 } = summary;
    return [
      link(job.name, "jobs", { name: job.name }),
      kindOf(spec),
      stateCell(summary),
      spec.service && `${healthy} of ${wantedOf(job, spec)}`,
      job.version,
      h("span", { class: "bad" }, problemsOf(overview, "job", job.name)[0]?.cause.replace(`Job ${job.name} `, "")),
    ];
  });
  const empty = nothing(params, "No jobs. Start one with: cairn job run FILE");
  return {
    title: "Jobs",
    body: [head, table(["Job", "Runs", "State", "Healthy", "Version", "Problem"], rows, empty), foot],
  };
}

/**
 * @param {string} name
 * @param {Params} params
 * @param {Overview} overview
 * @returns {Promise<Shown>}
 */
async function jobPage(name, params, overview) {
  const { job, spec, versions, runs, instances, next_ms, service_state } = await getJob(name);
  const healthy = instances.filter((task) => health(task) === "healthy");
  const head = [
    alarms(problemsOf(overview, guestOf(spec) ? "vm" : "job", name)),
    facts({
      State: stateCell({ job, spec, run: runs.at(-1), service_state }),
      Runs: guestOf(spec) ? link(kindOf(spec), "machines", { name }) : kindOf(spec),
      "Next run": next_ms && [time(next_ms), " your time"],
      "Time zone": spec.schedule && (spec.schedule.match(/^\s*(?:CRON_)?TZ=(\S+)/)?.[1] ?? spec.timezone ?? "UTC"),
      Version: [
        job.version,
        awaitsPromotion(job, spec) && ", waits for promotion",
        job.gone_back_from && `, rolled back from ${job.gone_back_from}`,
      ],
      Specification: link("Versions", "jobs", { name, version: job.version }),
      History: link("Events", "events", { job: name }),
    }),
    !guestOf(spec) && jobActions(job, spec, overview),
  ];
  const timeline = [heading("Timeline"), await history(name, versions)];
  if (!spec.service) {
    const begun = runs.at(-1)?.steps.filter(({ task }) => task) ?? [];
    const found = await Promise.all(begun.map(({ task }) => query("get_task", { id: task })));
    const tasks = found.flatMap(({ found }) => found ?? []);
    return { title: name, body: [head, await why(tasks), heading("Runs"), runsTable(runs), timeline], logs: tasks };
  }
  const list = select(
    { page: "jobs", params, noun: "instance", size: pageSize(params, PAGE) },
    instances.filter(isLive),
    (task) => [`${task.spec.name} worker ${workerTitle(workerOf(task) ?? "")}`, health(task)],
  );
  const { shown } = list;
  await measureTasks(shown);
  const rows = shown.map((task) => [
    taskLink(task.spec.name, task.id),
    workerLink(workerOf(task)),
    [state(health(task)), " ", task.instance?.trouble],
    task.instance?.version,
    // Only the last attempts are kept, and failures are forgiven after ten healthy minutes.
    Math.max((task.attempts?.length ?? 1) - 1, (task.failures ?? 0) + (task.losses ?? 0)),
    ...usageCells(task),
    ports(task, overview),
  ]);
  const count = wantedOf(job, spec);
  // A version that only changes the count keeps the instances of the one before.
  const program = (/** @type {JobSpec} */ it) =>
    JSON.stringify({ ...it, service: { ...it.service, count: undefined } });
  const alike = versions.filter((it) => program(it.spec) === program(spec)).map(({ version }) => version);
  const done = healthy.filter(
    (task) => job.good_version === job.version || alike.includes(task.instance?.version ?? ""),
  ).length;
  const failed = instances
    .filter((task) => task.instance?.version === job.gone_back_from && !isLive(task) && task.attempts)
    .sort((one, other) => (other.failures ?? 0) - (one.failures ?? 0))
    .slice(0, 1)
    .map((task) => ({ ...task, spec: { ...task.spec, name: `${task.spec.name} of version ${job.gone_back_from}` } }));
  const body = [
    head,
    failed.map((task) => row("Rolled back, with its output below:", taskLink(task.spec.name, task.id))),
    !job.stopped &&
      row(
        h("progress", { max: count, value: done, "aria-label": "Update" }),
        `${done} of ${count} healthy at version ${job.version}`,
      ),
    await why(shown),
    heading("Instances"),
    list.head,
    table(["Instance", "Worker", "Health", "Version", "Restarts", "CPU", "Memory", "Address"], rows),
    list.foot,
    timeline,
  ];
  return { title: name, body, logs: [...failed, ...shown].slice(0, PAGE) };
}

/** @param {JobRun[]} runs */
function runsTable(runs) {
  const rows = runs.map(({ run, phase, began_ms, ended_ms, steps }) => {
    const each = steps.map(({ workflow_run, name = "task", task, phase, skipped }) => {
      const [workflow, ...id] = workflow_run?.split("/") ?? [];
      const what = task ? taskLink(name, task) : workflow ? runLink({ workflow, id: id.join("/") }) : name;
      return h("div", {}, what, " ", skipped ? "skipped" : word(phase));
    });
    return [run, state(word(phase)), time(began_ms), ended_ms && duration(Number(ended_ms) - Number(began_ms)), each];
  });
  return table(["Run", "State", "Began", "Took", "Steps"], rows.reverse());
}
