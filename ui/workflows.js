// Workflows: runs by state, and one run as a time line.

import { query } from "./api.js";
import { h } from "./dom.js";
import { textOf, word } from "./format.js";
import { alarm, facts, field, filter, heading, link, pager, state, table, time } from "./widgets.js";

const STATES = ["", "running", "stuck", "succeeded", "failed", "cancelled"];
/** Entries of a journal on a page. */
const PAGE = 200;

/** @param {RunName} run */
const runLink = ({ workflow, id }) => link(`${workflow}/${id}`, "workflows", { workflow, id });

/** @type {Page} */
export async function workflows(params, overview) {
  if (params.id) return runPage(params, overview);
  const options = STATES.map((value) => h("option", { value, selected: value === params.state }, value || "any"));
  const head = filter(
    "workflows",
    field("Workflow", { name: "workflow", value: params.workflow }),
    h("label", {}, "State", h("select", { name: "state" }, options)),
  );
  // The form stays when the list is refused: a user may have the right to one workflow only.
  return { title: "Workflows", body: [head, await list(params).catch((error) => alarm(error.message))] };
}

/** @param {Params} params */
async function list(params) {
  const { runs = [], next } = await query("list_runs", {
    workflow: params.workflow,
    state: params.state && `RUN_STATE_${params.state.toUpperCase()}`,
    after: params.from && JSON.parse(params.from),
  });
  const rows = runs.map((run) => [
    runLink(run),
    state(word(run.state)),
    time(run.started_at_ms),
    run.trouble ?? run.blocked ?? run.waits_for,
  ]);
  return [
    table(["Run", "State", "Started", "Waits for"], rows, next ? "None on this page." : "No runs."),
    pager("workflows", params, next && JSON.stringify(next)),
  ];
}

/** @type {Page} */
async function runPage(params) {
  const { workflow, id } = params;
  const from = Number(params.from) || 0;
  const { run, host, entries = [] } = await query("get_run", { workflow, id, from });
  if (!run) throw new Error(`There is no run ${workflow}/${id}, or it is forgotten.`);
  const past = entries.slice(0, PAGE).map(({ kind, name, value, error, at_ms, attempts = 1 }) => {
    const what = [
      time(at_ms),
      " ",
      h("strong", {}, word(kind), " ", name),
      attempts > 1 && ` after ${attempts} attempts`,
    ];
    // The values of a change and of a command are no JSON.
    return h(
      "li",
      {},
      what,
      error && h("pre", { class: "bad" }, error),
      value && !["change", "command"].includes(word(kind)) && h("pre", {}, textOf(value)),
    );
  });
  const ahead = [
    run.timers?.map(({ due_ms }) => h("li", { class: "muted" }, time(due_ms), " a sleep ends")),
    run.children?.map((child) => h("li", { class: "muted" }, "waits for ", runLink(child))),
  ];
  const next = from + past.length < Number(run.entries) && String(from + past.length);
  const body = [
    facts({
      State: state(word(run.state)),
      "Waits for": run.waits_for,
      Since: run.waits_for && time(run.waits_since_ms),
      Version: run.version,
      Host: host,
      Parent: run.parent && runLink(run.parent.name),
    }),
    run.trouble && alarm(run.trouble),
    run.blocked && alarm(`Blocked: ${run.blocked}`),
    heading("Time line"),
    h("ol", { class: "timeline" }, past, !next && ahead),
    pager("workflows", params, next),
  ];
  return { title: `${workflow}/${id}`, body };
}
