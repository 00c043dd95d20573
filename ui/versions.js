// A job's versions: the specification of one, and its difference from another.

import { jobFile } from "./api.js";
import { h } from "./dom.js";
import { word } from "./format.js";
import { revertButton } from "./job-actions.js";
import { table } from "./table.js";
import { heading, link, row, time } from "./widgets.js";

/** Units by the ending of a field's name, the largest first. */
const UNITS = {
  _bytes: { Gi: 2 ** 30, Mi: 2 ** 20, Ki: 2 ** 10, "": 1 },
  _ms: { h: 3_600_000, m: 60_000, s: 1_000, ms: 1 },
  _milli: { "": 1_000, m: 1 },
};
/** Messages that a job file does not name. */
const UNNAMED = ["task", "options", "service", "resources", "package", "limits"];

/**
 * @param {{ job: Job, versions: JobVersion[] }} found
 * @param {Params} params
 * @param {Overview} overview
 * @returns {Promise<Shown>}
 */
export async function versionsPage({ job, versions }, params, overview) {
  const { name } = job;
  const place = versions.findIndex(({ version }) => version === params.version);
  const shown = versions[place];
  if (!shown) throw new Error(`Version ${params.version} of ${name} is not in its history.`);
  const base = versions.find(({ version }) => version === params.base) ?? versions[place - 1];
  const rows = versions.map((it) => [
    it === shown
      ? h("strong", {}, `version ${it.version}`)
      : link(`version ${it.version}`, "jobs", { name, version: it.version }),
    time(it.put_ms),
    [it.version === job.version && "current", it.was_good && "was healthy", it.why].filter(Boolean).join("; "),
    it !== shown && it !== base && link("Compare", "jobs", { name, version: shown.version, base: it.version }),
    it.version !== job.version && revertButton(job, it, overview),
  ]);
  const body = [
    row(link(`Back to ${name}`, "jobs", { name })),
    table(["Version", "Submitted", "Notes", "Difference", "Action"], rows.reverse()),
    base && [heading(`From version ${base.version} to ${shown.version}`), difference(base, shown)],
    heading("Job file"),
    h("pre", {}, await jobFile(name, shown.version)),
  ];
  return { title: `${name}, version ${shown.version}`, body };
}

/**
 * The settings in which two versions differ.
 * @param {JobVersion} base
 * @param {JobVersion} shown
 */
export function difference(base, shown) {
  const [before, after] = [base, shown].map((it) => new Map(settings(it.spec)));
  const changes = [...new Set([...before.keys(), ...after.keys()])]
    .filter((key) => before.get(key) !== after.get(key))
    .map((key) => [
      key,
      h("del", {}, unshared(before.get(key), after.get(key))),
      h("ins", {}, unshared(after.get(key), before.get(key))),
    ]);
  return table(["Setting", `Version ${base.version}`, `Version ${shown.version}`], changes, "No difference.");
}

/** The lines of a text between those that it shares with another at its start and its end. */
function unshared(text = "", other = "") {
  const [lines, others] = [text, other].map((it) => it.split("\n"));
  let first = 1;
  for (; lines.length > 0 && lines[0] === others[0]; first++) [lines, others].forEach((it) => it.shift());
  while (lines.length > 0 && lines.at(-1) === others.at(-1)) [lines, others].forEach((it) => it.pop());
  // The first line is the opening quotes.
  return [first > 2 && h("div", { class: "muted" }, `at line ${first - 1}:`), lines.join("\n")];
}

/**
 * JSON leaves a count of 0 out.
 * @param {JobSpec} spec
 */
const settings = (spec) =>
  flatten(spec.service && !spec.service.on_all_workers ? { ...spec, service: { count: 0, ...spec.service } } : spec);

/**
 * One setting for each leaf. The elements of a list go by their names, so that an insertion is one difference.
 * @param {unknown} value
 * @param {string[]} path
 * @returns {[string, string][]}
 */
function flatten(value, path = []) {
  if (Array.isArray(value) && typeof value[0] === "object") {
    if (path[0] === "steps" && path.length === 1 && !value[0].name) return flatten(value[0]);
    const isNamed = new Set(value.map(({ name }) => name).filter(Boolean)).size === value.length;
    return value.flatMap((element, place) => {
      const { name, ...rest } = element;
      if (!isNamed) return flatten(element, [...path, String(place + 1)]);
      if (path.at(-1) === "env") return [[[...path, name].join("."), JSON.stringify(rest.value ?? "")]];
      return flatten(Object.keys(rest).length > 0 ? rest : true, [...path, name]);
    });
  }
  if (value && typeof value === "object" && !Array.isArray(value))
    return Object.entries(value).flatMap(([key, inner]) =>
      flatten(
        inner,
        UNNAMED.includes(key) && typeof inner === "object" && !Array.isArray(inner) ? path : [...path, key],
      ),
    );
  return [setting(path.join("."), value)];
}

/**
 * @param {string} key
 * @param {unknown} value
 * @returns {[string, string]}
 */
function setting(key, value) {
  for (const [ending, units] of Object.entries(UNITS)) {
    const exact = key.endsWith(ending) && Object.entries(units).find(([, unit]) => Number(value) % unit === 0);
    if (exact) return [key.slice(0, -ending.length), `${Number(value) / exact[1]}${exact[0]}`];
  }
  if (typeof value === "string" && value.includes("\n")) return [key, `"""\n${value}"""`];
  return [key, JSON.stringify(key.endsWith(".kind") ? word(String(value)) : value)];
}
