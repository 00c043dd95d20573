// The output of the tasks on a page, from one stream. It resumes where it was when the stream breaks or the tasks change.

import { output } from "./api.js";
import { UNFINISHED, coloured } from "./colours.js";
import { h, part } from "./dom.js";
import { bytesOf, counted } from "./format.js";
import { matches } from "./lists.js";

const LINES_MAX = 2_000;
/** A longer line is broken. */
const LINE_CHARS_MAX = 4_000;

/**
 * @typedef {object} Source one attempt
 * @property {string} task
 * @property {string} name
 * @property {Channel[]} channels standard output and standard error
 * @property {string} [offset]
 * @property {number} [second] the time of its last line
 * @property {boolean} [ended]
 * @property {string} [error] the last that was shown
 */

/**
 * @typedef {object} Channel
 * @property {TextDecoder} decoder
 * @property {import("./colours.js").Style} style
 * @property {boolean} [hasReturn] the last record ended with a carriage return, which a line feed may follow
 * @property {string} rest an escape sequence that is not complete
 * @property {Element} [line] its last line, until that ends
 */

const pane = part("#logs pre");
const search = /** @type {HTMLInputElement} */ (part("#logs input"));
search.oninput = () => {
  filter(lines.map(({ element }) => element));
  pane.scrollTop = pane.scrollHeight;
};

/** @type {{ second: number, element: Element }[]} in the order of their times */
let lines = [];
/** @type {Map<string, Source>} by token */
let sources = new Map();
/** @type {AbortController | undefined} */
let stream;
let isOutdated = false;

export function clear() {
  follow(undefined);
  pane.replaceChildren();
  lines = [];
  search.value = "";
  filter([]);
}

/** @param {Task[] | undefined} tasks whose last attempts are followed; without any the pane is hidden */
export function follow(tasks) {
  part("#logs").hidden = !tasks;
  const before = sources;
  sources = new Map();
  for (const { id, spec, attempts } of tasks ?? []) {
    const token = attempts?.at(-1)?.token;
    const channels = [0, 1].map(() => ({ decoder: new TextDecoder(), style: {}, rest: "" }));
    if (token) sources.set(token, before.get(token) ?? { task: id, name: spec.name, channels });
  }
  // A browser has six connections to a member, for all its tabs.
  if (isOutdated || document.hidden || [...before.keys()].join() !== [...sources.keys()].join()) {
    stream?.abort();
    isOutdated = document.hidden;
    stream = new AbortController();
    if (!document.hidden) read(stream.signal);
  }
}

/** @param {AbortSignal} signal */
async function read(signal) {
  const attempts = [...sources]
    .filter(([, { ended }]) => !ended)
    .map(([token, { task, offset }]) => ({ task, token, offset }));
  if (attempts.length === 0) return;
  try {
    for await (const piece of output(attempts, signal)) {
      const source = sources.get(piece.token);
      if (source && !signal.aborted) show(source, piece);
    }
  } catch {
    // The next refresh shows what is wrong with the member, and opens another stream.
  }
  isOutdated ||= !signal.aborted;
}

/**
 * @param {Source} source
 * @param {LogsPiece} received
 */
function show(source, { piece, error }) {
  const isAtEnd = pane.scrollHeight - pane.scrollTop - pane.clientHeight < 20;
  if (error && !source.error)
    newLine(source).append(h("span", { class: "bad" }, "(its output cannot be read: ", error, ")"));
  source.error = error;
  isOutdated ||= Boolean(error);
  source.offset = piece?.next ?? source.offset;
  source.ended = piece?.ended;
  const parts = (piece?.records ?? []).flatMap(({ stderr, data, at_s }) => {
    const channel = source.channels[stderr ? 1 : 0];
    const decoded = (channel.hasReturn ? "\r" : "") + channel.decoder.decode(bytesOf(data), { stream: true });
    channel.hasReturn = decoded.endsWith("\r");
    const text = decoded.replace(/\r+(?=\n|$)/g, "");
    // Each state of a progress bar gets its own line.
    return (
      text
        .replace(/\r+/g, "\n")
        .match(/[^\n]{1,1000}\n?|\n/gu)
        ?.map((text) => ({ text, channel, stderr, at_s })) ?? []
    );
  });
  /** @type {Element[]} */
  const changed = [];
  for (const { text, channel, stderr, at_s } of parts.slice(-LINES_MAX)) {
    if (!channel.line?.isConnected || (channel.line.textContent ?? "").length > LINE_CHARS_MAX)
      channel.line = newLine(source, at_s);
    const whole = channel.rest + text;
    channel.rest = whole.match(UNFINISHED)?.[0] ?? "";
    channel.line.classList.toggle("stderr", Boolean(stderr));
    channel.line.append(...coloured(whole.replace(UNFINISHED, ""), channel.style));
    changed.push(channel.line);
    if (text.endsWith("\n")) channel.line = undefined;
  }
  lines.splice(0, lines.length - LINES_MAX).forEach(({ element }) => element.remove());
  filter(changed);
  if (isAtEnd) pane.scrollTop = pane.scrollHeight;
}

/**
 * Inserts a line by its time. A source's own lines keep their order, even if its worker's clock was set back.
 * @param {Source} source
 * @param {number} [at] in seconds since the Unix epoch
 */
function newLine(source, at) {
  const date = at && new Date(at * 1000);
  const isToday = date && date.toDateString() === new Date().toDateString();
  const element = h(
    "div",
    {},
    date && h("time", { class: "muted" }, isToday ? date.toLocaleTimeString() : date.toLocaleString(), " "),
    h("span", { class: `colour-${[2, 4, 5, 6][Number(source.task) % 4]}` }, source.name, "  "),
  );
  const second = (source.second = Math.max(source.second ?? 0, at ?? lines.at(-1)?.second ?? 0));
  let place = lines.length;
  while (place > 0 && lines[place - 1].second > second) place--;
  pane.insertBefore(element, lines[place]?.element ?? null);
  lines.splice(place, 0, { second, element });
  return element;
}

/** @param {Element[]} elements the lines that are new or have changed */
function filter(elements) {
  for (const element of elements) element.toggleAttribute("hidden", !matches(element.textContent ?? "", search.value));
  const shown = search.value && `${lines.filter(({ element }) => !element.hasAttribute("hidden")).length} of `;
  part("#line-count").textContent = shown + counted(lines.length, "line");
}
