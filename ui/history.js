// One timeline of a job's deploys, events and problems.

import { query } from "./api.js";
import { labelOf } from "./events.js";
import { duration, word } from "./format.js";
import { impactOf } from "./problems.js";
import { table } from "./table.js";
import { link, state, time } from "./widgets.js";

/** Of the deploys, of the events, and of the problems each, so that a crash loop does not hide its deploy. */
const ROWS_MAX = 15;
/** The newest deploys among which those of the job are looked for. */
const DEPLOYS_MAX = 100;

/**
 * Whether a version is the work of a deploy. A folder's deploy does not list its versions, so their times decide.
 * @param {Deploy} deploy
 * @param {JobVersion} made
 */
export function hasMade({ change, folder, began_ms, ended_ms }, { version, spec, why, put_ms }) {
  if (change) return Boolean(change.changed) && change.job === spec.name && change.version === version;
  const at = Number(put_ms);
  return !why && spec.folder === folder && at >= Number(began_ms) && at <= Number(ended_ms ?? Infinity);
}

/**
 * @param {string} job
 * @param {JobVersion[]} versions
 */
export async function history(job, versions) {
  const [{ deploys = [] }, { events = [] }, { changes = [] }] = await Promise.all([
    query("list_deploys", { limit: DEPLOYS_MAX }),
    query("list_events", { job, limit: ROWS_MAX }),
    query("list_problem_changes", { job }),
  ]);
  /** @type {[at: string | undefined, kind: Content, what: Content][]} */
  const rows = [];
  for (const deploy of deploys.toReversed()) {
    const made = versions.find((version) => hasMade(deploy, version));
    if (!made && deploy.change?.job !== job) continue;
    const { id, author, note } = deploy;
    const what = [made && `version ${made.version}`, author && `by ${author}`, note && `"${note}"`].filter(Boolean);
    rows.push([
      made?.put_ms ?? deploy.began_ms,
      link(`deploy ${id}`, "deploys", { id }),
      [what.join(", "), " ", state(word(deploy.state))],
    ]);
  }
  rows.splice(0, rows.length - ROWS_MAX);
  for (const event of events) rows.push([event.at_ms, labelOf(event), event.text]);
  for (const { problem, event, at_ms } of changes.slice(-ROWS_MAX)) {
    const lasted = duration(Number(at_ms) - Number(problem.since_ms), true);
    if (event === "EVENT_END") rows.push([at_ms, state("resolved"), `After ${lasted}: ${problem.cause}`]);
    else rows.push([event ? at_ms : problem.since_ms, state(impactOf(problem)), problem.cause]);
  }
  const newest = rows.toSorted(([one], [other]) => Number(one) - Number(other)).reverse();
  return table(
    ["Time", "Kind", "What"],
    newest.map(([at, kind, what]) => [time(at), kind, what]),
  );
}
