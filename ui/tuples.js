// Tuple spaces, and the tuples of one.

import { query } from "./api.js";
import { h } from "./dom.js";
import { duration, size } from "./format.js";
import { browse, nothing, select } from "./lists.js";
import { table } from "./table.js";
import { link, state } from "./widgets.js";

/** @type {Page} */
export async function tuples(params, overview) {
  if (params.space) return spacePage(params, overview);
  const { spaces = [] } = await query("list_tuple_spaces", {});
  const { shown, head, foot } = select({ page: "tuples", params, noun: "space" }, spaces, ({ name }) => [name]);
  const rows = shown.map(({ name, count, bytes }) => [link(name, "tuples", { space: name }), count, size(bytes)]);
  const list = table(["Space", "Tuples", "Size"], rows, nothing(params, "No space that you may read has tuples."));
  return { title: "Tuples", body: [head, list, foot] };
}

/** @type {Page} */
async function spacePage(params, { reports }) {
  const { tuples = [], head, foot } = await browse({ page: "tuples", params, noun: "tuple" }, { tuples: params.space });
  const left = (ms = "") => ms && duration(Number(ms) - Number(reports[0].status.cluster_time_ms));
  const rows = tuples.map(({ id, fields = [], held_until_ms, expires_ms, deliveries = 0 }) => [
    id,
    h(
      "code",
      { class: "value" },
      `[${fields.map((it) => it.integer ?? JSON.stringify(Object.values(it)[0] ?? null)).join(", ")}]`,
    ),
    held_until_ms ? [state("held"), ` for ${left(held_until_ms)}`] : state("available"),
    deliveries,
    left(expires_ms),
  ]);
  const list = table(["Id", "Fields", "State", "Deliveries", "Expires in"], rows, nothing(params, "No tuples."));
  return { title: `Tuple space ${params.space}`, body: [head, list, foot] };
}
