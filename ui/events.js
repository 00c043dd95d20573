// Events: what was decided, newest first.

import { query } from "./api.js";
import { table } from "./table.js";
import { field, filter, link, pager, runLink, taskLink, time, timeFields, timeSpan, workerLink } from "./widgets.js";

/** The kinds that the command line shows under another name. */
const LABELS = new Map(Object.entries({ put: "submitted", silent: "unreachable", "went back": "rolled back" }));

/** @param {Decision} event */
export const labelOf = ({ kind }) => LABELS.get(kind) ?? kind;

const PAGE = 100;
const AFTER_ALL = String(2n ** 64n - 1n);

/** @type {Page} */
export async function events(params) {
  const { job, worker, kind, from = AFTER_ALL } = params;
  const { events = [] } = await query("list_events", {
    job,
    worker,
    kind,
    before: from,
    limit: PAGE,
    ...timeSpan(params),
  });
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
    pager("events", params, events.length === PAGE && events[0].number),
  ];
  return { title: "Events", body };
}
