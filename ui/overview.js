// The front page: is anything wrong?

import { trafficCharts } from "./cluster.js";
import { h } from "./dom.js";
import { counted } from "./format.js";
import { select } from "./lists.js";
import { address, alarm, heading, link, note, state, table } from "./widgets.js";

/** @type {Record<string, { label: string, page: string, params: (problem: Problem) => Params }>} */
const SUBJECTS = {
  member: { label: "Members", page: "cluster", params: () => ({}) },
  worker: { label: "Workers", page: "workers", params: ({ name }) => ({ worker: name }) },
  job: { label: "Jobs", page: "jobs", params: ({ name }) => ({ name }) },
  vm: { label: "VMs", page: "machines", params: ({ name }) => ({ name }) },
  task: { label: "Live tasks", page: "tasks", params: ({ instance }) => ({ id: instance }) },
  run: { label: "Live runs", page: "workflows", params: ({ name, instance }) => ({ workflow: name, id: instance }) },
  application: { label: "Applications", page: "actors", params: ({ instance }) => ({ node: instance }) },
};

/** @param {Overview} overview */
export const problemCount = ({ tallies }) => tallies.reduce((sum, { problems = 0 }) => sum + Number(problems), 0);

/**
 * The problems of one thing.
 * @param {Overview} overview
 * @param {string} subject
 * @param {string} name
 */
export const problemsOf = ({ problems = [] }, subject, name) =>
  problems.filter((problem) => problem.subject === subject && problem.name === name);

/** @param {Problem[]} problems */
export const alarms = (problems) =>
  h(
    "div",
    {},
    problems.map(({ text }) => alarm(text)),
  );

/** @type {Page} */
export async function front(params, overview) {
  const { problems = [], tallies, viewer, reports } = overview;
  const total = problemCount(overview);
  const tiles = tallies.map(({ subject, count = 0, problems }) =>
    h(
      "a",
      { class: "tile", href: address(SUBJECTS[subject].page) },
      h("span", { class: "muted" }, SUBJECTS[subject].label),
      h("strong", {}, Number(count).toLocaleString("en")),
      h("span", { class: `state ${problems ? "bad" : "good"}` }, problems ? counted(problems, "problem") : "OK"),
    ),
  );
  const severity = (/** @type {Problem} */ problem) => (problem.is_critical ? "critical" : "warning");
  const { shown, head, foot } = select(
    { page: "overview", params, noun: "problem", isSorted: true },
    problems,
    (it) => [`${it.kind} ${it.text}`, severity(it)],
  );
  const rows = shown.map((problem) => {
    const { subject, name, instance, text } = problem;
    const what =
      subject === "task"
        ? `task ${instance}`
        : name
          ? `${subject === "run" ? "workflow" : subject} ${name}`
          : "cluster";
    return [state(severity(problem)), link(what, SUBJECTS[subject].page, SUBJECTS[subject].params(problem)), text];
  });
  const body = [
    !viewer.views_all && note("This covers only what you may view."),
    h("div", { class: "tiles" }, tiles),
    Boolean(total > 10 || params.search || params.state) && head,
    total > 0 && table(["Severity", "Where", "Cause"], rows, "No matches."),
    total > problems.length && note(`The list has the first ${problems.length}.`),
    foot,
    heading("Traffic"),
    trafficCharts(reports),
  ];
  return { title: total > 0 ? counted(total, "problem") : "No problems", body };
}
