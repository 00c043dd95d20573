// Tables that sort by any column. The page's address has the column as `sort`, with a minus for the reverse order.

import { h } from "./dom.js";
import { natural } from "./format.js";
import { address } from "./widgets.js";

/** What a number with one of these units is multiplied by. */
const UNITS = new Map([
  ...Object.entries({ ms: 1, s: 1_000, min: 60_000, h: 3_600_000, d: 86_400_000 }),
  ...["B", "KiB", "MiB", "GiB", "TiB"].map((unit, power) => /** @type {const} */ ([unit, 1024 ** power])),
]);

/**
 * @param {string[]} columns
 * @param {Content[][]} rows
 * @param {string} empty what stands in its place without rows
 */
export function table(columns, rows, empty = "None.") {
  if (rows.length === 0) return h("p", { class: "muted" }, empty);
  const [page, search] = location.hash.slice(2).split("?");
  const params = Object.fromEntries(new URLSearchParams(search));
  const isReversed = params.sort?.startsWith("-");
  const sorted = columns.indexOf(params.sort?.replace(/^-/, "") ?? "");
  const head = columns.map((name, place) => {
    // The third click restores the list's own order.
    const next = place !== sorted ? name : isReversed ? "" : `-${name}`;
    const order = place === sorted && (isReversed ? "descending" : "ascending");
    const sorter = h("button", { type: "button", "aria-label": `Sort by ${name}` }, name);
    sorter.onclick = () => (location.hash = address(page, { ...params, sort: next }));
    return h("th", { scope: "col", "aria-sort": order }, rows.length > 1 ? sorter : name);
  });
  const cells = rows.map((row) => row.map((cell, place) => h("td", { "data-column": columns[place] }, cell)));
  if (sorted >= 0) {
    const keys = new Map(cells.map((row) => [row, keyOf(row[sorted])]));
    cells.sort((one, other) => compare(keys.get(one), keys.get(other)) * (isReversed ? -1 : 1));
  }
  const body = cells.map((row) => h("tr", {}, row));
  return h("div", { class: "table" }, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
}

/**
 * A time, a size and a duration sort by their values, and other cells by their texts.
 * @param {Element} [cell]
 */
function keyOf(cell) {
  const ms = cell?.querySelector("time")?.getAttribute("data-ms");
  if (ms) return Number(ms);
  const text = cell?.textContent ?? "";
  const [, digits, unit = ""] = text.match(/^(\d[\d,]*(?:\.\d+)?)(?: (\S+)|$)/) ?? [];
  return digits ? Number(digits.replaceAll(",", "")) * (UNITS.get(unit) ?? 1) : text;
}

/**
 * Texts, among them empty cells, come before numbers.
 * @param {string | number} one
 * @param {string | number} other
 */
function compare(one = "", other = "") {
  if (typeof one === "number" && typeof other === "number") return one - other;
  if (typeof one === "string" && typeof other === "string") return natural(one, other);
  return typeof one === "string" ? -1 : 1;
}
