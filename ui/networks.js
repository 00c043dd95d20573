// Private networks, and the addresses that are taken in one.

import { query } from "./api.js";
import { nothing, select } from "./lists.js";
import { facts, link, state, table, workerLink } from "./widgets.js";

/** @param {number} address */
const dotted = (address) => [24, 16, 8, 0].map((shift) => (address >>> shift) & 255).join(".");

/** @type {Page} */
export async function networks(params) {
  const { networks = [] } = await query("list_networks", {});
  if (params.name) {
    const network = networks.find(({ spec }) => spec.name === params.name);
    if (!network) throw new Error(`There is no network ${params.name} that you may view.`);
    return networkPage(network, params);
  }
  const { shown, head, foot } = select({ page: "networks", params, noun: "network" }, networks, ({ spec }) => [
    `${spec.name} ${spec.range}`,
  ]);
  const rows = shown.map(({ spec: { name, range, namespace = "default" }, allocations = [] }) => [
    link(name, "networks", { name }),
    range,
    namespace,
    allocations.length,
  ]);
  const empty = nothing(params, "No networks. Create one with: cairn network create");
  return {
    title: "Networks",
    body: [head, table(["Network", "Range", "Namespace", "Addresses taken"], rows, empty), foot],
  };
}

/**
 * @param {Network} network
 * @param {Params} params
 */
function networkPage({ spec, allocations = [] }, params) {
  const { shown, head, foot } = select(
    { page: "networks", params, noun: "allocation" },
    allocations,
    ({ address, job = "" }) => [`${dotted(address)} ${job}`, job ? "taken" : "held"],
  );
  const rows = shown.map(({ address, job, worker, lost_on }) => [
    dotted(address),
    job ? link(job, "machines", { name: job }) : [state("held"), ` since worker ${lost_on} was removed`],
    workerLink(worker),
  ]);
  const body = [
    facts({
      Range: spec.range,
      Namespace: spec.namespace ?? "default",
      Reserved: spec.reserved?.join(", "),
      "Name servers": spec.dns?.join(", ") ?? "those of each worker",
    }),
    head,
    table(["Address", "VM", "Worker"], rows, nothing(params, "No VM is in it.")),
    foot,
  ];
  return { title: `Network ${spec.name}`, body };
}
