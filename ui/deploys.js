// Deploys: who has changed what, why, and with what result.

import { query } from "./api.js";
import { word } from "./format.js";
import { hasMade } from "./history.js";
import { allJobs, getJob } from "./jobs.js";
import { nothing, select } from "./lists.js";
import { table } from "./table.js";
import { difference } from "./versions.js";
import { facts, heading, link, note, state, time } from "./widgets.js";

/** The cluster keeps this many in each namespace. */
const KEPT = 500;
/** The jobs of a folder whose differences one page shows. */
const JOBS_MAX = 50;

/** @type {Page} */
export async function deploys(params) {
  if (params.id) return deployPage(params.id);
  const { deploys = [] } = await query("list_deploys", { limit: KEPT });
  const { shown, head, foot } = select({ page: "deploys", params, noun: "deploy", isSorted: true }, deploys, (it) => [
    [it.id, it.author, it.change?.job, it.folder, it.note, it.result].join(" "),
    word(it.state),
  ]);
  const rows = shown.map((deploy) => [
    time(deploy.began_ms),
    link(`deploy ${deploy.id}`, "deploys", { id: deploy.id }),
    subject(deploy),
    deploy.author,
    deploy.note,
    [state(word(deploy.state)), " ", result(deploy)],
  ]);
  const empty = nothing(params, "No deploys. Make one with: cairn job run FILE");
  return {
    title: "Deploys",
    body: [head, table(["Time", "Deploy", "Of", "Author", "Note", "Result"], rows, empty), foot],
  };
}

/** @param {Deploy} deploy */
const subject = ({ change, folder }) => (change ? link(change.job, "jobs", { name: change.job }) : `folder ${folder}`);

/** @param {Deploy} deploy */
const result = ({ result, superseded_by: id }) => (id ? ["by ", link(`deploy ${id}`, "deploys", { id })] : result);

/**
 * @param {string} id
 * @returns {Promise<Shown>}
 */
async function deployPage(id) {
  const { deploys: [deploy] = [] } = await query("list_deploys", { id });
  if (!deploy) throw new Error(`There is no deploy ${id}, or it is forgotten.`);
  const ofFolder = async () =>
    (await allJobs()).filter(({ spec }) => spec.folder === deploy.folder).map(({ job }) => job.name);
  const names = deploy.change ? [deploy.change.job] : await ofFolder();
  const changes = await Promise.all(names.slice(0, JOBS_MAX).map((name) => changeOf(name, deploy)));
  const body = [
    facts({
      Of: subject(deploy),
      Author: deploy.author,
      Note: deploy.note,
      Began: time(deploy.began_ms),
      Ended: time(deploy.ended_ms),
      Result: [state(word(deploy.state)), " ", result(deploy)],
    }),
    changes.some(Boolean) ? changes : note("It has made no version that is still in a job's history."),
    names.length > JOBS_MAX && note(`Only the first ${JOBS_MAX} of the folder's ${names.length} jobs are compared.`),
  ];
  return { title: `Deploy ${id}`, body };
}

/**
 * What a deploy has changed in one job.
 * @param {string} name
 * @param {Deploy} deploy
 */
async function changeOf(name, deploy) {
  // The job may have been deleted since.
  const { versions } = await getJob(name).catch(() => ({ versions: [] }));
  const place = versions.findIndex((version) => hasMade(deploy, version));
  if (place < 0) return undefined;
  const [base, made] = [versions[place - 1], versions[place]];
  return [
    heading(link(`${name}, version ${made.version}`, "jobs", { name, version: made.version })),
    base ? difference(base, made) : note("No earlier version is in its history."),
  ];
}
