// Terminal colours: the SGR sequences of ECMA-48 become classes. Other escape sequences stay visible as text.

import { h } from "./dom.js";

/** @typedef {{ colour?: number, isBold?: boolean }} Style */

/* eslint-disable no-control-regex -- these match the escape character */
/** SGR, and what grep and tput add to it: the erasing of a line's rest, and the choice of ASCII. */
const SEQUENCE = /(\x1b\[[\d;:]{0,40}[mK]|\x1b\(B)/;
/** The start of one at the end of a text. */
export const UNFINISHED = /\x1b(\[[\d;:]{0,40})?$/;
/* eslint-enable no-control-regex */

/**
 * @param {string} text
 * @param {Style} style before the text; it is changed to that after it
 */
export const coloured = (text, style) =>
  text.split(SEQUENCE).flatMap((part, place) => {
    if (place % 2 === 0)
      return part ? h("span", { class: `colour-${style.colour ?? 0}${style.isBold ? " bold" : ""}` }, part) : [];
    if (part.endsWith("m")) apply(part.slice(2, -1).split(";").map(Number), style);
    return [];
  });

/**
 * Backgrounds, black and white are ignored, so that no text can become invisible.
 * @param {number[]} codes
 * @param {Style} style
 */
function apply(codes, style) {
  for (let code; (code = codes.shift()) !== undefined;) {
    if (code === 0 || code === 39) style.colour = 0;
    if (code === 0 || code === 1 || code === 22) style.isBold = code === 1;
    if ((code >= 30 && code <= 37) || (code >= 90 && code <= 97)) style.colour = code % 10;
    if (code === 38 || code === 48 || code === 58) {
      const colour = nearest(codes.splice(0, codes.shift() === 5 ? 1 : 3));
      if (code === 38) style.colour = colour;
    }
  }
}

/**
 * The basic colour for an index into the 256, or for red, green and blue.
 * @param {number[]} values
 */
function nearest(values) {
  const [index] = values;
  if (values.length === 1 && (index < 16 || index > 231)) return index < 16 ? index % 8 : 0;
  const parts = values.length === 1 ? [36, 6, 1].map((unit) => Math.floor((index - 16) / unit) % 6) : values;
  return parts.reduce((colour, part, bit) => colour | (Number(part > Math.max(...parts) / 2) << bit), 0);
}
