// Jobs: the list, a service with its instances, and the runs of any other job.

import { query } from "./api.js";
import { h } from "./dom.js";
import { word } from "./format.js";
import { health, isLive, ports, taskPage, why, workerOf } from "./tasks.js";
import { alarm, facts, heading, link, pager, row, state, table, time, workerLink } from "./widgets.js";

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
function stateOf({ job, spec, run, healthy = 0 }) {
  if (job.stopped) return "stopped";
  if (job.paused) return "paused";
  if (!spec.service) return run ? word(run.phase) : "scheduled";
  if (!spec.service.on_all_workers && !spec.service.count) return "stopped";
  if (job.good_version !== job.version) return job.good_version ? "updating" : "starting";
  return healthy < Math.max(wantedOf(job, spec), 1) ? "degraded" : "healthy";
}

/** @param {string} name */
export async function getJob(name) {
  const { job, versions = [], runs = [], instances = [], volume } = await query("get_job", { name });
  const newest = versions.at(-1);
  if (!job || !newest) throw new Error(`There is no job ${name}.`);
  return { job, spec: newest.spec, reverted: newest.why, runs, instances, volume };
}

/** @type {Page} */
export async function jobs(params, overview) {
  if (params.task) return taskPage(params.task);
  if (params.name) return jobPage(params.name, params, overview);
  const { jobs = [], more } = await query("list_jobs", { after: params.from });
  const rows = jobs.map((summary) => {
    const { job, spec, healthy = 0 } = summary;
    const name = link(job.name, guestOf(spec) ? "machines" : "jobs", { name: job.name });
    return [
      name,
      kindOf(spec),
      state(stateOf(summary)),
      spec.service && `${healthy} of ${wantedOf(job, spec)}`,
      job.version,
    ];
  });
  const list = table(
    ["Job", "Runs", "State", "Healthy", "Version"],
    rows,
    "No jobs. Start one with: cairn job run FILE",
  );
  return { title: "Jobs", body: [list, pager("jobs", params, more && jobs.at(-1)?.job.name)] };
}

/**
 * @param {string} name
 * @param {Params} params
 * @param {Overview} overview
 * @returns {Promise<Shown>}
 */
async function jobPage(name, params, overview) {
  const { job, spec, reverted, runs, instances } = await getJob(name);
  const healthy = instances.filter((task) => health(task) === "healthy");
  const head = [
    facts({
      State: state(stateOf({ job, spec, run: runs.at(-1), healthy: healthy.length })),
      Runs: kindOf(spec),
      "Time zone": spec.schedule && (spec.timezone ?? "UTC"),
      Version: job.version,
      History: link("Events", "events", { job: name }),
    }),
    job.gone_back_from && alarm(`Version ${job.gone_back_from} was taken back: ${reverted}`),
  ];
  if (!spec.service) {
    const begun = runs.at(-1)?.steps.filter(({ task }) => task) ?? [];
    const found = await Promise.all(begun.map(({ task }) => query("get_task", { id: task })));
    const tasks = found.flatMap(({ found }) => found ?? []);
    return { title: name, body: [head, await why(tasks), heading("Runs"), runsTable(runs)], logs: tasks };
  }
  const live = instances.filter(isLive).sort((a, b) => Number(workerOf(a) ?? 0) - Number(workerOf(b) ?? 0));
  const from = Number(params.from) || 0;
  const shown = live.slice(from, from + PAGE);
  const rows = shown.map((task) => [
    workerLink(workerOf(task)),
    link(task.spec.name, "jobs", { task: task.id }),
    [state(health(task)), " ", task.instance?.trouble],
    task.instance?.version,
    // Only the last attempts are kept, and failures are forgiven after ten healthy minutes.
    Math.max((task.attempts?.length ?? 1) - 1, (task.failures ?? 0) + (task.losses ?? 0)),
    ports(task, overview),
  ]);
  const count = wantedOf(job, spec);
  // A version that only changes the count keeps the instances of the one before.
  const done = healthy.filter((task) => [task.instance?.version, job.good_version].includes(job.version)).length;
  const body = [
    head,
    !job.stopped &&
      row(
        h("progress", { max: count, value: done, "aria-label": "Update" }),
        `${done} of ${count} healthy at version ${job.version}`,
      ),
    await why(shown),
    heading("Instances"),
    table(["Worker", "Instance", "Health", "Version", "Restarts", "Address"], rows),
    pager("jobs", params, from + PAGE < live.length && String(from + PAGE)),
  ];
  return { title: name, body, logs: shown };
}

/** @param {JobRun[]} runs */
function runsTable(runs) {
  const rows = runs.map(({ run, phase, began_ms, ended_ms, steps }) => {
    const each = steps.map(({ workflow_run, name = workflow_run ?? "task", task, phase, skipped }) =>
      h("div", {}, task ? link(name, "jobs", { task }) : name, " ", skipped ? "skipped" : word(phase)),
    );
    return [run, state(word(phase)), time(began_ms), time(ended_ms), each];
  });
  return table(["Run", "State", "Began", "Ended", "Steps"], rows.reverse());
}
