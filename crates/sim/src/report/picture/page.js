// The page: which run is shown, which event is looked at, and what keys and pointers do.

import { HEADER, draw, drawOverview, drawnWords, laneAt, readColours, remarkLines } from "./draw.js";
import { Layout } from "./layout.js";
import { Run, splitRuns } from "./model.js";
import { momentWords, showMoment } from "./panel.js";
import { counted, seconds, sentence } from "./words.js";

/** @import { Kind } from "./layout.js" */

const ZOOM_MIN = 0.1;
const ZOOM_MAX = 3;
/** Browsers do not scroll much further. */
const HEIGHT_MAX = 15_000_000;

/**
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 * @returns {T}
 */
function byId(id, type) {
  const found = document.getElementById(id);
  if (found instanceof type) return found;
  throw new Error(`element #${id} not found`);
}

const scroller = byId("scroller", HTMLDivElement);
const room = byId("room", HTMLDivElement);
const canvas = byId("canvas", HTMLCanvasElement);
const overview = byId("overview", HTMLCanvasElement);
const moment = byId("moment", HTMLDivElement);
const time = byId("time", HTMLElement);
const happened = byId("happened", HTMLElement);
const place = byId("place", HTMLElement);
const search = byId("search", HTMLInputElement);
const matches = byId("matches", HTMLElement);
const verdict = byId("verdict", HTMLButtonElement);
const runs = byId("runs", HTMLSelectElement);
const legend = byId("legend", HTMLDialogElement);
const problem = byId("problem", HTMLElement);
const file = byId("file", HTMLInputElement);

/** The text of each run, from this page or from a file that was opened. */
let traces = [...document.querySelectorAll('script[type="application/x-ndjson"]')].map(
  (script) => script.textContent ?? "",
);
const asked = new URLSearchParams(location.hash.slice(1));

let run = new Run("");
/** @type {Set<Kind>} */
let hidden = new Set();
let zoom = 1;
let layout = new Layout(run, hidden, zoom, () => 1);
let selected = -1;
/** @type {number[]} */
let found = [];
let foundSet = new Set(found);
let isDrawing = false;
/** For which the events are laid out. */
let width = 0;

function redraw() {
  if (isDrawing) return;
  isDrawing = true;
  requestAnimationFrame(() => {
    isDrawing = false;
    const view = { run, layout, selected, found: foundSet, top: scroller.scrollTop };
    const size = { width: scroller.clientWidth, height: scroller.clientHeight };
    canvas.style.width = `${size.width}px`;
    canvas.style.height = `${size.height}px`;
    draw(fitted(canvas, size.width, size.height), { ...view, ...size });
    const { clientWidth: width, clientHeight: height } = overview;
    drawOverview(fitted(overview, width, height), { ...view, width, height });
  });
}

/**
 * The context of a canvas that is as sharp as the screen.
 * @param {HTMLCanvasElement} canvas
 * @param {number} width
 * @param {number} height
 */
function fitted(canvas, width, height) {
  const ratio = window.devicePixelRatio || 1;
  const [across, down] = [Math.round(width * ratio), Math.round(height * ratio)];
  if (canvas.width !== across || canvas.height !== down) {
    canvas.width = across;
    canvas.height = down;
  }
  const ctx = /** @type {CanvasRenderingContext2D} */ (canvas.getContext("2d"));
  ctx.setTransform(ratio, 0, 0, ratio, 0, 0);
  return ctx;
}

/** Lays the events out anew. What was looked at stays where it is. */
function arrange() {
  const before = selected < 0 ? 0 : layout.y[selected] - scroller.scrollTop;
  const limit = HEIGHT_MAX / Math.max(run.events.length * 24, 1);
  zoom = Math.min(Math.max(zoom, ZOOM_MIN), ZOOM_MAX, limit);
  const ctx = /** @type {CanvasRenderingContext2D} */ (canvas.getContext("2d"));
  layout = new Layout(run, hidden, zoom, (text) => remarkLines(ctx, text, width).length);
  room.style.height = `${layout.height}px`;
  if (selected >= 0) scroller.scrollTop = layout.y[selected] - before;
  redraw();
}

/** @param {number} event */
function select(event) {
  if (event < 0 || event >= run.events.length) return;
  selected = event;
  const y = layout.y[event];
  const isInView =
    scroller.scrollTop + HEADER + 20 < y && y < scroller.scrollTop + scroller.clientHeight - 30;
  if (!isInView) scroller.scrollTop = y - scroller.clientHeight / 2;
  const words = momentWords(run, event);
  time.textContent = words.time;
  happened.textContent = words.text;
  place.textContent = `event ${event + 1} of ${run.events.length}`;
  showMoment(moment, run, event);
  remember();
  redraw();
}

/** The address leads to what is looked at. */
function remember() {
  const here = new URLSearchParams({ run: String(runs.selectedIndex), event: String(selected) });
  const theme = asked.get("theme");
  if (theme) here.set("theme", theme);
  try {
    history.replaceState(null, "", `#${here}`);
  } catch {
    // Some browsers refuse that to pages from files.
  }
}

