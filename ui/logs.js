// The output of the tasks on a page, from one stream. It resumes where it was when the stream breaks or the tasks change.

import { output } from "./api.js";
import { h, part } from "./dom.js";
import { bytesOf } from "./format.js";

const LINES_MAX = 2_000;
/** A longer line is broken. */
const LINE_CHARS_MAX = 4_000;

/**
 * @typedef {object} Source one attempt
 * @property {string} task
 * @property {string} name
 * @property {TextDecoder} decoder
 * @property {string} [offset]
 * @property {boolean} [ended]
 * @property {string} [error] the last that was shown
 * @property {Element} [line] its last line, until that ends
 */

/** @type {Map<string, Source>} by token */
let sources = new Map();
/** @type {AbortController | undefined} */
let stream;
let isOutdated = false;

export function clear() {
  follow(undefined);
  part("#logs pre").replaceChildren();
}

/** @param {Task[] | undefined} tasks whose last attempts are followed; without any the pane is hidden */
export function follow(tasks) {
  part("#logs").hidden = !tasks;
  const before = sources;
  sources = new Map();
  for (const { id, spec, attempts } of tasks ?? []) {
    const token = attempts?.at(-1)?.token;
    if (token) sources.set(token, before.get(token) ?? { task: id, name: spec.name, decoder: new TextDecoder() });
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
  const pane = part("#logs pre");
  const isAtEnd = pane.scrollHeight - pane.scrollTop - pane.clientHeight < 20;
  const newLine = () => pane.appendChild(h("div", {}, h("span", { class: "muted" }, source.name, "  ")));
  if (error && !source.error) newLine().append(h("span", { class: "bad" }, error));
  source.error = error;
  isOutdated ||= Boolean(error);
  source.offset = piece?.next ?? source.offset;
  source.ended = piece?.ended;
  for (const { stderr, data } of piece?.records ?? []) {
    const text = source.decoder.decode(bytesOf(data), { stream: true }).replaceAll("\r", "");
    for (const line of text.match(/[^\n]{1,1000}\n?|\n/gu)?.slice(-LINES_MAX) ?? []) {
      if (!source.line?.isConnected || (source.line.textContent ?? "").length > LINE_CHARS_MAX) source.line = newLine();
      source.line.append(h("span", { class: stderr && "warn" }, line));
      if (line.endsWith("\n")) source.line = undefined;
    }
  }
  for (let excess = pane.childElementCount - LINES_MAX; excess > 0; excess--) pane.firstChild?.remove();
  if (isAtEnd) pane.scrollTop = pane.scrollHeight;
}
