// Routes, with their jobs and certificates.

import { query } from "./api.js";
import { nothing, select } from "./lists.js";
import { table } from "./table.js";
import { link } from "./widgets.js";

/** @param {RouteStatus} route */
function certificate({ claim, expires_ms, problem }) {
  if (problem) return problem;
  if (claim.is_plain) return "none";
  if (!expires_ms) return "not issued yet";
  return `${claim.certificate ? "own" : "ACME"}, until ${new Date(Number(expires_ms)).toISOString().slice(0, 10)}`;
}

/** @type {Page} */
export async function routes(params) {
  const { routes = [], proxies = 0 } = await query("list_routes", {});
  const { shown, head, foot } = select({ page: "routes", params, noun: "route" }, routes, ({ url, claim }) => [
    `${url} ${claim.job}`,
  ]);
  const rows = shown.map((route) => [
    route.url,
    link(route.claim.job, "jobs", { name: route.claim.job }),
    `${route.healthy ?? 0} of ${route.wanted ?? 0}`,
    proxies || "none is running",
    certificate(route),
  ]);
  const empty = nothing(params, 'No routes. Give a service one with: route = { hosts = ["shop.example.org"] }');
  return {
    title: "Routes",
    body: [head, table(["URL", "Job", "Healthy instances", "Proxies", "Certificate"], rows, empty), foot],
  };
}
