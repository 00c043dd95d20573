// Curves over time.

import { h } from "./dom.js";
import { rounded } from "./format.js";

/** The time between two samples. */
export const STEP_MS = 10_000;
const [WIDTH, TOP, BOTTOM] = [280, 18, 98];

/**
 * @param {string} title
 * @param {number[]} times ascending, in milliseconds
 * @param {Record<string, (number | undefined)[]>} series a value for each time; a line has a gap where there is none
 */
export function chart(title, times, series) {
  const end = times.at(-1) ?? 0;
  const minutes = Math.max(1, Math.ceil((end - (times[0] ?? 0)) / 60_000));
  const greatest = Math.max(
    1,
    ...Object.values(series)
      .flat()
      .map((value) => value ?? 0),
  );
  const unit = 10 ** Math.floor(Math.log10(greatest));
  const top = Math.ceil(greatest / unit) * unit;
  const lines = Object.values(series).map((values, number) => {
    const points = values.map((value, place) => {
      if (value === undefined) return "";
      const joins = values[place - 1] !== undefined && times[place] - times[place - 1] <= 2 * STEP_MS;
      const x = (WIDTH - 2) * (1 - (end - times[place]) / (minutes * 60_000));
      return `${joins ? "L" : "M"}${x} ${BOTTOM - ((BOTTOM - TOP) * value) / top}h0`;
    });
    return h("path", { class: `series-${number}`, d: points.join("") });
  });
  const latest = Object.entries(series).map(([name, values], number) => {
    const value = values.at(-1);
    return h("strong", { class: `series-${number}` }, `${name} ${value === undefined ? "–" : rounded(value)}`);
  });
  const axes = [
    h("path", { class: "grid", d: `M0 ${TOP}H${WIDTH}M0 ${BOTTOM}H${WIDTH}` }),
    h("text", { y: TOP - 4 }, rounded(top)),
    h("text", { y: BOTTOM + 14 }, `${minutes} min ago`),
    h("text", { x: WIDTH, y: BOTTOM + 14, "text-anchor": "end" }, "now"),
  ];
  const drawing = h("svg", { viewBox: `0 0 ${WIDTH} ${BOTTOM + 18}`, role: "img", "aria-label": title }, axes, lines);
  return h("figure", {}, h("figcaption", {}, title, h("div", { class: "row" }, latest)), drawing);
}
