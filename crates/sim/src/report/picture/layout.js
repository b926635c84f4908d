// Where each event stands: time runs down, a row for each thing that happened, and a little more
// room where more time has passed.

import { messageWords } from "./words.js";

/** @import { Run } from "./model.js" */
/** @import { TraceEvent } from "./words.js" */

/** Kinds of events that can be left out. @typedef {"heartbeats" | "log" | "disk" | "clients"} Kind */

/** Heights in pixels, at a zoom of 1. */
const ROW = 18;
const ARRIVAL = 9;
const LOUD_ROW = 24;
const ABOVE = 6;
/** A line of a remark. */
export const LINE = 17;
/** Room for the names above the first event. */
const TOP = 56;
/** A pause takes so much for each ten times that it is longer. */
const PAUSE = 7;

const DISK = new Set(["write", "durable", "apply", "purge", "snapshot", "membership"]);
const CLIENTS = new Set(["ask", "answer", "watch", "notify"]);
const CLIENT_MESSAGES = new Set(["Propose", "ProposeReply", "ReadIndex", "ReadIndexReply"]);
const LINKS = new Set(["cut", "heal"]);
const QUIET = new Set(["send", "receive", "lose", "commit", "open", ...DISK, ...CLIENTS]);

/**
 * Elections and faults, which are seen at any zoom.
 * @param {TraceEvent} event
 */
export function isLoud(event) {
  return !QUIET.has(event.event) && (event.event !== "role" || event.role === "leader");
}

/**
 * Which switch an event belongs to, if any.
 * @param {Run} run
 * @param {number} i
 * @returns {Kind | null}
 */
export function kindOf(run, i) {
  const event = run.events[i];
  if (run.isRoutine[i]) return "heartbeats";
  if (DISK.has(event.event)) return "disk";
  if (CLIENTS.has(event.event)) return "clients";
  if (event.event === "commit") return "log";
  if (!event.message) return null;
  const { type } = run.events[run.origin[i] < 0 ? i : run.origin[i]];
  if (CLIENT_MESSAGES.has(type)) return "clients";
  return type?.startsWith("Append") ? "log" : null;
}

export class Layout {
  /**
   * @param {Run} run
   * @param {Set<Kind>} hidden
   * @param {number} zoom
   * @param {(text: string) => number} lines how many a remark takes
   */
  constructor(run, hidden, zoom, lines) {
    const count = run.events.length;
    this.zoom = zoom;
    /** By event, also of one that is left out: its place from the top. */
    this.y = new Float64Array(count);
    this.isShown = new Uint8Array(count);
    /** The events that are shown, in order. */
    this.shown = new Int32Array(count);
    /** Messages that say the same to several at once stand in one row, that of the first. @type {Map<number, number[]>} */
    this.together = new Map();
    let length = 0;
    let y = TOP;
    let before = -1;
    let below = 0; // what a remark needs, whatever the zoom is
    const splits = new Set(run.splits.map((split) => split.event));
    for (let i = 0; i < count; i++) {
      const event = run.events[i];
      const kind = kindOf(run, i);
      const isPart = LINKS.has(event.event) && !splits.has(i);
      if ((kind && hidden.has(kind)) || isPart) {
        this.y[i] = y;
        continue;
      }
      if (!this.joins(run, i, before)) {
        const passed = event.at - (before < 0 ? 0 : run.events[before].at);
        // What a message says stands above its line, and needs room below other words.
        const isBelowWords = event.event === "send" && run.events[before]?.event !== "receive";
        const height = heightOf(event) + (isBelowWords ? ABOVE : 0);
        y += below + zoom * (height + PAUSE * Math.log10(1 + passed / 1e5));
        below = event.event === "remark" ? lines(event.text) * LINE : 0;
        before = i;
      }
      this.y[i] = y;
      this.isShown[i] = 1;
      this.shown[length++] = i;
    }
    this.shown = this.shown.subarray(0, length);
    this.height = y + below + 5 * LOUD_ROW;
  }

  /**
   * Whether a message stands in the row of the one before it.
   * @param {Run} run
   * @param {number} i
   * @param {number} before
   */
  joins(run, i, before) {
    const event = run.events[i];
    const first = run.events[before];
    const isSame =
      event.event === "send" &&
      first?.event === "send" &&
      first.at === event.at &&
      first.from === event.from &&
      messageWords(first) === messageWords(event);
    if (!isSame) return false;
    const together = this.together.get(before);
    if (together) together.push(i);
    else this.together.set(before, [before, i]);
    return true;
  }

  /**
   * The place in `shown` of the first event at `y` or below.
   * @param {number} y
   */
  from(y) {
    let low = 0;
    let high = this.shown.length;
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.y[this.shown[middle]] < y) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  /**
   * The shown event that is nearest to `y`.
   * @param {number} y
   */
  nearest(y) {
    const below = Math.min(this.from(y), this.shown.length - 1);
    const above = Math.max(below - 1, 0);
    const distance = (/** @type {number} */ at) => Math.abs(this.y[this.shown[at]] - y);
    return this.shown[distance(above) < distance(below) ? above : below] ?? -1;
  }
}

/** @param {TraceEvent} event */
function heightOf(event) {
  if (event.event === "receive") return ARRIVAL;
  return isLoud(event) ? LOUD_ROW : ROW;
}
