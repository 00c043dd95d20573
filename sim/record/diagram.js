// Draws the run that `diagram.rs` has put into the page, and lists its events.

/**
 * @typedef {{column: string, subject: string, text: string, from: number, to: number, track: number}} Item
 * @typedef {{from: number, to: number, color: string, text: string}} Stretch a host's role, or its outage
 * @typedef {{at: number, from: number, to: number, type: string, arrives: number[], text: string}} Frame
 * @typedef {{x0: number, y0: number, x1: number, y1: number, isLine?: boolean, text: string, item?: Item}} Hit
 */

/** @param {string} id */
const element = (id) => /** @type {HTMLInputElement} */ (document.getElementById(id));

/** @type {{title: string, verdict: string, plan: string, names: string[], ends: number, hosts: {host: number, ids: number[]}[],
 *   notes: any[][], clients: [number, number, number, string][]}} */
const RUN = JSON.parse(element("data").textContent);

/** @type {Record<string, string>} */
const COLORS = {
  append: "#1f6fb2",
  vote: "#c2410c",
  snapshot: "#7c3aed",
  read: "#0f766e",
  beat: "#aaa",
  leader: "#bfe3c0",
  follower: "#eef1f4",
  candidate: "#ffe2a8",
  learner: "#e6dcf5",
  off: "#444",
  paused: "#8fb8e8",
  Faults: "#d9777b",
  Tasks: "#3f9c6b",
  Runs: "#9a6fd0",
  Actors: "#c58a1b",
  Clients: "#4b7bec",
  Events: "#7b8794",
  Violations: "#b00020",
};
const COLUMNS = ["Faults", "Tasks", "Runs", "Actors", "Clients", "Events"];
/** The height of the labels and the width of the time axis, in pixels. */
const HEAD = 34;
const AXIS = 70;
/** The rows of the list. It shows those around the selected one. */
const ROWS_MAX = 400;
/** How many seconds before a failure the page shows when it opens. */
const LEAD_UP = 20;

// ---- Reading the run

/**
 * Names tasks and hosts in one way, so that a search finds them. Shortens a command from the log, as Rust prints it:
 * without the fields that are empty, and with its name once.
 * @param {string} text
 */
function tidy(text) {
  text = text.replace(/TaskId\((\d+)\)/g, "task $1").replace(/^(boot|down|pause|resume) (\d+)(?![\d:])/, "host $2: $1");
  text = text.replace(/^(rot|fail-stop) (\d+):/, "host $2: $1:");
  if (!text.startsWith("log: ")) return text;
  return text.replace(/\b\w+: (\[\]|None|0|false|"")(, | (?=}))/g, "").replace(/(\w+)\(\1 (.*)\)$/, "$1 $2");
}

