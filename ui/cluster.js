// The cluster: its members, its traffic, and its changes of leadership.

import { STEP_MS, chart } from "./chart.js";
import { h } from "./dom.js";
import { size, word } from "./format.js";
import { table } from "./table.js";
import { facts, heading, link, state, time } from "./widgets.js";

const HOUR_MS = 3_600_000;

/**
 * The members that keep the state.
 * @param {Status} status
 */
export const servers = (status) =>
  (status.members ?? []).map(({ member }) => member).filter(({ role }) => ["voter", "learner"].includes(word(role)));

/** @type {Page} */
export async function cluster(_, { reports }) {
  const { status } = reports[0];
  const committed = Math.max(...reports.map((report) => Number(report.status.commit_index ?? 0)));
  const members = servers(status).map(({ id, address }) => {
    const report = reports.find((report) => report.status.id === id);
    return [
      link(`member ${id}`, "events", { worker: id }),
      address,
      state(report?.status.role ?? "no answer"),
      report && Math.max(0, committed - Number(report.status.applied_index ?? 0)),
      report?.disk_free_bytes && size(report.disk_free_bytes),
      report?.status.version,
    ];
  });
  const quota = Number(status.keys_quota) < 2 ** 63 ? ` of ${size(status.keys_quota)}` : "";
  const body = [
    facts({
      Id: BigInt(status.cluster_id).toString(16).padStart(16, "0"),
      Leader: status.leader ? `member ${status.leader}` : "none",
      Term: status.term,
      "Keys and history": size(status.keys_bytes) + quota,
      "Worker-only nodes": status.members?.filter(({ member }) => word(member.role) === "worker").length,
      "Served by": `member ${status.id}`,
    }),
    trafficCharts(reports),
    heading("Members"),
    table(["Member", "Address", "Role", "Entries behind", "Disk free", "Version"], members),
    heading("Leadership"),
    table(
      ["Time", "Term", "Leader", "Reason"],
      changes(reports).map(({ at_ms, term, leader, reason }) => [time(at_ms), term, `member ${leader}`, reason]),
    ),
  ];
  return { title: "Cluster", body };
}

/** @param {MemberReport[]} reports */
export const trafficCharts = (reports) =>
  h("div", { class: "charts" }, traffic(reports, "writes", "Write"), traffic(reports, "reads", "Read"));

/**
 * Rates are the sum over all members, latencies those of the slowest.
 * @param {MemberReport[]} reports
 * @param {"writes" | "reads"} kind
 * @param {string} name
 */
function traffic(reports, kind, name) {
  /** @type {Map<number, Traffic[]>} */
  const periods = new Map();
  for (const sample of reports.flatMap((report) => report.samples ?? [])) {
    const at = Math.round(Number(sample.at_ms) / STEP_MS) * STEP_MS;
    periods.set(at, [...(periods.get(at) ?? []), sample[kind]]);
  }
  const end = Math.max(...periods.keys());
  const times = [...periods.keys()].filter((at) => at >= end - HOUR_MS).sort((a, b) => a - b);
  const all = times.map((at) => periods.get(at) ?? []);
  /** @param {"p50_micros" | "p99_micros"} field */
  const slowest = (field) => all.map((each) => Math.max(...each.map((one) => one[field] ?? 0)) / 1000 || undefined);
  return [
    chart(`${name}s a second`, times, {
      "": all.map((each) => each.reduce((sum, one) => sum + (one.per_second ?? 0), 0)),
    }),
    chart(`${name} latency in ms`, times, { p50: slowest("p50_micros"), p99: slowest("p99_micros") }),
  ];
}

/**
 * One change for each term, newest first. The leader before knows the reason best, and a member that has just started least.
 * @param {MemberReport[]} reports
 */
function changes(reports) {
  const ranked = reports.flatMap(({ status, leader_changes = [] }) =>
    leader_changes.map((change) => ({ ...change, rank: change.before === status.id ? 2 : change.before ? 1 : 0 })),
  );
  ranked.sort((a, b) => Number(b.term) - Number(a.term) || b.rank - a.rank || Number(a.at_ms) - Number(b.at_ms));
  return ranked.filter((change, place) => change.term !== ranked[place - 1]?.term);
}
