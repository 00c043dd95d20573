// The CPU time and memory of workers and attempts. Workers keep no history, so curves begin when a page is opened.

import { meters } from "./api.js";
import { chart } from "./chart.js";
import { h } from "./dom.js";
import { cpus, size } from "./format.js";

const KEPT_MS = 600_000;
/** A member reads at most this many workers in one call. */
const CALL_WORKERS_MAX = 100;
/** A rate over less time is mostly rounding, and one over more is not current. */
const [INTERVAL_MIN_MS, INTERVAL_MAX_MS] = [500, 30_000];

/** @typedef {{ at: number, clock: number, cpuMs: number, milli?: number, memory: number }} Point */

/** @type {Map<string, Point[]>} by an attempt's token, or by "worker ID" */
const series = new Map();

/**
 * Reads the meters of workers.
 * @param {(string | undefined)[]} workers
 */
export async function measure(workers) {
  const ids = [...new Set(workers.flatMap((id) => id ?? []))];
  /** @type {WorkerReading[]} */
  const readings = [];
  while (ids.length > 0) readings.push(...((await meters(ids.splice(0, CALL_WORKERS_MAX))).workers ?? []));
  const at = Date.now();
  /** @type {Set<string>} */
  const current = new Set();
  for (const reading of readings.filter(({ error }) => !error)) {
    for (const { token, cpu_ms = 0, memory_bytes = 0 } of [
      { ...reading, token: `worker ${reading.worker}` },
      ...(reading.attempts ?? []),
    ]) {
      current.add(token);
      add(token, { at, clock: Number(reading.at_ms), cpuMs: Number(cpu_ms), memory: Number(memory_bytes) });
    }
  }
  for (const key of series.keys()) if (!current.has(key)) series.delete(key);
  return new Map(readings.map((reading) => [reading.worker, reading]));
}

/**
 * @param {string} key
 * @param {Point} point
 */
function add(key, point) {
  const points = series.get(key)?.filter(({ at }) => at > point.at - KEPT_MS) ?? [];
  const last = points.at(-1);
  const interval = last ? point.clock - last.clock : Infinity;
  if (Math.abs(interval) < INTERVAL_MIN_MS) return;
  if (last && interval > 0 && interval <= INTERVAL_MAX_MS && point.cpuMs >= last.cpuMs)
    point.milli = (1000 * (point.cpuMs - last.cpuMs)) / interval;
  series.set(key, [...points, point]);
}

export const latest = (key = "") => series.get(key)?.at(-1);

/**
 * The cells for the CPU and the memory of a task.
 * @param {Task} task
 */
export function usageCells(task) {
  const point = latest(task.attempts?.at(-1)?.token);
  return [point?.milli !== undefined && cpus(point.milli), point && size(point.memory)];
}

export function usageCharts(key = "") {
  const points = series.get(key) ?? [];
  const times = points.map(({ at }) => at);
  return (
    points.length > 0 &&
    h(
      "div",
      { class: "charts" },
      chart("Percent of one CPU", times, { "": points.map(({ milli }) => milli && milli / 10) }),
      chart("Memory in MiB", times, { "": points.map(({ memory }) => memory / 2 ** 20) }),
    )
  );
}