/** The spans of all columns, by time. */
function readItems() {
  /** @type {Item[]} */
  const items = [];
  /** @type {Map<string, Item[]>} Spans with the same text may overlap. */
  const open = new Map();
  for (const [kind, at, key, begins] of RUN.notes) {
    if (kind !== "span") continue;
    if (!begins) {
      const item = open.get(key)?.shift();
      if (item) item.to = at;
      continue;
    }
    const [column, subject, ...rest] = key.includes("\t") ? key.split("\t") : ["Faults", key, key];
    const item = { column, subject, text: tidy(rest.join("\t")), from: at, to: RUN.ends, track: 0 };
    open.set(key, [...(open.get(key) ?? []), item]);
    items.push(item);
  }
  for (const [id, from, to, text] of RUN.clients) {
    items.push({ column: "Clients", subject: `client ${id}`, text, from, to, track: 0 });
  }
  // Each client has a host of its own, whose first boot says nothing.
  const isNoise = (/** @type {Item} */ item) => Number(/^host (\d+): boot #1$/.exec(item.text)?.[1]) > RUN.hosts.length;
  return [...items.filter((item) => !isNoise(item)), ...readElections()].sort((one, other) => one.from - other.from);
}

/** @returns {Item[]} the start of each term that has a leader */
function readElections() {
  const terms = new Map();
  for (const [kind, at, id, role, term] of RUN.notes) {
    if (kind !== "status" || role !== "leader" || terms.has(term)) continue;
    const text = `host ${RUN.hosts.find(({ ids }) => ids.includes(id))?.host}: member ${id} is the leader of term ${term}`;
    terms.set(term, { column: "Events", subject: "leader", text, from: at, to: at, track: 0 });
  }
  return [...terms.values()];
}

/**
 * Gives each subject of a column a track that is free for as long as the subject lasts.
 * @param {Item[]} items by time
 */
function assignTracks(items) {
  const subjects = new Map();
  for (const item of items) {
    const subject = subjects.get(item.subject) ?? { from: item.from, to: 0, items: [] };
    subject.to = Math.max(subject.to, item.to);
    subject.items.push(item);
    subjects.set(item.subject, subject);
  }
  /** @type {number[]} */
  const busyUntil = [];
  for (const subject of subjects.values()) {
    const free = busyUntil.findIndex((until) => until < subject.from);
    const track = free < 0 ? busyUntil.length : free;
    busyUntil[track] = subject.to + 0.05;
    for (const item of subject.items) item.track = track;
  }
  return { tracks: busyUntil.length, subjects: [...subjects.values()] };
}

/**
 * A host's roles, and over them the times in which it was off or paused.
 * @param {{host: number, ids: number[]}} host
 */
function readStretches({ host, ids }) {
  /** @type {Stretch[][]} */
  const [roles, outages] = [[], []];
  /** @type {Record<string, Stretch | undefined>} */
  const open = {};
  /** @type {(key: string, at: number) => void} */
  const end = (key, at) => {
    if (open[key]) open[key].to = at;
    open[key] = undefined;
  };
  /** @type {(list: Stretch[], key: string, at: number, look: string, text: string) => void} */
  const begin = (list, key, at, look, text) => {
    end(key, at);
    list.push((open[key] = { from: at, to: RUN.ends, color: COLORS[look] ?? "#fff", text }));
  };
  begin(outages, "off", 0, "off", "off");
  for (const [kind, at, id, what, , text] of RUN.notes) {
    if (kind === "status" && ids.includes(id)) begin(roles, "role", at, what, `member ${id}: ${text}`);
    if (kind !== "host" || id !== host) continue;
    if (what === "down") begin(outages, "off", at, "off", "off");
    if (what === "pause") begin(outages, "paused", at, "paused", "paused");
    if (what === "boot") end("off", at);
    if (what === "resume") end("paused", at);
  }
  return [...roles, ...outages];
}

/** @returns {Frame[]} */
function readFrames() {
  const lanes = new Map(RUN.hosts.map(({ host }, lane) => [host, lane]));
  const frames = [];
  for (const [kind, at, sender, receiver, type, arrives, text] of RUN.notes) {
    const [from, to] = [lanes.get(sender), lanes.get(receiver)];
    if (kind === "frame" && from !== undefined && to !== undefined) frames.push({ at, from, to, type, arrives, text });
  }
  return frames;
}

const items = readItems();
const violations = items.filter((item) => item.column === "Violations");
/** A known failure does not fail the run, so the page opens at one only if there is no other. */
const failure = violations.find((item) => item.subject !== "known failure") ?? violations.at(0);
const stretches = RUN.hosts.map(readStretches);
const messages = readFrames();
const columns = COLUMNS.map((name) => {
  const own = items.filter((item) => item.column === name);
  return { name, items: own, ...assignTracks(own) };
}).filter((column) => column.tracks > 0);

// ---- Drawing

const view = element("view");
const canvas = /** @type {HTMLCanvasElement} */ (document.querySelector("canvas"));
const pen = /** @type {CanvasRenderingContext2D} */ (canvas.getContext("2d"));
/** The time at the top, in seconds, and the pixels for each second. */
let [start, scale] = [0, 1];
/** @type {Hit[]} */
let hits = [];
/** @type {Item | undefined} */
let selected;
let matches = new Set(items);

/** @param {number} time */
const y = (time) => HEAD + (time - start) * scale;
/** @type {(from: number, to: number) => boolean} */
const isInView = (from, to) => to >= start && y(from) <= view.clientHeight;
/** @param {Item} item */
const describe = ({ column, subject, text }) => (["Faults", "Events"].includes(column) ? text : `${subject}: ${text}`);

/** @type {(x: number, width: number, span: {from: number, to: number}, text: string, item?: Item) => void} */
function drawBar(x, width, { from, to }, text, item) {
  const [top, bottom] = [Math.max(y(from), 0), Math.min(Math.max(y(to), y(from) + 2), view.clientHeight)];
  pen.fillRect(x, top, width, bottom - top);
  const times = from === to ? from.toFixed(3) : `${from.toFixed(3)} to ${to.toFixed(3)}`;
  hits.push({ x0: x, x1: x + width, y0: top - 1, y1: bottom + 1, text: `${times} s\n${text}`, item });
}

/** @type {(x0: number, y0: number, x1: number, y1: number) => void} */
function drawLine(x0, y0, x1, y1) {
  pen.beginPath();
  pen.moveTo(x0, y0);
  pen.lineTo(x1, y1);
  pen.stroke();
}

/** @type {(middle: (lane: number) => number, width: number) => void} */
function drawRaft(middle, width) {
  stretches.forEach((own, lane) => {
    for (const stretch of own.filter(({ from, to }) => isInView(from, to))) {
      pen.fillStyle = stretch.color;
      drawBar(middle(lane) - width / 2, width, stretch, stretch.text);
    }
    pen.strokeStyle = "#bbb";
    pen.strokeRect(middle(lane) - width / 2, y(0), width, RUN.ends * scale);
  });
  const shown = ["append", "vote", "snapshot", "read", "beat"].filter((type) => element(`show-${type}`).checked);
  for (const { at, from, to, type, arrives, text } of messages) {
    if (!shown.includes(type) || !isInView(at, Math.max(at, ...arrives))) continue;
    const side = to > from ? width / 2 : -width / 2;
    const [x0, x1] = [middle(from) + side, middle(to) - side];
    pen.strokeStyle = COLORS[type];
    // From afar, many messages lie on each other, and show where they are dense.
    pen.globalAlpha = Math.min(0.75, Math.max(type === "vote" || type === "snapshot" ? 0.4 : 0.06, scale / 250));
    pen.setLineDash(arrives.length > 0 ? [] : [3, 3]);
    const ends = arrives.map((time) => ({
      x1,
      y1: y(time),
      text: `${at.toFixed(6)} to ${time.toFixed(6)} s\n${text}`,
    }));
    if (ends.length === 0)
      ends.push({ x1: x0 + (x1 - x0) / 3, y1: y(at) + 3, text: `${at.toFixed(6)} s, lost\n${text}` });
    for (const end of ends) {
      drawLine(x0, y(at), end.x1, end.y1);
      hits.push({ x0, y0: y(at), isLine: true, ...end });
    }
  }
  pen.globalAlpha = 1;
  pen.setLineDash([]);
}

/** @type {(column: (typeof columns)[number], left: number, width: number) => void} */
function drawColumn(column, left, width) {
  const step = Math.min((width - 8) / column.tracks, 12);
  const [x, barWidth] = [(/** @type {Item} */ item) => left + 4 + item.track * step, Math.max(step - 2, 1)];
  pen.strokeStyle = "#ddd";
  drawLine(left, 0, left, view.clientHeight);
  pen.fillStyle = COLORS[column.name];
  // A run or an actor is a series of moments, which a pale bar joins.
  pen.globalAlpha = 0.15;
  for (const { from, to, items } of ["Runs", "Actors", "Tasks"].includes(column.name) ? column.subjects : []) {
    if (isInView(from, to) && matches.has(items[0])) drawBar(x(items[0]), barWidth, { from, to }, items[0].subject);
  }
  for (const item of column.items.filter(({ from, to }) => isInView(from, to))) {
    pen.globalAlpha = matches.has(item) ? 1 : 0.12;
    pen.fillStyle = item === selected ? "#000" : COLORS[column.name];
    drawBar(x(item), barWidth, item, describe(item), item);
  }
  pen.globalAlpha = 1;
}

function drawAxis() {
  const steps = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500];
  const step = steps.find((seconds) => seconds * scale > 40) ?? 1000;
  pen.textAlign = "right";
  pen.fillStyle = "#555";
  pen.strokeStyle = "#eee";
  for (let time = Math.ceil(Math.max(start, 0) / step) * step; isInView(time, time); time += step) {
    pen.fillText(`${time.toFixed(step < 1 ? 3 : 0)} s`, AXIS - 8, Math.max(y(time) + 4, HEAD + 10));
    drawLine(AXIS - 4, y(time), view.clientWidth, y(time));
  }
}

