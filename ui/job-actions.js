// Restart, scale, promote, trigger and revert.

import { button, lacksDeploy } from "./actions.js";
import { execute, hasFile, query } from "./api.js";
import { counted } from "./format.js";
import { field, row } from "./widgets.js";

/**
 * @param {Job} job
 * @param {JobSpec} spec
 */
export const awaitsPromotion = ({ rollout, good_version }, spec) =>
  Boolean(spec.service?.update?.canary && good_version && rollout && !rollout.is_promoted && !rollout.is_cold);

/**
 * @param {Job} job
 * @param {JobSpec} spec
 * @param {Overview} overview
 */
export function jobActions(job, spec, overview) {
  const { name, version } = job;
  const obstacle = obstacleOf(job, overview);
  const control = (verb = "") => change(job, { control_job: { name, verb } });
  const { service } = spec;
  if (!service)
    return row(
      button("Trigger", {
        obstacle,
        question: `Start a run of ${name} now?`,
        run: async () => `Run ${(await control("VERB_TRIGGER")).control_job.run} of ${name} has begun.`,
      }),
    );
  return row(
    button("Restart", {
      obstacle: obstacle || (job.paused && "It is paused"),
      question: `Replace all instances of ${name}, as an update does?`,
      run: () => control("VERB_RESTART").then(() => `The restart of ${name} has begun.`),
    }),
    button("Scale", {
      obstacle: obstacle || (service.on_all_workers && "It runs on all workers"),
      question: `${name} has ${counted(service.count ?? 0, "instance")}. Another count makes a new version.`,
      fields: () =>
        field("Instances", {
          name: "count",
          type: "number",
          min: "0",
          max: "500",
          required: "",
          value: String(service.count ?? 0),
        }),
      run: ({ count }) => put(job, { ...spec, service: { ...service, count: Number(count) } }),
    }),
    button("Promote", {
      obstacle: obstacle || (!awaitsPromotion(job, spec) && "No update waits for promotion"),
      question: `Let version ${version} of ${name} replace all instances?`,
      run: () => control("VERB_PROMOTE").then(() => `Version ${version} of ${name} is promoted.`),
    }),
  );
}

/**
 * @param {Job} job
 * @param {JobVersion} earlier
 * @param {Overview} overview
 */
export function revertButton(job, { version, spec }, overview) {
  const { service, schedule } = spec;
  const count = service && !service.on_all_workers && ` It has ${counted(service.count ?? 0, "instance")}.`;
  // Only a service has a rollout.
  const isRelease = service && job.rollout && (overview.reports[0]?.status.format ?? 0) >= 8;
  return button("Revert", {
    obstacle: obstacleOf(job, overview),
    question: `Revert ${job.name} to version ${version}?${count || (service || schedule ? "" : " That starts a run.")}`,
    async run() {
      // The workers of an update under way still have the good version's files.
      for (const file of version === job.good_version ? [] : filesOf(spec))
        if (!(await hasFile(file)))
          throw new Error(`The servers do not have ${file.name} any more. Run the job from its file.`);
      if (!isRelease) return put(job, spec);
      const reverted = await change(job, { revert_job: { name: job.name, version, replaces: job.version } });
      return `Version ${reverted.put_job.version} of ${job.name} is current.`;
    },
  });
}

/**
 * @param {Job} job
 * @param {Overview} overview
 */
const obstacleOf = (job, overview) => lacksDeploy(job.name, overview) || (job.stopped && "It is stopped");

/** @param {JobSpec} spec */
const filesOf = (spec) =>
  spec.steps.flatMap(({ options }) => {
    const { artifacts = [], image, wasm } = options?.package ?? {};
    return [...artifacts.map(({ file }) => file), ...(image?.layers ?? []), ...(wasm ? [wasm.file] : [])];
  });

/**
 * @param {Job} job
 * @param {JobSpec} spec
 */
async function put(job, spec) {
  const { version, changed } = (await change(job, { put_job: { spec, replaces: job.version } })).put_job;
  return changed ? `Version ${version} of ${job.name} is current.` : `${job.name} has this specification already.`;
}

/**
 * Executes a command, unless the job has changed while the dialog was open.
 * @param {Job} seen
 * @param {object} command
 */
async function change(seen, command) {
  const { job } = await query("get_job", { name: seen.name });
  if (job?.version !== seen.version || job.stopped !== seen.stopped)
    throw new Error(`${seen.name} has changed meanwhile, so nothing was done. Go back, and look at it again.`);
  return execute(command);
}
