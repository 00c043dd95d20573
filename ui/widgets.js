// The pieces that pages are made of.

import { h } from "./dom.js";

const TONES = {
  good: ["healthy", "running", "succeeded", "leader", "follower", "online", "ready", "available"],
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

/** @param {string} [worker] */
export const workerLink = (worker) => worker && link(`worker ${worker}`, "workers", { worker });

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
export const time = (ms) => ms && h("time", {}, new Date(Number(ms)).toLocaleString());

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
 * @param {string[]} columns
 * @param {Content[][]} rows
 * @param {string} empty what stands in its place without rows
 */
export function table(columns, rows, empty = "None.") {
  if (rows.length === 0) return h("p", { class: "muted" }, empty);
  const head = columns.map((name) => h("th", { scope: "col" }, name));
  const body = rows.map((cells) =>
    h(
      "tr",
      {},
      cells.map((cell, place) => h("td", { "data-column": columns[place] }, cell)),
    ),
  );
  return h("div", { class: "table" }, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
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
 * Refreshes the page, with the outcome of an action above it.
 * @param {Node} [detail]
 */
export const report = (detail) => window.dispatchEvent(new CustomEvent("acted", { detail }));
