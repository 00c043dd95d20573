// Numbers, names of states and bytes, as people read them.

/** Bytes of a value that are shown. */
const SHOWN_MAX = 16_384;

/**
 * Text with control characters, terminal escapes and changes of direction spelt out.
 * @param {string} text
 */
export const visible = (text) =>
  text.replace(/(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu, (sign) => `\\u{${sign.charCodeAt(0).toString(16)}}`);

export const bytesOf = (base64 = "") => Uint8Array.from(atob(base64), (sign) => sign.charCodeAt(0));

/** @param {Iterable<number>} bytes */
export const base64Of = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** Bytes as text where they are UTF-8, and with escapes otherwise. */
export function textOf(base64 = "") {
  const bytes = bytesOf(base64);
  const shown = bytes.subarray(0, SHOWN_MAX);
  const rest = bytes.length > SHOWN_MAX ? `… (${size(bytes.length)} in all)` : "";
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(shown, { stream: rest !== "" }) + rest;
  } catch {
    return (
      Array.from(shown, (byte) => (byte < 128 ? String.fromCharCode(byte) : `\\x${byte.toString(16)}`)).join("") + rest
    );
  }
}

/** @param {number} value */
export const rounded = (value) => value.toLocaleString("en", { maximumSignificantDigits: 3 });

/** @param {string | number} bytes */
export function size(bytes = 0) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, Number(bytes))) / 10));
  return `${rounded(Number(bytes) / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** The words of an enum's value: `TASK_PHASE_RUNNING` is "running". */
export const word = (value = "") =>
  value
    .replace(/^.*?(PHASE|STATE|STATUS|VERB|ROLE|KIND|REASON)_/, "")
    .replaceAll("_", " ")
    .toLowerCase();

/** Compares in natural order, in which `web-2` comes before `web-10`. */
export const natural = new Intl.Collator("en", { numeric: true }).compare;

/** @param {string | number} milli thousandths of a CPU */
export const cpus = (milli = 0) => `${(Number(milli) / 1000).toLocaleString("en", { maximumFractionDigits: 2 })} CPU`;

/**
 * @param {string | number} ms
 * @param {boolean} isWhole it has only whole units, and otherwise three digits
 */
export function duration(ms = 0, isWhole = false) {
  const units = Object.entries({ d: 86_400_000, h: 3_600_000, min: 60_000, s: 1_000 });
  const [unit, length] = units.find(([, length]) => Number(ms) >= length) ?? ["ms", 1];
  const count = Math.max(0, Number(ms)) / length;
  return `${isWhole ? Math.floor(count) : rounded(count)} ${unit}`;
}

/**
 * @param {string | number} count
 * @param {string} noun
 */
export const counted = (count, noun) =>
  `${Number(count).toLocaleString("en")} ${noun}${Number(count) === 1 ? "" : "s"}`;
