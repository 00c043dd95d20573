// Private networks, and the addresses that are taken in one.

import { query } from "./api.js";
import { nothing, select } from "./lists.js";
import { table } from "./table.js";
import { facts, link, state, workerLink } from "./widgets.js";

/** @param {number} address */
const dotted = (address) => [24, 16, 8, 0].map((shift) => (address >>> shift) & 255).join(".");

/**
 * The addresses of VMs, services and containers. One without a name is held.
 * @param {Network} network
 * @returns {{ address: number, name?: string, isVm?: boolean, worker?: string, lost_on?: string }[]}
 */
const taken = ({ allocations = [], services = [], endpoints = [] }) => [
  ...allocations.map((it) => ({ ...it, name: it.job, isVm: true })),
  ...services,
  ...endpoints.map(({ address, task, worker, held_until_ms }) =>
    held_until_ms ? { address, lost_on: worker } : { address, name: task, worker },
  ),
];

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
  const rows = shown.map((network) => [
    link(network.spec.name, "networks", { name: network.spec.name }),
    network.spec.range,
    network.spec.namespace ?? "default",
    taken(network).length,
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
function networkPage(network, params) {
  const { spec } = network;
  const { shown, head, foot } = select(
    { page: "networks", params, noun: "allocation" },
    taken(network),
    ({ address, name = "" }) => [`${dotted(address)} ${name}`, name ? "taken" : "held"],
  );
  const rows = shown.map(({ address, name, isVm, worker, lost_on }) => [
    dotted(address),
    name && isVm ? link(name, "machines", { name }) : (name ?? [state("held"), ` since worker ${lost_on} was removed`]),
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
    table(["Address", "Used by", "Worker"], rows, nothing(params, "Nothing is in it.")),
    foot,
  ];
  return { title: `Network ${spec.name}`, body };
}
