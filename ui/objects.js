// Durable objects: those that have state, one with its state and queue, and the deployments that serve them.

import { query } from "./api.js";
import { h } from "./dom.js";
import { natural, size, textOf } from "./format.js";
import { browse, nothing } from "./lists.js";
import { table } from "./table.js";
import { facts, heading, link, pager, runLink } from "./widgets.js";

/** @type {Page} */
export async function objects(params) {
  if (params.service) return objectPage(params.service, params);
  const { objects = [], head, foot } = await browse({ page: "objects", params, noun: "object" }, { objects: "" });
  const rows = objects.map(({ service, key = "", entries = 0, bytes }) => [
    link(`${service}/${key}`, "objects", { service, key }),
    entries,
    size(bytes),
  ]);
  const list = table(
    ["Object", "Values and promises", "Size"],
    rows,
    nothing(params, "No object that you may view has state or calls."),
  );
  // Deployments need a permission in a namespace, and objects do not.
  return { title: "Durable objects", body: [head, list, foot, await deployments().catch(() => undefined)] };
}

async function deployments() {
  /** @type {ListedDeployment[]} */
  const all = [];
  for (let more = true; more;) {
    const page = await query("list_deployments", { after: all.at(-1)?.deployment.id });
    all.push(...(page.deployments ?? []));
    more = Boolean(page.has_more && page.deployments);
  }
  const rows = all.map(({ deployment: { id, url, job, sdk }, current = [], runs = 0 }) => [
    id,
    job ? link(job, "jobs", { name: job }) : url,
    sdk,
    current.map((workflow) => h("div", {}, link(workflow, "workflows", { workflow }))),
    runs,
  ]);
  return (
    rows.length > 0 && [heading("Deployments"), table(["Id", "Served by", "SDK", "Gets new calls of", "Runs"], rows)]
  );
}

/**
 * @param {string} service
 * @param {Params} params
 */
async function objectPage(service, params) {
  const { key = "", from } = params;
  const { state = [], next, queue = [], queued = "0", promises } = await query("get_object", { service, key, from });
  const values = state
    .sort((a, b) => natural(a.name ?? "", b.name ?? ""))
    .map(({ name, value }) => [name, h("code", { class: "value" }, textOf(value))]);
  const calls = queue.map((id, place) => [
    runLink({ workflow: service, id }),
    place === 0 ? "has the object" : "waits",
  ]);
  const body = [
    facts({
      "Calls in its queue": queued,
      Promises: promises?.join(", "),
      History: link("Recent calls", "workflows", { workflow: service, search: `${service}/${key}/`.slice(0, 64) }),
    }),
    heading("State"),
    table(["Name", "Value"], values),
    pager("objects", params, next),
    heading("Queue"),
    table(["Call", "State"], calls),
  ];
  return { title: `${service}/${key}`, body };
}