/** @param {number} by */
function step(by) {
  const { shown } = layout;
  let at = layout.from(layout.y[Math.max(selected, 0)]);
  while (at < shown.length && shown[at] < selected) at++;
  const isHidden = shown[at] !== selected;
  select(shown[at + (isHidden && by > 0 ? 0 : by)] ?? selected);
}

/**
 * The next of these events, or the one before, round and round.
 * @param {number[]} events in order
 * @param {number} by
 */
function jump(events, by) {
  if (!events.length) return;
  const next =
    by > 0
      ? (events.find((event) => event > selected) ?? events[0])
      : (events.findLast((event) => event < selected) ?? events[events.length - 1]);
  select(next);
  if (found.length) tellMatches();
}

function find() {
  const wanted = searchable(search.value);
  /** @param {string[]} labels */
  const isMatch = (labels) => labels.some((label) => searchable(label).includes(wanted));
  found = wanted ? [...layout.shown].filter((event) => isMatch(timelineLabels(event))) : [];
  // The side panel also shows the results of events that the timeline leaves out.
  if (wanted && !found.length) {
    found = [...run.events.keys()].filter((event) => isMatch(panelLabels(event)));
  }
  foundSet = new Set(found);
  tellMatches();
  redraw();
}

/** @param {string} text */
function searchable(text) {
  return text.trim().replace(/\s+/g, " ").toLowerCase();
}

/** @param {number} i */
function timelineLabels(i) {
  const event = run.events[i];
  const terms = /** @type {number[]} */ ((event.event === "write" && event.terms) || []);
  const entries = terms.map((term, at) => `${event.first + at}@${term}`);
  const contents = entries.map((entry) => `${entry} ${run.contents.get(entry) ?? ""}`);
  return [sentence(event), ...drawnWords({ run, layout }, i), ...contents];
}

/** @param {number} i */
function panelLabels(i) {
  const { time, text } = momentWords(run, i);
  const { node } = run.events[i];
  const disk = node && run.at(i).get(node)?.disk;
  return [...timelineLabels(i), time, text, disk ? `disk: ${disk}` : ""];
}

function tellMatches() {
  const at = found.indexOf(selected) + 1;
  const count = found.length === 0 ? "no matches" : `${at || "–"} of ${found.length}`;
  matches.textContent = search.value.trim() ? count : "";
}

/** @param {number} by */
function magnify(by) {
  zoom *= by;
  arrange();
}

/** @param {number} index */
function show(index) {
  run = new Run(traces[index] ?? "");
  selected = -1;
  scroller.scrollTop = 0;
  search.value = "";
  find();
  const { head, events, failure } = run;
  document.title = `${head.run} – Kontiki`;
  byId("name", HTMLElement).textContent = head.run;
  const facts = `${counted(run.nodes.length, "node")}, seed ${head.seed}, ${counted(events.length, "event")}`;
  byId("facts", HTMLElement).textContent = facts;
  byId("replay", HTMLElement).textContent = head.replay;
  const last = events[events.length - 1];
  const isCut = last && last.event !== "end" && failure < 0;
  verdict.className = failure < 0 ? "passed" : "failed";
  verdict.textContent = failure < 0 ? "✓ passed" : `✕ failed at ${seconds(events[failure].at)} s`;
  if (isCut) verdict.textContent = "incomplete trace";
  verdict.disabled = failure < 0;
  problem.hidden = events.length > 0;
  if (!events.length) problem.textContent = "This run has no events.";
  arrange();
  if (failure >= 0) select(failure);
  else if (events.length) select(run.remarks[0] ?? run.elections[0] ?? 0);
  byId("remark", HTMLButtonElement).hidden = run.remarks.length === 0;
}

/** @type {Record<string, () => void>} */
const KEYS = {
  ArrowDown: () => step(1),
  ArrowUp: () => step(-1),
  ArrowRight: () => select(run.target[selected] ?? -1),
  ArrowLeft: () => select(run.origin[selected] ?? -1),
  Home: () => select(layout.shown[0] ?? -1),
  End: () => select(layout.shown[layout.shown.length - 1] ?? -1),
  "/": () => search.focus(),
  n: () => jump(found, 1),
  N: () => jump(found, -1),
  e: () => jump(run.elections, 1),
  E: () => jump(run.elections, -1),
  r: () => jump(run.remarks, 1),
  R: () => jump(run.remarks, -1),
  f: () => select(run.failure),
  "+": () => magnify(1.4),
  "=": () => magnify(1.4),
  "-": () => magnify(1 / 1.4),
  "0": () => magnify(1 / zoom),
  "?": () => legend.showModal(),
};

document.addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof HTMLInputElement && event.target.type === "search";
  const isChoosing = event.target instanceof HTMLSelectElement;
  if (event.ctrlKey || event.metaKey || event.altKey || legend.open || isChoosing) return;
  if (isTyping) {
    if (event.key === "Enter") jump(found, event.shiftKey ? -1 : 1);
    else if (event.key === "Escape") {
      event.preventDefault(); // it would empty the field, and what was found stays marked
      scroller.focus();
    }
    return;
  }
  const act = KEYS[event.key];
  if (!act) return;
  event.preventDefault();
  act();
});