function draw() {
  const { clientWidth: width, clientHeight: height } = view;
  [canvas.width, canvas.height] = [width * devicePixelRatio, height * devicePixelRatio];
  [canvas.style.width, canvas.style.height] = [`${width}px`, `${height}px`];
  pen.scale(devicePixelRatio, devicePixelRatio);
  pen.font = "12px system-ui, sans-serif";
  hits = [];
  const columnWidth = Math.min(130, ((width - AXIS) * 0.55) / columns.length);
  const laneWidth = (width - AXIS - columnWidth * columns.length) / RUN.hosts.length;
  const middle = (/** @type {number} */ lane) => AXIS + laneWidth * (lane + 0.5);
  const left = (/** @type {number} */ index) => width - columnWidth * (columns.length - index);
  drawAxis();
  drawRaft(middle, Math.min(26, laneWidth * 0.3));
  columns.forEach((column, index) => drawColumn(column, left(index), columnWidth));
  for (const item of selected ? [selected, ...violations] : violations) {
    pen.strokeStyle = item.column === "Violations" ? COLORS.Violations : "#000";
    drawLine(AXIS, y(item.from), width, y(item.from));
  }
  pen.fillStyle = "#fff";
  pen.fillRect(0, 0, width, HEAD);
  pen.fillStyle = "#222";
  pen.textAlign = "center";
  RUN.hosts.forEach(({ host, ids }, lane) => {
    pen.fillText(`node ${lane}, host ${host}`, middle(lane), 14, laneWidth - 2);
    const name = RUN.names[lane] ?? `member ${[...new Set(ids)].join(", ") || "–"}`;
    pen.fillText(name, middle(lane), 28, laneWidth - 2);
  });
  columns.forEach(({ name }, index) => pen.fillText(name.toLowerCase(), left(index) + columnWidth / 2, 20));
  const names = columns.map(({ name }) => name.toLowerCase()).join(", ");
  const times = `from ${start.toFixed(1)} s to ${(start + (height - HEAD) / scale).toFixed(1)} s`;
  canvas.setAttribute("aria-label", `${RUN.hosts.length} hosts, ${names}, ${times}`);
}

