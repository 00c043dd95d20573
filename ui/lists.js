// Lists with a search, counts by state, and pages. The address holds all three.

import { query } from "./api.js";
import { h } from "./dom.js";
import { counted, natural } from "./format.js";
import { address, field, form, pager } from "./widgets.js";

/**
 * How many rows a page has. The browser sorts only what it has loaded, so a sorted page has more.
 * @param {Params} params
 */
export const pageSize = (params, unsorted = 100) => (params.sort ? 1_000 : unsorted);

/**
 * Selects from a list that is loaded whole, in the natural order of its texts. If a column is to be sorted, it has
 * all rows on one page, unless `size` is given.
 * @template T
 * @param {{ page: string, params: Params, noun: string, size?: number, isSorted?: boolean }} list
 * @param {T[]} items
 * @param {(item: T) => [text: string, state?: string]} describe
 */
export function select(
  { page, params, noun, size = params.sort ? Infinity : pageSize(params), isSorted = false },
  items,
  describe,
) {
  const found = items
    .map((item) => ({ item, described: describe(item) }))
    .filter(({ described }) => matches(described.join(" "), params.search));
  if (!isSorted) found.sort((a, b) => natural(a.described[0], b.described[0]));
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const {
    described: [, state = ""],
  } of found)
    counts.set(state, (counts.get(state) ?? 0) + 1);
  const chosen = found.filter(({ described }) => !params.state || described[1] === params.state);
  const from = Math.max(0, Number(params.from) || 0);
  return {
    shown: chosen.slice(from, from + size).map(({ item }) => item),
    head: head(page, params, noun, counts),
    foot: pager(page, params, from + size < chosen.length && String(from + size)),
  };
}

/**
 * Has the member search a table that may be too long to load.
 * @param {{ page: string, params: Params, noun: string }} list
 * @param {object} table
 * @param {Content} [fields] further fields of the search
 */
export async function browse({ page, params, noun }, table, fields) {
  const { search, state, from } = params;
  const found = await query("browse", { ...table, search, state, after: from, rows: pageSize(params) });
  const counts = new Map(found.states?.map(({ state = "", count }) => [state, Number(count)]));
  return { ...found, head: head(page, params, noun, counts, fields), foot: pager(page, params, found.next) };
}

/**
 * Whether a text has all words of a search, in any case.
 * @param {string} text
 */
export const matches = (text, search = "") =>
  search
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.toLowerCase().includes(word));

/**
 * What stands in place of an empty list.
 * @param {Params} params
 * @param {string} hint
 */
export const nothing = (params, hint) =>
  params.search || params.state || params.from || params.since || params.until ? "No matches." : hint;

/**
 * @param {string} page
 * @param {Params} params
 * @param {string} noun
 * @param {Map<string, number>} counts by state
 * @param {Content} [fields]
 */
function head(page, params, noun, counts, fields) {
  const to = (/** @type {Params} */ changed) => address(page, { ...params, from: "", ...changed });
  const chip = (text = "", state = "") =>
    h("a", { class: "chip", href: to({ state }), "aria-current": state === (params.state ?? "") && "true" }, text);
  const total = [...counts.values()].reduce((sum, count) => sum + count, 0);
  const states = [...new Set([...counts.keys(), params.state ?? ""])].filter(Boolean).sort();
  const search = field("Search", { name: "search", type: "search", value: params.search, maxlength: "64" });
  return h(
    "div",
    { class: "list-head" },
    form([search, fields], "Show", (values) => (location.hash = to(values))),
    chip(counted(total, noun)),
    states.map((state) => chip(`${(counts.get(state) ?? 0).toLocaleString("en")} ${state}`, state)),
  );
}
