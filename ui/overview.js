// The front page: is anything wrong?

import { trafficCharts } from "./cluster.js";
import { h } from "./dom.js";
import { counted } from "./format.js";
import { select } from "./lists.js";
import { advice, impactOf, since } from "./problems.js";
import { table } from "./table.js";
import { address, heading, link, note, state, workerLink } from "./widgets.js";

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
  const { shown, head, foot } = select(
    { page: "overview", params, noun: "problem", isSorted: true },
    problems,
    (it) => [`${it.kind} ${it.cause}`, impactOf(it)],
  );
  const rows = shown.map((problem) => [
    h("div", { class: problem.caused_by && "caused" }, state(impactOf(problem))),
    place(problem),
    since(problem),
    [h("div", { class: "cause" }, problem.cause), advice(problem)],
  ]);
  const body = [
    !viewer.views_all && note("This covers only what you may view."),
    Boolean(total > 10 || params.search || params.state) && head,
    total > 0 && table(["Impact", "Where", "Since", "Cause"], rows, "No matches."),
    total > problems.length && note(`The list has the first ${problems.length}.`),
    foot,
    h("div", { class: "tiles" }, tiles),
    heading("Traffic"),
    trafficCharts(reports),
  ];
  return { title: total > 0 ? counted(total, "problem") : "No problems", body };
}

/** @param {Problem} problem */
function place(problem) {
  const { subject, name, instance } = problem;
  const to = (/** @type {string} */ text) => link(text, SUBJECTS[subject].page, SUBJECTS[subject].params(problem));
  if (subject === "worker") return workerLink(name);
  if (subject === "task") return to(`task ${instance}`);
  return name ? to(`${subject === "run" ? "workflow" : subject} ${name}`) : to("cluster");
}
