// Shows the page that the address names, and asks for it again every two seconds.

import * as api from "./api.js";
import { cluster, servers } from "./cluster.js";
import { h, part, patch } from "./dom.js";
import { events } from "./events.js";
import { jobs } from "./jobs.js";
import { keys } from "./keys.js";
import * as logs from "./logs.js";
import { vms } from "./vms.js";
import { act, address, alarm, field, form } from "./widgets.js";
import { workflows } from "./workflows.js";

const PERIOD_MS = 2_000;

/** @type {{ name: string, label: string, page: Page }[]} */
const SECTIONS = [
  { name: "cluster", label: "Cluster", page: cluster },
  { name: "jobs", label: "Jobs", page: jobs },
  { name: "machines", label: "Virtual machines", page: vms },
  { name: "workflows", label: "Workflows", page: workflows },
  { name: "keys", label: "Keys", page: keys },
  { name: "events", label: "Events", page: events },
];

/** @type {Overview | undefined} */
let overview;
/** Counts refreshes: only the latest may draw. */
let turn = 0;
let timer = 0;
/** Why the user's last action failed. */
let failure = "";

/** @param {boolean} isNewPage it is drawn with the overview that is known: a member that hangs delays the next by a second */
async function refresh(isNewPage = false) {
  const own = ++turn;
  clearTimeout(timer);
  const [name, search] = location.hash.slice(2).split("?");
  const section = SECTIONS.find((section) => section.name === name) ?? SECTIONS[0];
  patch(
    part("nav"),
    SECTIONS.map(({ name, label }) =>
      h("a", { href: address(name), "aria-current": name === section.name && "page" }, label),
    ),
  );
  try {
    if (!isNewPage || !overview) overview = await api.overview();
    const shown = await section.page(Object.fromEntries(new URLSearchParams(search)), overview);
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
  if (own === turn && !document.hidden) timer = window.setTimeout(() => refresh(), PERIOD_MS);
}

/** @param {Shown} shown */
function draw(shown) {
  document.title = `${shown.title} · Cairn`;
  part("#log-out").hidden = !api.isLoggedIn();
  part("#view").classList.remove("stale");
  patch(part("#notice"), [failure && alarm(failure), overview?.troubles?.map((text) => alarm(text))]);
  patch(part("#view"), [h("h1", {}, shown.title), shown.body]);
  logs.follow(shown.logs);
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
  part("#view").classList.add("stale");
}

/** @returns {Shown} */
function login() {
  const fields = [
    field("User", { name: "user", autocomplete: "username" }),
    field("Password", { name: "secret", type: "password", autocomplete: "current-password", required: "" }),
  ];
  const hint = h(
    "p",
    { class: "muted" },
    "Without a user, enter a token as the password: that needs no majority. Reloading the page logs you out.",
  );
  return {
    title: "Log in",
    body: [form(fields, "Log in", ({ user = "", secret = "" }) => act(api.logIn(user, secret))), hint],
  };
}

window.addEventListener("hashchange", () => {
  failure = "";
  logs.clear();
  part("#view").replaceChildren();
  part("main").focus();
  refresh(true);
});
window.addEventListener("acted", (event) => {
  failure = /** @type {CustomEvent<string>} */ (event).detail;
  refresh();
});
document.addEventListener("visibilitychange", () => refresh());
part("#log-out").onclick = () => location.reload();
refresh();