// ---- The list, and moving around

/** Lists the matches around the selected item. */
function list() {
  const all = [...matches];
  const next = all.findIndex((item) => item === selected || item.from > (selected?.from ?? start));
  const first = Math.max(0, Math.min((next < 0 ? all.length : next) - ROWS_MAX / 2, all.length - ROWS_MAX));
  const rows = all.slice(first, first + ROWS_MAX).map((item) => {
    const row = document.createElement("button");
    row.className = item.column;
    row.style.borderColor = COLORS[item.column];
    row.textContent = `${item.from.toFixed(3)} ${describe(item).slice(0, 600)}`;
    if (item === selected) row.setAttribute("aria-current", "true");
    row.onclick = () => {
      select(item);
      // The list has new rows by now.
      /** @type {HTMLElement} */ (document.querySelector("#list [aria-current]")).focus();
    };
    return row;
  });
  element("list").replaceChildren(...rows);
  const part = rows.length < all.length ? `. These are ${rows.length}; select one to see those around it.` : "";
  element("count").textContent = `${all.length} of ${items.length} events${part}`;
  (rows.find((row) => row.hasAttribute("aria-current")) ?? rows[next - first])?.scrollIntoView({ block: "center" });
}

/** @param {Item} item */
function select(item) {
  selected = item;
  if (!isInView(item.from, item.from)) start = item.from - (view.clientHeight * 0.7) / scale;
  draw();
  list();
}

