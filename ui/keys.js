// Keys: pages of them by prefix and revision, and the history of one. Keys stand in the address as base64.

import { range } from "./api.js";
import { h } from "./dom.js";
import { base64Of, bytesOf, textOf } from "./format.js";
import { pageSize } from "./lists.js";
import { table } from "./table.js";
import { alarm, field, filter, heading, link, pager, row } from "./widgets.js";

const VERSIONS = 10;

/** @param {KeyValue} key */
const leaseOf = ({ lease }) => lease && BigInt(lease).toString(16);

/** @type {Page} */
export async function keys(params) {
  if (params.key) return { title: textOf(params.key), body: await history(params) };
  const head = filter(
    "keys",
    field("Prefix", { name: "prefix", value: params.prefix }),
    field("Revision", { name: "revision", value: params.revision, type: "number", min: "1", placeholder: "newest" }),
  );
  // The form stays when the list is refused: a user may have the right to one prefix only.
  return { title: "Keys", body: [head, await list(params).catch((error) => alarm(error.message, hint(error)))] };
}

/** @param {Error} error */
const hint = (error) => error.message.endsWith("denied") && ". Enter a prefix that you may read.";

/** @param {Params} params */
async function list(params) {
  const { revision, from } = params;
  const prefix = [...new TextEncoder().encode(params.prefix)];
  // UTF-8 has no byte 255. One zero byte means "from the first" and "to the last".
  const end = prefix.map((byte, place) => (place === prefix.length - 1 ? byte + 1 : byte));
  const [first, range_end] = [prefix, end].map((bytes) => base64Of(bytes.length > 0 ? bytes : [0]));
  const {
    header,
    kvs = [],
    more,
    count = 0,
  } = await range({ key: from ?? first, range_end, revision, limit: pageSize(params), keys_only: true });
  const rows = kvs.map((kv) => [
    link(textOf(kv.key), "keys", { key: kv.key, from: revision }),
    kv.version,
    kv.create_revision,
    kv.mod_revision,
    leaseOf(kv),
  ]);
  return [
    row(
      `Keys ${from ? "from here on " : ""}at revision ${revision ?? header.revision}: ${Number(count).toLocaleString("en")}`,
    ),
    table(["Key", "Version", "Created", "Changed", "Lease"], rows),
    pager("keys", params, more && base64Of([...bytesOf(kvs.at(-1)?.key), 0])),
  ];
}

/**
 * The versions of a key, newest first, back to its creation or to the compaction.
 * @param {Params} params
 */
async function history(params) {
  const { key } = params;
  const versions = [];
  let revision = params.from;
  let end = "";
  while (!end && versions.length < VERSIONS) {
    const kv = await range({ key, revision }).then(
      ({ kvs }) => kvs?.[0] ?? "The key does not exist at this revision.",
      (error) => (error.message.includes("compacted") ? "Earlier versions are compacted." : Promise.reject(error)),
    );
    if (typeof kv === "string") end = kv;
    else {
      const at = link(`revision ${kv.mod_revision}`, "keys", { revision: kv.mod_revision });
      versions.push(
        h(
          "li",
          {},
          `Version ${kv.version} at `,
          at,
          kv.lease && `, lease ${leaseOf(kv)}`,
          h("pre", {}, textOf(kv.value)),
        ),
      );
      revision = String(BigInt(kv.mod_revision) - 1n);
      end = kv.version === "1" ? "The key was created there." : "";
    }
  }
  return [
    heading("History"),
    h("ol", { class: "timeline" }, versions),
    row(end),
    pager("keys", params, !end && revision),
  ];
}
