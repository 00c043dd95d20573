// Actor nodes, and one with its applications and its supervision tree.

import { actorNodes, actors as listActors } from "./api.js";
import { h } from "./dom.js";
import { duration, natural, size } from "./format.js";
import { nothing, select } from "./lists.js";
import { table } from "./table.js";
import { alarm, facts, gauge, heading, link, note, state } from "./widgets.js";

/** The actors of a node that are loaded. */
const LOADED_MAX = 10_000;

/** @param {ActorNode} node */
const stateOf = ({ unreachable, troubles }) => (unreachable ? "no answer" : troubles ? "not ready" : "ready");

/** @type {Page} */
export async function actors(params) {
  const { nodes = [] } = await actorNodes(params.node);
  if (params.node) return nodePage(nodes[0], params);
  const { shown, head, foot } = select({ page: "actors", params, noun: "node" }, nodes, (node) => [
    [node.name, node.address, ...(node.applications ?? []).map(({ name }) => name)].join(" "),
    stateOf(node),
  ]);
  const rows = shown.map((node) => [
    link(node.name, "actors", { node: node.name }),
    node.address,
    state(stateOf(node)),
    node.actors,
    node.memory_bytes && size(node.memory_bytes),
    node.applications?.map((it) => h("div", {}, it.name, " ", state(it.state))),
  ]);
  const columns = ["Node", "Address", "State", "Actors", "Memory", "Applications"];
  return {
    title: "Actors",
    body: [head, table(columns, rows, nothing(params, "No actor node that you may view is connected.")), foot],
  };
}

/**
 * @param {ActorNode} node
 * @param {Params} params
 */
async function nodePage(node, params) {
  if (node.unreachable) throw new Error(`No answer from ${node.unreachable}`);
  /** @type {Actor[]} */
  const all = [];
  let more = true;
  while (more && all.length < LOADED_MAX) {
    const page = await listActors(node.name, all.at(-1)?.name);
    all.push(...(page.actors ?? []));
    more = Boolean(page.more && page.actors);
  }
  const phase = (/** @type {Actor} */ actor) => {
    if (actor.awaited_names?.length) return "standby";
    return actor.is_running ? "running" : "restarting";
  };
  const { shown, head, foot } = select(
    { page: "actors", params, noun: "actor", isSorted: true },
    tree(all),
    ({ actor }) => [`${actor.name} ${actor.type}`, phase(actor)],
  );
  const rows = shown.map(({ actor, branch }) => [
    [!params.search && !params.state && h("code", { class: "branch muted" }, branch), actor.name],
    h("span", { title: actor.type }, actor.type?.replace(/\w+::/g, "")),
    [state(phase(actor)), Number(actor.busy_ms) >= 1000 && `, busy for ${duration(actor.busy_ms)}`],
    gauge(actor.queued, actor.capacity, `${actor.queued ?? 0} of ${actor.capacity ?? 0}`),
    actor.handled ?? 0,
    h("span", { class: actor.restarts && "warn" }, actor.restarts ?? 0),
    actor.last_exit,
  ]);
  const applications = node.applications?.map(({ name, version, state: now, reason, dependencies, checks }) => [
    name,
    version,
    [state(now), " ", reason],
    dependencies?.join(", "),
    checks?.map(({ name, failure }) => h("div", { class: failure && "bad" }, `${name}: ${failure ?? "passes"}`)),
  ]);
  const body = [
    h(
      "div",
      {},
      node.troubles?.map((text) => alarm(text)),
    ),
    facts({
      State: state(stateOf(node)),
      Address: node.address,
      Up: duration(node.uptime_ms),
      Memory: size(node.memory_bytes),
      "Virtual actors": node.activations,
      "Dead letters": node.dead_letters ?? "0",
    }),
    applications && [
      heading("Applications"),
      table(["Application", "Version", "State", "Depends on", "Checks"], applications),
    ],
    heading("Supervision tree"),
    head,
    table(
      ["Actor", "Type", "State", "Mailbox", "Handled", "Restarts", "Last exit"],
      rows,
      nothing(params, "No actors."),
    ),
    foot,
    more && note(`This covers the first ${all.length} of ${node.actors} actors. For all: cairn actor tree`),
  ];
  return { title: `Actor node ${node.name}`, body };
}

/**
 * The actors depth first, with the lines that lead to each. Children are in the order of their start.
 * @param {Actor[]} all
 */
function tree(all) {
  /** @type {Map<string | undefined, Actor[]>} */
  const children = new Map(all.map(({ name }) => [name, []]));
  /** @type {Actor[]} */
  const roots = [];
  all.sort((a, b) => Number(a.order ?? 0) - Number(b.order ?? 0) || natural(a.name, b.name));
  for (const actor of all) (children.get(actor.supervisor) ?? roots).push(actor);
  /** @type {(actor: Actor, branch?: string, indent?: string) => { actor: Actor, branch: string }[]} */
  const visit = (actor, branch = "", indent = "") => [
    { actor, branch },
    ...(children.get(actor.name) ?? []).flatMap((child, place, { length }) =>
      place + 1 < length ? visit(child, `${indent}├─ `, `${indent}│  `) : visit(child, `${indent}└─ `, `${indent}   `),
    ),
  ];
  const isLeaf = (/** @type {Actor} */ { name }) => Number(!children.get(name)?.length);
  return roots.sort((a, b) => isLeaf(a) - isLeaf(b)).flatMap((actor) => visit(actor));
}