/** Keeps the items that have the text. A number at its end is matched as a whole, so `task 1` is not `task 12`. */
function search() {
  const text = element("search").value.trim();
  const pattern = new RegExp(text.replace(/[^\w\s]/g, "\\$&") + (/\d$/.test(text) ? "(?!\\d)" : ""), "i");
  matches = new Set(items.filter((item) => pattern.test(describe(item))));
  draw();
  list();
}

function showWholeRun() {
  [start, scale] = [0, (view.clientHeight - HEAD - 6) / Math.max(RUN.ends, 0.001)];
  draw();
}

function showFailure() {
  if (!failure) return;
  scale = ((view.clientHeight - HEAD) * 0.85) / LEAD_UP;
  start = Math.max(failure.from - LEAD_UP, 0);
  select(failure);
}

/** @type {(factor: number, at: number) => void} */
function zoom(factor, at) {
  const time = start + (at - HEAD) / scale;
  scale = Math.min(Math.max(scale * factor, 0.05), 1e6);
  start = time - (at - HEAD) / scale;
  draw();
}

/** @param {MouseEvent} event */
function hitsAt({ offsetX: px, offsetY: py }) {
  return hits.filter(({ x0, y0, x1, y1, isLine }) => {
    if (!isLine) return px >= x0 && px <= x1 && py >= y0 && py <= y1;
    const along = ((px - x0) * (x1 - x0) + (py - y0) * (y1 - y0)) / ((x1 - x0) ** 2 + (y1 - y0) ** 2);
    const part = Math.max(0, Math.min(1, along));
    return Math.hypot(px - x0 - part * (x1 - x0), py - y0 - part * (y1 - y0)) < 4;
  });
}

view.addEventListener("wheel", (event) => {
  event.preventDefault();
  if (event.ctrlKey) return zoom(Math.exp(-event.deltaY / 200), event.offsetY);
  start += event.deltaY / scale;
  draw();
});
view.addEventListener("mousemove", (event) => {
  if (event.buttons === 1) {
    start -= event.movementY / scale;
    draw();
  }
  const [tip, texts] = [element("tip"), hitsAt(event).map((hit) => hit.text)];
  tip.hidden = texts.length === 0;
  tip.textContent = texts.slice(-4).join("\n\n");
  tip.style.left = `${Math.max(0, Math.min(event.offsetX + 14, view.clientWidth - 500))}px`;
  tip.style.top = `${Math.max(0, Math.min(event.offsetY + 14, view.clientHeight - tip.offsetHeight - 4))}px`;
});
view.addEventListener("mouseleave", () => (element("tip").hidden = true));
view.addEventListener("click", (event) => {
  const item = hitsAt(event).find((hit) => hit.item)?.item;
  if (item) select(item);
});
addEventListener("keydown", (event) => {
  if (event.target === element("search") || !["+", "-"].includes(event.key)) return;
  zoom(event.key === "+" ? 1.4 : 1 / 1.4, selected ? y(selected.from) : view.clientHeight / 2);
});
new ResizeObserver(draw).observe(view);
element("bar").addEventListener("change", draw);
element("search").addEventListener("input", search);
element("all").onclick = showWholeRun;
element("failure").onclick = showFailure;

const hasPassed = RUN.verdict === "passed";
const outcome = failure ? "passed, with a known failure" : "passed";
document.title = element("title").textContent = `${RUN.title}: ${hasPassed ? outcome : "failed"}`;
element("verdict").textContent = hasPassed ? (failure?.text ?? "") : RUN.verdict;
element("plan").textContent = RUN.plan;
element("failure").hidden = violations.length === 0;
if (location.hash) {
  // `#12.5,100` begins at 12.5 s, with 100 pixels for each second.
  showWholeRun();
  const [from, pixels] = location.hash.slice(1).split(",").map(Number);
  [start, scale] = [from || 0, pixels || scale];
  search();
} else if (violations.length > 0) {
  showFailure();
} else {
  showWholeRun();
  list();
}
