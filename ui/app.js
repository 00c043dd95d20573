// Shows the page that the address names, and asks for it again every two seconds.

import { actors } from "./actors.js";
import * as api from "./api.js";
import { cluster, servers } from "./cluster.js";
import { deploys } from "./deploys.js";
import { h, part, patch } from "./dom.js";
import { events } from "./events.js";
import { jobs } from "./jobs.js";
import { keys } from "./keys.js";
import * as logs from "./logs.js";
import { networks } from "./networks.js";
import { objects } from "./objects.js";
import { front, problemCount } from "./overview.js";
import { alarms } from "./problems.js";
import { routes } from "./routes.js";
import { tasks } from "./tasks.js";
import { tuples } from "./tuples.js";
import { vms } from "./vms.js";
import { volumes } from "./volumes.js";
import { address, alarm, field, form, nameWorkers, note, report } from "./widgets.js";
import { workers } from "./workers.js";
import { workflows } from "./workflows.js";

const PERIOD_MS = 2_000;
/** A page that is slow to answer waits four times as long before it asks again, up to this. */
const PERIOD_MAX_MS = 20_000;
/** How often the names of the workers are read. */
const NAMES_PERIOD_MS = 30_000;

/** @type {{ name: string, label: string, page: Page }[]} */
const SECTIONS = [
  { name: "overview", label: "Overview", page: front },
  { name: "cluster", label: "Cluster", page: cluster },
  { name: "workers", label: "Workers", page: workers },
  { name: "jobs", label: "Jobs", page: jobs },
  { name: "deploys", label: "Deploys", page: deploys },
  { name: "tasks", label: "Tasks", page: tasks },
  { name: "machines", label: "VMs", page: vms },
  { name: "volumes", label: "Volumes", page: volumes },
  { name: "routes", label: "Routes", page: routes },
  { name: "networks", label: "Networks", page: networks },
  { name: "workflows", label: "Workflows", page: workflows },
  { name: "objects", label: "Objects", page: objects },
  { name: "actors", label: "Actors", page: actors },
  { name: "tuples", label: "Tuples", page: tuples },
  { name: "keys", label: "Keys", page: keys },
  { name: "events", label: "Events", page: events },
];

let section = SECTIONS[0];
/** @type {Overview | undefined} */
let overview;
/** Counts refreshes: only the latest may draw. */
let turn = 0;
let timer = 0;
let namedAt = -Infinity;
/** @type {Node | undefined} the outcome of the user's last action */
let outcome;

/** @param {boolean} isNewPage it is drawn with the overview that is known: a member that hangs delays the next by a second */
async function refresh(isNewPage = false) {
  const own = ++turn;
  clearTimeout(timer);
  const [name, search] = location.hash.slice(2).split("?");
  section = SECTIONS.find((section) => section.name === name) ?? SECTIONS[0];
  const { page } = section;
  let period = PERIOD_MS;
  drawHeader();
  try {
    if (!isNewPage || !overview) overview = await api.overview();
    await readWorkerNames();
    const began = performance.now();
    const shown = await page(Object.fromEntries(new URLSearchParams(search)), overview);
    period = Math.min(Math.max(period, 4 * (performance.now() - began)), PERIOD_MAX_MS);
    if (own === turn) draw(shown);
  } catch (error) {
    if (own !== turn) return;
    if (error instanceof api.LoginNeeded) {
      overview = undefined;
      draw(login());
      if (!(document.activeElement instanceof HTMLInputElement)) part("input").focus();
      return;
    }
    if (error instanceof api.Unreachable) drawGone(error);
    else draw({ title: section.label, body: alarm(error instanceof Error ? error.message : String(error)) });
  }
  if (own === turn && !document.hidden) timer = window.setTimeout(() => refresh(), period);
}

async function readWorkerNames() {
  if (performance.now() < namedAt + NAMES_PERIOD_MS) return;
  // A user who may view no namespace sees the ids alone.
  const { workers = [] } = await api.query("list_workers", {}).catch(() => ({ workers: [] }));
  nameWorkers(workers);
  namedAt = performance.now();
}

/** @param {Shown} shown */
function draw(shown) {
  document.title = `${shown.title} · Cairn`;
  drawHeader();
  part("#view").classList.remove("stale");
  const ofMembers = overview?.problems?.filter(
    (it) => it.subject === "member" && !it.caused_by && section.page !== front,
  );
  patch(part("#notice"), [outcome?.cloneNode(true), alarms(ofMembers ?? [])]);
  patch(part("#view"), [h("h1", {}, shown.title), shown.body]);
  logs.follow(shown.logs);
}

function drawHeader() {
  const count = overview ? problemCount(overview) : 0;
  const links = SECTIONS.map(({ name, label, page }) =>
    h(
      "a",
      { href: address(name), "aria-current": name === section.name && "page", "aria-label": label },
      label,
      page === front && count > 0 && h("span", { class: "badge" }, count),
    ),
  );
  patch(part("nav"), links);
  patch(part("#user"), api.isLoggedIn() && overview?.viewer.user?.replace(" (no login)", ""));
  part("#log-out").hidden = !api.isLoggedIn();
}

/** @param {Error} error */
function drawGone(error) {
  const status = overview?.reports[0].status;
  const others = status ? servers(status).filter(({ id }) => id !== status.id) : [];
  const links = others.map(({ id, address }) => [
    " ",
    h("a", { href: `//${address}/ui/${location.hash}` }, `Open member ${id}.`),
  ]);
  patch(part("#notice"), alarm(error.message, " What you see may be out of date.", links));
  document.title = "No answer · Cairn";
  part("#view").classList.add("stale");
}

/** @returns {Shown} */
function login() {
  const fields = [
    field("User", { name: "user", autocomplete: "username" }),
    field("Password", { name: "secret", type: "password", autocomplete: "current-password", required: "" }),
  ];
  const hint = note("Without a user, enter a token as the password: that needs no majority. This tab keeps the login.");
  return {
    title: "Log in",
    body: [
      form(fields, "Log in", ({ user = "", secret = "" }) =>
        api.logIn(user, secret).then(
          () => report(),
          (error) => report(alarm(error.message)),
        ),
      ),
      hint,
    ],
  };
}

window.addEventListener("hashchange", () => {
  outcome = undefined;
  logs.clear();
  part("#view").replaceChildren();
  part("main").focus();
  refresh(true);
});
window.addEventListener("acted", (event) => {
  outcome = /** @type {CustomEvent<Node | undefined>} */ (event).detail;
  refresh();
});
document.addEventListener("visibilitychange", () => refresh());
part("#log-out").onclick = () => {
  api.logOut();
  location.reload();
};
refresh();
