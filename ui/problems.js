// A problem with its impact, start, cause and remedy.

import { h } from "./dom.js";
import { duration } from "./format.js";
import { link, state, time } from "./widgets.js";

/** @param {Problem} problem */
export function impactOf({ impact, is_critical }) {
  if (impact !== "none_yet") return impact.replaceAll("_", " ");
  return is_critical ? "critical" : "warning";
}

/** @param {Problem} problem */
export const since = ({ since_ms }) =>
  since_ms && [time(since_ms), h("div", { class: "muted" }, `${duration(Date.now() - Number(since_ms), true)} ago`)];

/** @param {string} text in which backticks enclose commands */
const withCode = (text) => text.split("`").map((part, place) => (place % 2 ? h("code", {}, part) : part));

/**
 * What follows a problem's cause.
 * @param {Problem} problem
 */
export function advice({ effect, remedy, deploy, since_ms }) {
  const after = deploy && [
    ` It began ${duration(Number(since_ms) - Number(deploy.at_ms), true)} after the deploy of `,
    link(`version ${deploy.version} of ${deploy.job}`, "jobs", { name: deploy.job, version: deploy.version }),
    ".",
  ];
  return [h("div", { class: "muted" }, effect, after), h("div", {}, h("strong", {}, "Remedy: "), withCode(remedy))];
}

/**
 * The problems of one thing.
 * @param {Overview} overview
 * @param {string} subject
 * @param {string} name
 */
export const problemsOf = ({ problems = [] }, subject, name) =>
  problems.filter((problem) => problem.subject === subject && problem.name === name);

/** @param {Problem[]} problems */
export function alarms(problems) {
  const box = (/** @type {Problem} */ problem) =>
    h(
      "div",
      { class: "alarm" },
      h("div", {}, state(impactOf(problem)), problem.since_ms && [" since ", time(problem.since_ms)]),
      h("div", {}, problem.cause),
      advice(problem),
    );
  return h("div", {}, problems.map(box));
}
