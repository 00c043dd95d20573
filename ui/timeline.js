// A run's calls on a time axis.

import { h } from "./dom.js";
import { duration, textOf, word } from "./format.js";
import { table } from "./table.js";
import { link, runLink, taskLink } from "./widgets.js";

/**
 * @typedef {object} Bar
 * @property {Content} label
 * @property {number} from
 * @property {number} to
 * @property {string} tone
 * @property {number} [attempts]
 * @property {Content} [result]
 */

/**
 * @param {RunEntry[]} entries
 * @param {Run} [live] the run, if the entries are its last and it goes on
 */
export function timeline(entries, live) {
  // The browser's clock may be behind the cluster's.
  const now = Math.max(Date.now(), Number(entries.at(-1)?.at_ms ?? 0));
  const bars = [...recorded(entries, live && now), ...(live ? open(live, now) : [])];
  const start = Math.min(...bars.map(({ from }) => from));
  const span = Math.max(1, ...bars.map(({ to }) => to - start));
  const percent = (ms = 0) => (99 * ms) / span;
  const rows = bars.map(({ label, from, to, tone, attempts, result }) => [
    h("span", { class: "call" }, label),
    h("time", { title: new Date(from).toLocaleString() }, `+${duration(from - start)}`),
    to > from && duration(to - from),
    attempts,
    h(
      "svg",
      { class: `bar ${tone}`, "aria-hidden": true },
      h("rect", {
        x: `${percent(from - start)}%`,
        width: `${Math.max(1, percent(to - from))}%`,
        height: "100%",
        rx: 2,
      }),
    ),
    result,
  ]);
  return table(["Call", "Start", "Took", "Attempts", `0 to ${duration(span)}`, "Result"], rows);
}

/** @param {Run} run */
export function waitsFor({ state, invocation, is_queued, waits_for }) {
  if (word(state) !== "running") return undefined;
  if (invocation?.stage === "STAGE_DELAYED") return "its scheduled time";
  if (invocation?.stage === "STAGE_QUEUED") return "an earlier call of its object";
  return is_queued ? "its workflow's limit of concurrent runs" : waits_for;
}

/**
 * A deployment's journal has a command and, later, its answer. They make one bar.
 * @param {RunEntry[]} entries
 * @param {number} [now] the end of the commands that have no answer yet
 * @returns {Bar[]}
 */
function recorded(entries, now) {
  const answers = new Map(entries.filter(({ kind }) => word(kind) !== "command").map((entry) => [entry.call, entry]));
  const merged = new Set(entries.flatMap(({ answer }) => (answer && answers.get(answer)) || []));
  return entries
    .filter((entry) => !merged.has(entry))
    .map((entry) => {
      const last = (entry.answer && answers.get(entry.answer)) || entry;
      const openUntil = entry.answer && last === entry && now;
      // The values of a change and of a command are no JSON.
      const text = last.error ?? (["change", "command"].includes(word(last.kind)) ? "" : textOf(last.value));
      const isId = word(entry.kind) === "answer" && /^inv_\w+$/.test(text);
      return {
        label: isId ? "id of the call" : labelOf(entry),
        from: Number(entry.at_ms) - Number(entry.took_ms ?? 0),
        to: openUntil || Number(last.at_ms),
        tone: last.error ? "bad" : openUntil ? "warn" : "good",
        attempts: last.attempts,
        result: h(
          "code",
          { class: last.error ? "value bad" : "value" },
          isId ? link(text, "workflows", { search: text }) : text,
        ),
      };
    });
}

/**
 * The calls that have not ended.
 * @param {Run} run
 * @param {number} now
 * @returns {Bar[]}
 */
function open(run, now) {
  /** @type {(label: Content, began?: string, more?: Partial<Bar>) => Bar} */
  const bar = (label, began, more) => ({
    label,
    from: Math.min(now, Number(began ?? now)),
    to: now,
    tone: "warn",
    ...more,
  });
  const left = (ms = "") => duration(Number(ms) - now);
  const what = waitsFor(run);
  const waits = what ? [bar(`waits for ${what}`, run.waits_since_ms ?? run.started_at_ms)] : [];
  // A deployment's open commands are in its journal.
  if (run.invocation?.is_deployed || run.invocation?.stage) return run.invocation.stage ? waits : [];
  const calls = [
    ...(run.timers ?? []).map(({ began_ms, due_ms }) => bar("sleep", began_ms, { result: `ends in ${left(due_ms)}` })),
    ...(run.pending ?? []).map((call) => {
      const { began_ms, attempts, retry_at_ms, task } = call;
      const result = task ? taskLink(`task ${task}`, task) : retry_at_ms && `next attempt in ${left(retry_at_ms)}`;
      return bar(labelOf(call), began_ms, { attempts, result });
    }),
  ];
  return calls.length > 0 ? calls : waits;
}

/** @param {{ kind: string, name?: string }} call */
function labelOf({ kind, name = "" }) {
  const [workflow, ...id] = name.split("/");
  // The journal cuts the name at 100 bytes.
  if (word(kind) === "child" && id.length > 0 && new Blob([name]).size < 97)
    return ["child ", runLink({ workflow, id: id.join("/") })];
  return word(kind) === "command" ? name : `${word(kind)} ${name}`;
}