canvas.addEventListener("click", (event) => {
  const box = canvas.getBoundingClientRect();
  const nearest = layout.nearest(event.clientY - box.top + scroller.scrollTop);
  const x = event.clientX - box.left;
  // Of messages that stand in one row it is that to the node below the pointer.
  const together = layout.together.get(nearest) ?? [...layout.together.values()].find((all) => all.includes(nearest));
  const distance = (/** @type {number} */ i) =>
    Math.abs(laneAt(run, scroller.clientWidth, run.events[i].to) - x);
  select(together?.reduce((a, b) => (distance(b) < distance(a) ? b : a)) ?? nearest);
});

/** @param {PointerEvent} event */
function scrollTo(event) {
  if (!event.buttons) return;
  const box = overview.getBoundingClientRect();
  const share = (event.clientY - box.top) / box.height;
  scroller.scrollTop = share * layout.height - scroller.clientHeight / 2;
}
overview.addEventListener("pointerdown", (event) => {
  overview.setPointerCapture(event.pointerId);
  scrollTo(event);
});
overview.addEventListener("pointermove", scrollTo);

scroller.addEventListener("scroll", redraw, { passive: true });
scroller.addEventListener(
  "wheel",
  (event) => {
    if (!event.ctrlKey) return;
    event.preventDefault();
    magnify(event.deltaY < 0 ? 1.15 : 1 / 1.15);
  },
  { passive: false },
);
new ResizeObserver(() => {
  if (width === scroller.clientWidth) return redraw();
  width = scroller.clientWidth;
  arrange();
}).observe(scroller);

search.addEventListener("input", find);
verdict.addEventListener("click", () => select(run.failure));
runs.addEventListener("change", () => show(runs.selectedIndex));
for (const [id, act] of Object.entries({
  in: KEYS["+"],
  out: KEYS["-"],
  help: KEYS["?"],
  back: KEYS.ArrowUp,
  on: KEYS.ArrowDown,
  election: KEYS.e,
  remark: KEYS.r,
})) {
  byId(id, HTMLButtonElement).addEventListener("click", act);
}

const switches = [...document.querySelectorAll("input[data-kind]")].filter(
  (box) => box instanceof HTMLInputElement,
);
function readSwitches() {
  const off = switches.filter((box) => !box.checked);
  hidden = new Set(off.map((box) => /** @type {Kind} */ (box.dataset.kind)));
}
for (const box of switches) {
  box.addEventListener("change", () => {
    readSwitches();
    arrange();
    find();
  });
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
function applyTheme() {
  const system = prefersDark.matches ? "dark" : "light";
  document.documentElement.dataset.theme = asked.get("theme") ?? system;
  readColours();
  redraw();
}
prefersDark.addEventListener("change", applyTheme);
byId("theme", HTMLButtonElement).addEventListener("click", () => {
  const isDark = document.documentElement.dataset.theme === "dark";
  asked.set("theme", isDark ? "light" : "dark");
  applyTheme();
  remember();
});

/** The runs of this page by name, with a sign at those that failed. */
function listRuns() {
  runs.replaceChildren();
  for (const trace of traces) {
    const text = trace.trim();
    const head = JSON.parse(text.slice(0, text.indexOf("\n") >>> 0) || "{}");
    const lastLine = text.slice(text.lastIndexOf("\n") + 1);
    const hasFailed = lastLine.includes('"event":"failure"');
    runs.add(new Option(`${hasFailed ? "✕ " : ""}${head.run}, seed ${head.seed}`));
    if (hasFailed && runs.selectedIndex <= 0) runs.selectedIndex = runs.length - 1;
  }
  runs.hidden = traces.length < 2;
}

/** Replaces the runs with those of a trace file. @param {File | undefined} chosen */
async function openTrace(chosen) {
  if (!chosen) return;
  try {
    const opened = splitRuns(await chosen.text());
    for (const trace of opened) new Run(trace); // throws for malformed events, before anything is replaced
    traces = opened;
  } catch (error) {
    const cause = error instanceof Error ? error.message : error;
    problem.textContent = `Cannot open ${chosen.name}: ${cause}. Choose a file that --trace has written.`;
    problem.hidden = false;
    return;
  }
  listRuns();
  show(runs.selectedIndex);
}
byId("open", HTMLButtonElement).addEventListener("click", () => file.click());
file.addEventListener("change", async () => {
  await openTrace(file.files?.[0]);
  file.value = ""; // the same file can be opened again
});

// Inside of another page there is less room, and somebody there explains what is looked at.
document.documentElement.classList.toggle("framed", window.parent !== window);
readSwitches();
applyTheme();
width = scroller.clientWidth;
if (traces.length === 0) {
  problem.hidden = false;
  problem.textContent = "This page contains no trace.";
} else {
  listRuns();
  const remark = Number(asked.get("remark") ?? 0);
  if (asked.has("run")) runs.selectedIndex = Number(asked.get("run"));
  show(Math.max(runs.selectedIndex, 0));
  select(run.remarks[remark - 1] ?? Number(asked.get("event") ?? -1));
}
