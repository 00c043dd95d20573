// Events: what was decided, newest first.

import { query } from "./api.js";
import { pageSize } from "./lists.js";
import { table } from "./table.js";
import { field, filter, link, pager, runLink, taskLink, time, timeFields, timeSpan, workerLink } from "./widgets.js";

/** The kinds that the command line shows under another name. */
const LABELS = new Map(Object.entries({ put: "submitted", silent: "unreachable", "went back": "rolled back" }));

/** @param {Decision} event */
export const labelOf = ({ kind }) => LABELS.get(kind) ?? kind;

const CALL_EVENTS_MAX = 100;
const AFTER_ALL = String(2n ** 64n - 1n);

/** @type {Page} */
export async function events(params) {
  const { job, worker, kind } = params;
  const { events, hasMore } = await load(params);
  const rows = events.map((event) => [
    time(event.at_ms),
    link(labelOf(event), "events", { job, worker, kind: event.kind }),
    event.workflow
      ? runLink({ workflow: event.workflow, id: event.run ?? "" })
      : event.job && link(event.job, "jobs", { name: event.job }),
    event.task && taskLink(event.task, event.task),
    event.kind === "leader" ? link(`member ${event.worker}`, "cluster") : workerLink(event.worker),
    event.text,
  ]);
  const body = [
    filter(
      "events",
      field("Job", { name: "job", value: job }),
      field("Worker", { name: "worker", value: worker, type: "number", min: "1" }),
      field("Kind", { name: "kind", value: kind }),
      timeFields(params),
    ),
    table(["Time", "Kind", "Job or run", "Task", "Node", "What"], rows.reverse(), "No events."),
    pager("events", params, hasMore && events[0].number),
  ];
  return { title: "Events", body };
}

/**
 * The events of one page, oldest first.
 * @param {Params} params
 */
async function load(params) {
  const { job, worker, kind, from = AFTER_ALL } = params;
  /** @type {Decision[]} */
  const events = [];
  let hasMore = true;
  while (hasMore && events.length < pageSize(params)) {
    const before = events.at(0)?.number ?? from;
    const asked = { job, worker, kind, before, limit: CALL_EVENTS_MAX, ...timeSpan(params) };
    const { events: older = [] } = await query("list_events", asked);
    events.unshift(...older);
    hasMore = older.length === CALL_EVENTS_MAX;
  }
  return { events, hasMore };
}
