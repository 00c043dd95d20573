// Workflows: the list of runs, and one run with its actions.

import { button } from "./actions.js";
import { execute, query } from "./api.js";
import { h } from "./dom.js";
import { base64Of, duration, word } from "./format.js";
import { browse, nothing } from "./lists.js";
import { table } from "./table.js";
import { timeline, waitsFor } from "./timeline.js";
import {
  alarm,
  facts,
  field,
  heading,
  link,
  pager,
  row,
  runLink,
  state,
  time,
  timeFields,
  timeSpan,
} from "./widgets.js";

/** Entries of a journal on a page. */
const PAGE = 200;

/** @param {Run} run */
const hasEnded = (run) => !["running", "stuck"].includes(word(run.state));

/** @param {Run} run */
const took = (run) => hasEnded(run) && duration(Number(run.ended_at_ms) - Number(run.started_at_ms));

/** @param {Run} run */
function stateOf(run) {
  const hasFailed = (run.invocation?.failures && run.trouble) || run.pending?.some((call) => call.attempts);
  return state(word(run.state) === "running" && hasFailed ? "failing" : word(run.state));
}

/** @type {Page} */
export async function workflows(params, overview) {
  if (params.id) return runPage(params, overview);
  const {
    runs = [],
    head,
    foot,
  } = await browse(
    { page: "workflows", params, noun: "run" },
    { runs: params.workflow ?? "", ...timeSpan(params) },
    timeFields(params),
  );
  const rows = runs.map((run) => [
    runLink(run),
    stateOf(run),
    time(run.started_at_ms),
    took(run),
    run.trouble ?? run.blocked ?? waitsFor(run),
  ]);
  const list = table(
    ["Run", "State", "Started", "Took", "Waits for"],
    rows,
    nothing(params, "No runs that you may view."),
  );
  return { title: params.workflow ? `Runs of ${params.workflow}` : "Workflows", body: [head, list, foot] };
}

/** @type {Page} */
async function runPage(params) {
  const { workflow, id } = params;
  const from = Math.max(0, Number(params.from) || 0);
  const { run, host, entries: loaded = [], may_change } = await query("get_run", { workflow, id, from });
  if (!run) throw new Error(`There is no run ${workflow}/${id}, or it is forgotten.`);
  const entries = loaded.slice(0, PAGE);
  const next = from + entries.length < Number(run.entries) && String(from + entries.length);
  const body = [
    run.trouble && alarm(run.trouble),
    run.blocked && alarm(`Blocked: ${run.blocked}`),
    facts({
      State: [stateOf(run), run.cancelled && !hasEnded(run) && ", cancelling"],
      Workflow: link(run.workflow, "workflows", { workflow }),
      Object:
        run.invocation?.key && link(run.invocation.key, "objects", { service: workflow, key: run.invocation.key }),
      Handler: run.invocation?.handler,
      Started: time(run.started_at_ms),
      Took: took(run),
      "Waits for": waitsFor(run),
      "Failed attempts": run.invocation?.failures,
      "Unread signals": run.unread_signals?.map(({ name, count }) => `${count} of "${name}"`).join(", "),
      Version: run.version,
      Resets: run.resets,
      Host: host,
      Parent: run.parent && runLink(run.parent.name),
    }),
    actions(run, entries, !may_change && "Needs the permission to write this run's key"),
    run.invocation?.stack_trace && [heading("Last stack trace"), h("pre", {}, run.invocation.stack_trace)],
    heading("Timeline"),
    timeline(entries, !next && !hasEnded(run) ? run : undefined),
    pager("workflows", params, next),
  ];
  return { title: `${workflow}/${id}`, body };
}

/**
 * @param {Run} run
 * @param {RunEntry[]} entries
 * @param {string | false} denied
 */
function actions(run, entries, denied) {
  const { workflow, id } = run;
  const name = `${workflow}/${id}`;
  const change = async (/** @type {object} */ how) => {
    const { run: now } = await query("get_run", { workflow, id, from: run.entries });
    if (now?.number !== run.number || now.state !== run.state || now.resets !== run.resets)
      throw new Error(`${name} has changed meanwhile, so nothing was done. Go back, and look at it again.`);
    return (await execute({ change_run: { workflow, id, ...how } })).change_run;
  };
  const over = denied || (hasEnded(run) && "It has ended");
  const calls = [...entries, ...(run.pending ?? [])]
    .filter(({ call }) => Number(call) > 1)
    .sort((a, b) => Number(a.call) - Number(b.call));
  return row(
    button("Signal", {
      obstacle: over,
      question: `Send a signal to ${name}?`,
      fields: () => [
        field("Name", { name: "signal", required: "", value: run.waits_for?.match(/signal "([^"]*)"/)?.[1] }),
        field("Value as JSON", { name: "json", required: "", value: "null" }),
      ],
      async run({ signal, json = "" }, idempotency_key) {
        checkJson(json);
        await change({ signal: { name: signal, value: base64Of(new TextEncoder().encode(json)), idempotency_key } });
        return `${name} has the signal ${signal}.`;
      },
    }),
    button("Cancel run", {
      obstacle: over,
      question: `Cancel ${name} and its children? Its code may clean up first, unless you force it.`,
      fields: () => field("Force", { name: "force", type: "checkbox" }),
      run: async ({ force }) =>
        (await change({ cancel: { force: Boolean(force) } })).is_repeat
          ? `${name} had ended or was cancelled before.`
          : `${name} has the cancellation.`,
    }),
    button("Retry", {
      obstacle: denied || (word(run.state) !== "stuck" && "It is not stuck; a failed run can be reset"),
      question: `Replay ${name} with the code that is deployed now?`,
      run: () => change({ retry: {} }).then(() => `${name} is being retried.`),
    }),
    button("Reset", {
      obstacle: denied || (run.invocation && "A call of a handler cannot be reset"),
      question: `Reset ${name}? The call and all later ones are executed again. Their earlier effects are not undone.`,
      fields() {
        const options = calls.map(({ call, kind, name = "" }, place) =>
          h("option", { value: call, selected: place === calls.length - 1 }, `${call}: ${word(kind)} ${name}`),
        );
        return h(
          "label",
          {},
          "From",
          h("select", { name: "call" }, h("option", { value: 1 }, "1: the start"), options),
        );
      },
      run: ({ call }) => change({ reset: { call } }).then(() => `${name} goes on from call ${call}.`),
    }),
  );
}

/** @param {string} text */
function checkJson(text) {
  try {
    JSON.parse(text);
  } catch {
    throw new Error('The value is not JSON. Text needs quotes, as in "ann".');
  }
}
