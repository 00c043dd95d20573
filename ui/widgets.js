// The pieces that pages are made of.

import { h } from "./dom.js";

const TONES = {
  good: ["healthy", "running", "succeeded", "leader", "follower", "online", "ready", "available", "resolved"],
  bad: [
    "down",
    "failed",
    "halted",
    "lost",
    "stuck",
    "unreachable",
    "unhealthy",
    "no answer",
    "offline",
    "critical",
    "not ready",
    "outage",
    "data at risk",
  ],
  warn: [
    "waiting",
    "pending",
    "starting",
    "restarting",
    "failing",
    "updating",
    "degraded",
    "stopping",
    "leaving",
    "candidate",
    "paused",
    "moving",
    "waits for promotion",
    "waits for update.before",
    "being reverted",
    "no worker matches",
    "draining",
    "warning",
    "held",
    "work stalled",
    "work failed",
    "abandoned",
  ],
};

/**
 * @param {string} page
 * @param {Params} params
 */
export function address(page, params = {}) {
  const search = new URLSearchParams(Object.entries(params).flatMap(([name, value]) => (value ? [[name, value]] : [])));
  return `#/${page}?${search}`.replace(/\?$/, "");
}

/**
 * @param {Content} text
 * @param {string} page
 * @param {Params} [params]
 */
export const link = (text, page, params) => h("a", { href: address(page, params) }, text);

/** @type {Map<string, string>} */
const workerNames = new Map();

/**
 * Remembers the names of workers, which are their labels `name`.
 * @param {WorkerRow[]} workers
 */
export function nameWorkers(workers) {
  workerNames.clear();
  for (const { id, features = [] } of workers) {
    const label = features.find((feature) => feature.startsWith("name="));
    if (label) workerNames.set(id, label.slice("name=".length));
  }
}

/** @param {string} id */
export const workerTitle = (id) => (workerNames.has(id) ? `${id} (${workerNames.get(id)})` : id);

/** @param {string} [worker] */
export const workerLink = (worker) => worker && link(`worker ${workerTitle(worker)}`, "workers", { worker });

/**
 * @param {Content} text
 * @param {string} id
 */
export const taskLink = (text, id) => link(text, "tasks", { id });

/** @param {RunName} run */
export const runLink = ({ workflow, id }) => link(`${workflow}/${id}`, "workflows", { workflow, id });

/**
 * A bar that shows a part of a whole, above its text.
 * @param {string | number | undefined} value
 * @param {string | number | undefined} max
 * @param {string} text
 */
export const gauge = (value, max, text) =>
  h("div", { class: "gauge" }, text, h("progress", { value: value ?? 0, max: Number(max) || 1, "aria-hidden": true }));

/** @param {Content[]} content */
export const note = (...content) => h("p", { class: "muted" }, content);

/** @param {Content} text */
export const heading = (text) => h("h2", {}, text);

/** @param {Content[]} content */
export const alarm = (...content) => h("p", { class: "alarm" }, content);

/** @param {Content[]} content */
export const row = (...content) => h("p", { class: "row" }, content);

/** @param {string} [ms] since the Unix epoch */
export const time = (ms) => ms && h("time", { "data-ms": ms }, new Date(Number(ms)).toLocaleString());

/** @param {string} name */
export function state(name) {
  const [tone] = Object.entries(TONES).find(([, names]) => names.includes(name)) ?? ["muted"];
  return h("span", { class: `state ${tone}` }, name);
}

/** @param {Record<string, Content>} values */
export function facts(values) {
  const given = Object.entries(values).filter(([, value]) => value);
  return h(
    "dl",
    {},
    given.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))),
  );
}

/**
 * Links to the first page and the next.
 * @param {string} page
 * @param {Params} params
 * @param {string | false | undefined} next the next page's parameter `from`
 */
export const pager = (page, params, next) =>
  row(
    params.from && link("First page", page, { ...params, from: "" }),
    next && link("Next page", page, { ...params, from: next }),
    params.sort &&
      (params.from || next) &&
      h("span", { class: "muted" }, "Only this page is sorted. Narrow the search to sort all matches."),
  );

/**
 * @param {string} label
 * @param {Record<string, string | undefined>} attributes
 */
export const field = (label, attributes) =>
  h("label", {}, label, h("input", { autocapitalize: "off", spellcheck: "false", ...attributes }));

/**
 * @param {Content} fields
 * @param {string} verb
 * @param {(values: Params) => void} submit
 */
export function form(fields, verb, submit) {
  const element = h("form", {}, fields, h("button", {}, verb));
  element.onsubmit = (event) => {
    event.preventDefault();
    const values = [...new FormData(/** @type {HTMLFormElement} */ (event.target))];
    submit(Object.fromEntries(values.map(([name, value]) => [name, String(value)])));
  };
  return element;
}

/**
 * A form whose values become the parameters of a page.
 * @param {string} page
 * @param {Content[]} fields
 */
export const filter = (page, ...fields) => form(fields, "Show", (values) => (location.hash = address(page, values)));

/**
 * The fields of a span of time, in the browser's time zone.
 * @param {Params} params
 */
export const timeFields = ({ since, until }) => [
  field("From", { name: "since", type: "datetime-local", value: since }),
  field("Before", { name: "until", type: "datetime-local", value: until }),
];

/**
 * That span, as queries take it.
 * @param {Params} params
 */
export function timeSpan({ since, until }) {
  const [since_ms, until_ms] = [since, until].map((text) => (text ? Math.max(1, Date.parse(text) || 0) : 0));
  return { since_ms, until_ms };
}

/**
 * Refreshes the page, with the outcome of an action above it.
 * @param {Node} [detail]
 */
export const report = (detail) => window.dispatchEvent(new CustomEvent("acted", { detail }));
