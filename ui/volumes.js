// Volumes, and the copies on workers that belong to none.

import { query } from "./api.js";
import { duration, size, word } from "./format.js";
import { nothing, select } from "./lists.js";
import { table } from "./table.js";
import { heading, link, note, state, taskLink, workerLink } from "./widgets.js";

/** @param {Volume} volume */
const stateOf = ({ is_deleted, is_replaced, orders, attempt, is_made }) =>
  is_deleted
    ? is_replaced
      ? "replaced"
      : "deleted"
    : orders?.[0].verb === "VERB_MOVE"
      ? "moving"
      : attempt
        ? "in use"
        : is_made
          ? "idle"
          : "not created";

/** @param {Volume} volume */
const lastBackup = ({ backup }) => [
  backup?.stored_ms ? `${duration(Math.max(0, Date.now() - Number(backup.stored_ms)))} ago` : "none",
  backup?.failed_task && [", ", taskLink("failing", backup.failed_task)],
];

/** @type {Page} */
export async function volumes(params) {
  const { volumes = [], copies = [] } = await query("list_volumes", {});
  const { shown, head, foot } = select({ page: "volumes", params, noun: "volume" }, volumes, (volume) => [
    `${volume.name} ${volume.job} worker ${volume.home}`,
    stateOf(volume),
  ]);
  const rows = shown.map((volume) => {
    const { name, job, place, home, generation, manifest, orders } = volume;
    const { done_bytes, total_bytes, trouble } = orders?.[0].progress ?? {};
    return [
      name,
      place === undefined ? link(job, "machines", { name: job }) : link(`${job}/${place}`, "jobs", { name: job }),
      state(stateOf(volume)),
      workerLink(home),
      generation,
      manifest?.disk_bytes && size(manifest.disk_bytes),
      manifest?.used_bytes && size(manifest.used_bytes),
      !volume.is_deleted && lastBackup(volume),
      [
        word(orders?.[0].verb),
        total_bytes && `: ${size(done_bytes)} of ${size(total_bytes)}`,
        trouble && ` (${trouble})`,
      ],
    ];
  });
  const homes = new Map(volumes.map(({ name, home }) => [name, home]));
  const others = copies
    .filter(({ worker, copy }) => homes.get(copy.name) !== worker)
    .map(({ worker, copy }) => [copy.name, workerLink(worker), copy.generation, word(copy.role)]);
  const body = [
    head,
    table(
      ["Volume", "Belongs to", "State", "Worker", "Generation", "Disk size", "Space taken", "Last backup", "Order"],
      rows,
      nothing(params, "No VM or service has a volume."),
    ),
    foot,
    others.length > 0 && [
      heading("Other copies"),
      table(["Volume", "Worker", "Generation", "Role"], others),
      note("cairn volume list says what to do with them."),
    ],
  ];
  return { title: "Volumes", body };
}
