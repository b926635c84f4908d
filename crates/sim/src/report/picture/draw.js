// Paints what is in view: bands of terms, a line for each node, messages between them.

import { LINE, isLoud } from "./layout.js";
import { lastUpTo } from "./model.js";
import { nodeName, seconds, words } from "./words.js";

/** @import { Layout } from "./layout.js" */
/** @import { Run, Span } from "./model.js" */
/** @import { TraceEvent } from "./words.js" */

/**
 * @typedef {object} View
 * @property {Run} run
 * @property {Layout} layout
 * @property {number} selected an event, or -1
 * @property {Set<number>} found events that were searched for
 * @property {number} top
 * @property {number} width
 * @property {number} height
 */

const TIMES = 92;
/** A failure that takes more lines stands whole in the panel only. */
const LINES_MAX = 5;
/** Below this zoom only elections and faults have words. */
const READABLE = 0.75;
export const HEADER = 46;
const FONT = "12px system-ui, sans-serif";
const BOLD = "600 12px system-ui, sans-serif";
const DIGITS = "11px ui-monospace, 'DejaVu Sans Mono', Menlo, Consolas, monospace";
/** Hues of terms, one after the other; their numbers stand beside them. */
export const HUES = 6;

/** The colours of the page, which depend on its theme. @type {Record<string, string>} */
let colours = {};

export function readColours() {
  const style = getComputedStyle(document.documentElement);
  const names = ["paper", "ink", "quiet", "faint", "rule", "bad", "vote", "mark", "select"];
  for (let hue = 0; hue < HUES; hue++) names.push(`term-${hue}`, `band-${hue}`);
  colours = Object.fromEntries(names.map((name) => [name, style.getPropertyValue(`--${name}`)]));
}

/**
 * Where the line of a node is.
 * @param {Run} run
 * @param {number} width
 * @param {number} node
 */
export function laneAt(run, width, node) {
  const lane = (width - TIMES) / Math.max(run.nodes.length, 1);
  return TIMES + lane * (run.nodes.indexOf(node) + 0.5);
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 */
export function draw(ctx, view) {
  const { run, layout, top, width, height } = view;
  ctx.fillStyle = colours.paper;
  ctx.fillRect(0, 0, width, height);
  if (!layout.shown.length) return;
  const first = Math.max(layout.from(top + HEADER - 40) - 1, 0);
  const last = Math.min(layout.from(top + height + 40), layout.shown.length - 1);
  const events = [layout.shown[first], layout.shown[last]];
  ctx.save();
  ctx.translate(0, -top);
  drawBands(ctx, view, events[0]);
  drawSelection(ctx, view);
  drawMessages(ctx, view, events);
  drawLanes(ctx, view, events[0]);
  drawRows(ctx, view, first, last);
  ctx.restore();
  drawHeader(ctx, view, layout.shown[layout.from(top + HEADER)] ?? run.events.length - 1);
}

/**
 * What a node is from one event to the next, as far as it is in view.
 * @param {View} view
 * @param {number} node
 * @param {number} from
 * @param {(span: Span, top: number, bottom: number) => void} paint
 */
function eachSpan(view, node, from, paint) {
  const { layout, run, top, height } = view;
  const spans = run.spans.get(node) ?? [];
  for (let i = Math.max(lastUpTo(spans, from), 0); i < spans.length; i++) {
    const begins = i === 0 ? 0 : layout.y[spans[i].event];
    const ends = i + 1 < spans.length ? layout.y[spans[i + 1].event] : layout.height;
    if (begins > top + height) break;
    paint(spans[i], Math.max(begins, top), Math.min(ends, top + height));
  }
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 * @param {number} from
 */
function drawBands(ctx, view, from) {
  const { run, width } = view;
  const lane = (width - TIMES) / run.nodes.length;
  for (const node of run.nodes) {
    const left = laneAt(run, width, node) - lane / 2;
    eachSpan(view, node, from, ({ life, term, away }, begins, ends) => {
      const isThere = life === "up" || life === "paused";
      ctx.fillStyle = isThere && term ? colours[`band-${term % HUES}`] : colours.paper;
      ctx.fillRect(left + 1, begins, lane - 2, ends - begins);
      if (!away || !isThere) return;
      // Who hears no majority has a fence on both sides.
      ctx.strokeStyle = colours.bad;
      ctx.lineWidth = 2;
      ctx.setLineDash([2, 5]);
      for (const side of [left + 4, left + lane - 4]) line(ctx, side, begins, side, ends);
      ctx.setLineDash([]);
    });
  }
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 * @param {number} from
 */
function drawLanes(ctx, view, from) {
  for (const node of view.run.nodes) {
    const x = laneAt(view.run, view.width, node);
    eachSpan(view, node, from, ({ life, role, term }, begins, ends) => {
      const isStanding = role === "candidate" || role === "pre-candidate";
      const isLeader = role === "leader";
      ctx.strokeStyle = isLeader || isStanding ? colours[`term-${term % HUES}`] : colours.quiet;
      ctx.lineWidth = isLeader ? 7 : isStanding ? 3 : 1.5;
      if (life === "paused") ctx.setLineDash([2, 4]);
      else if (isStanding) ctx.setLineDash([7, 4]);
      if (life === "new" || life === "down" || life === "gone") {
        ctx.strokeStyle = colours.faint;
        ctx.lineWidth = 1;
        ctx.setLineDash([1, 5]);
      }
      line(ctx, x, begins, x, ends);
      ctx.setLineDash([]);
    });
  }
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {number} x1
 * @param {number} y1
 * @param {number} x2
 * @param {number} y2
 */
function line(ctx, x1, y1, x2, y2) {
  ctx.beginPath();
  ctx.moveTo(x1, y1);
  ctx.lineTo(x2, y2);
  ctx.stroke();
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 */
function drawSelection(ctx, { layout, selected, width }) {
  if (selected < 0) return;
  ctx.fillStyle = colours.select;
  ctx.fillRect(0, layout.y[selected] - 9, width, 18);
}

/**
 * All messages of which a part is in view.
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 * @param {number[]} events
 */
function drawMessages(ctx, view, [first, last]) {
  const { run } = view;
  for (const sent of run.passing(first)) {
    if (run.target[sent] > last) drawMessage(ctx, view, sent, run.target[sent]);
  }
  for (let i = first; i <= last; i++) {
    if (run.origin[i] >= 0) drawMessage(ctx, view, run.origin[i], i);
    else if (run.events[i].event === "send" && (run.target[i] < 0 || run.target[i] > last)) {
      drawMessage(ctx, view, i, run.target[i]);
    }
  }
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 * @param {number} sent
 * @param {number} ended the event with which it ends, or -1
 */
function drawMessage(ctx, view, sent, ended) {
  const { run, layout, selected, width } = view;
  if (!layout.isShown[sent]) return;
  const event = run.events[sent];
  const x1 = laneAt(run, width, event.from);
  let x2 = laneAt(run, width, event.to);
  const y1 = layout.y[sent];
  let y2 = ended < 0 ? y1 + 14 * layout.zoom : layout.y[ended];
  const isLost = event.fate === "lost" || run.events[ended]?.event === "lose";
  if (ended < 0) x2 = x1 + (x2 - x1) * 0.6;
  else if (isLost) x2 -= Math.sign(x2 - x1) * 14;
  const isSelected = selected === sent || selected === ended;
  const isVote = event.type.startsWith("RequestVote") || event.type === "TimeoutNow";
  ctx.strokeStyle = isLost ? colours.bad : isVote ? colours.vote : colours.quiet;
  if (isSelected) ctx.strokeStyle = colours.mark;
  ctx.lineWidth = isSelected ? 2.5 : 1;
  if (event.type.endsWith("Reply")) ctx.setLineDash([5, 3]);
  line(ctx, x1, y1, x2, y2);
  ctx.setLineDash([]);
  if (isLost) {
    ctx.lineWidth = 2;
    line(ctx, x2 - 4, y2 - 4, x2 + 4, y2 + 4);
    line(ctx, x2 - 4, y2 + 4, x2 + 4, y2 - 4);
  } else if (ended >= 0) {
    const angle = Math.atan2(y2 - y1, x2 - x1);
    x2 -= Math.sign(x2 - x1) * 4; // in front of the line of a leader, not under it
    y2 -= Math.sign(y2 - y1) * Math.abs(Math.tan(angle)) * 4;
    ctx.fillStyle = ctx.strokeStyle;
    ctx.beginPath();
    ctx.moveTo(x2, y2);
    ctx.lineTo(x2 - 8 * Math.cos(angle - 0.4), y2 - 8 * Math.sin(angle - 0.4));
    ctx.lineTo(x2 - 8 * Math.cos(angle + 0.4), y2 - 8 * Math.sin(angle + 0.4));
    ctx.fill();
  }
}

/**
 * The words beside the lines, and the times at the edge.
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 * @param {number} first
 * @param {number} last
 */
function drawRows(ctx, view, first, last) {
  const { run, layout } = view;
  let lastTime = -100;
  let lastAt = -1;
  let lastWords = -100;
  let lastRow = -1;
  ctx.textBaseline = "middle";
  for (let at = first; at <= last; at++) {
    const i = layout.shown[at];
    const event = run.events[i];
    const y = layout.y[i];
    if (view.found.has(i)) {
      ctx.fillStyle = colours.mark;
      ctx.fillRect(0, y - 7, 4, 14);
    }
    if (y === lastRow) continue;
    lastRow = y;
    if (event.at !== lastAt && y - lastTime >= 14) {
      lastAt = event.at;
      ctx.font = DIGITS;
      ctx.textAlign = "right";
      ctx.fillStyle = colours.quiet;
      ctx.fillText(seconds(event.at), TIMES - 14, y);
      lastTime = y;
    }
    if (event.event === "receive") continue;
    const isImportant = isLoud(event);
    if (!isImportant && layout.zoom < READABLE) continue;
    if (y - lastWords < 12) continue;
    lastWords = y;
    drawWords(ctx, view, i, isImportant);
  }
}

/**
 * All text that the timeline draws for an event, including the state in its node's header.
 * @param {Pick<View, "run" | "layout">} view
 * @param {number} i
 */
export function drawnWords(view, i) {
  const event = view.run.events[i];
  const sign = event.event === "failure" ? "✕" : (signOf(event) ?? "");
  const spans = view.run.spans.get(event.node) ?? [];
  const span = spans[lastUpTo(spans, i)];
  const state = span?.event === i ? stateTexts(span)[0] : "";
  return [seconds(event.at), `${sign} ${rowWords(view, i)}${lossWords(view, i)}`, state];
}

/**
 * @param {Pick<View, "run">} view
 * @param {number} i
 */
function rowWords({ run }, i) {
  const split = run.splits[lastUpTo(run.splits, i)];
  return split?.event === i ? split.text : words(run.events[i]);
}

/**
 * To whom a message is lost, of those to whom it is sent.
 * @param {Pick<View, "run" | "layout">} view
 * @param {number} i
 */
function lossWords({ run, layout }, i) {
  const lost = (layout.together.get(i) ?? [i]).filter((sent) => run.events[sent].fate === "lost");
  return lost.length ? `  dropped: ${lost.map((sent) => nodeName(run.events[sent].to)).join(" ")}` : "";
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 * @param {number} i
 * @param {boolean} isImportant
 */
function drawWords(ctx, view, i, isImportant) {
  const { run, layout, width } = view;
  const event = run.events[i];
  const y = layout.y[i];
  const text = rowWords(view, i);
  const node = event.node ?? (event.event === "lose" ? event.to : event.from);
  ctx.font = isImportant ? BOLD : FONT;
  const loss = lossWords(view, i);
  const length = ctx.measureText(text + loss).width;
  if (!event.node && !event.message) {
    if (event.event === "remark") return drawRemark(ctx, text, y, width);
    // It happens to all of them, or between them.
    const isFailure = event.event === "failure";
    const isBad = isFailure || event.event === "cut";
    const lines = wrapped(ctx, isFailure ? `✕ ${text}` : text, width - TIMES - 16);
    const widest = Math.max(...lines.map((part) => ctx.measureText(part).width));
    ctx.strokeStyle = isBad ? colours.bad : colours.quiet;
    ctx.lineWidth = isFailure ? 3 : 1;
    line(ctx, TIMES, y, width, y);
    ctx.fillStyle = isFailure ? colours.bad : colours.paper;
    ctx.fillRect(TIMES, y - 10, widest + 16, lines.length * LINE + 3);
    ctx.fillStyle = isFailure ? colours.paper : isBad ? colours.bad : colours.ink;
    ctx.textAlign = "left";
    lines.forEach((part, at) => ctx.fillText(part, TIMES + 8, y + at * LINE));
    return;
  }
  const x = laneAt(run, width, node);
  drawSign(ctx, event, x, y);
  const goesLeft = event.message && event.to && laneAt(run, width, event.to) < x;
  const fitsRight = x + 12 + length < width - 4;
  const isLeft = x - 12 - length > TIMES && (goesLeft || !fitsRight);
  const from = isLeft ? x - 12 - length : Math.min(x + 12, Math.max(width - 4 - length, TIMES));
  // What a message says stands above its line.
  const middle = event.event === "send" ? y - 7 : y;
  ctx.fillStyle = FAULTS.has(event.event) ? colours.bad : colours.ink;
  ctx.strokeStyle = colours.paper;
  ctx.lineWidth = 4;
  ctx.lineJoin = "round";
  ctx.textAlign = "left";
  ctx.strokeText(text + loss, from, middle);
  ctx.fillText(text, from, middle);
  if (!loss) return;
  ctx.fillStyle = colours.bad;
  ctx.fillText(loss, from + ctx.measureText(text).width, middle);
}

/**
 * What is said about the run stands over all lines, on a ground of its own.
 * @param {CanvasRenderingContext2D} ctx
 * @param {string} text
 * @param {number} y
 * @param {number} width
 */
function drawRemark(ctx, text, y, width) {
  const lines = remarkLines(ctx, text, width);
  ctx.fillStyle = colours.select;
  ctx.fillRect(TIMES, y - 10, width - TIMES - 8, lines.length * LINE + 5);
  ctx.fillStyle = colours.mark;
  ctx.fillRect(TIMES, y - 10, 3, lines.length * LINE + 5);
  ctx.fillStyle = colours.ink;
  ctx.textAlign = "left";
  lines.forEach((part, at) => ctx.fillText(part, TIMES + 12, y + 1 + at * LINE));
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {string} text
 * @param {number} width of the canvas
 */
export function remarkLines(ctx, text, width) {
  ctx.font = FONT;
  return broken(ctx, text, Math.max(width - TIMES - 28, 80));
}

/**
 * A text in lines that are no wider than this, and no more than fit above what comes next.
 * @param {CanvasRenderingContext2D} ctx
 * @param {string} text
 * @param {number} width
 */
function wrapped(ctx, text, width) {
  const lines = broken(ctx, text, width);
  return lines.length > LINES_MAX ? [...lines.slice(0, LINES_MAX - 1), "…"] : lines;
}

/**
 * A text in lines that are no wider than this.
 * @param {CanvasRenderingContext2D} ctx
 * @param {string} text
 * @param {number} width
 */
function broken(ctx, text, width) {
  const lines = [""];
  for (const word of text.split(" ")) {
    const last = lines[lines.length - 1];
    const longer = last ? `${last} ${word}` : word;
    if (last && ctx.measureText(longer).width > width) lines.push(word);
    else lines[lines.length - 1] = longer;
  }
  return lines;
}

const FAULTS = new Set([
  "power_loss", "kill", "pause", "bit_flip", "set_back", "disk_full", "disk_unusable",
  "write_failed", "lose",
]); // prettier-ignore

/** What stands on the line of a node where something happens to it. @type {Record<string, string>} */
const SIGNS = {
  power_loss: "✕",
  kill: "✕",
  disk_unusable: "✕",
  write_failed: "✕",
  start: "▲",
  resume: "▲",
  pause: "‖",
  disk_full: "■",
  bit_flip: "◆",
  set_back: "◆",
  durable: "▪",
  write: "▫",
  snapshot: "▣",
  commit: "✓",
};

/** @param {TraceEvent} event */
function signOf(event) {
  return event.event === "role" && event.role === "leader" ? "★" : SIGNS[event.event];
}

/**
 * @param {CanvasRenderingContext2D} ctx
 * @param {TraceEvent} event
 * @param {number} x
 * @param {number} y
 */
function drawSign(ctx, event, x, y) {
  const sign = signOf(event);
  if (!sign) {
    ctx.fillStyle = colours.quiet;
    ctx.beginPath();
    ctx.arc(x, y, 2.5, 0, 7);
    ctx.fill();
    return;
  }
  ctx.fillStyle = colours.paper;
  ctx.fillRect(x - 7, y - 7, 14, 14);
  ctx.fillStyle = FAULTS.has(event.event) ? colours.bad : colours.ink;
  ctx.textAlign = "center";
  ctx.fillText(sign, x, y + 0.5);
}

/** A word for what a node is. @param {{ life: string, role: string }} state */
export function stateWord({ life, role }) {
  if (life === "new") return "not started";
  if (life === "gone") return "disk lost";
  return life === "up" ? role : life;
}

/**
 * The texts for a node's header, the longest first.
 * @param {{ life: string, role: string, term: number }} span
 */
function stateTexts(span) {
  if (span.life !== "up") return [stateWord(span)];
  const texts = [`${span.role}, term ${span.term}`, `term ${span.term}`, `${span.term}`];
  return texts.map((text) => (span.role === "leader" ? `★ ${text}` : text));
}

/**
 * The names, and what each node is at the upper edge.
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 * @param {number} event
 */
function drawHeader(ctx, { run, width }, event) {
  ctx.fillStyle = colours.paper;
  ctx.fillRect(0, 0, width, HEADER);
  ctx.textBaseline = "alphabetic";
  ctx.textAlign = "right";
  ctx.fillStyle = colours.quiet;
  ctx.font = FONT;
  ctx.fillText("seconds", TIMES - 14, 19);
  ctx.textAlign = "center";
  for (const node of run.nodes) {
    const x = laneAt(run, width, node);
    const spans = run.spans.get(node) ?? [];
    const span = spans[Math.max(lastUpTo(spans, event), 0)];
    ctx.fillStyle = colours.ink;
    ctx.font = "600 14px system-ui, sans-serif";
    ctx.fillText(nodeName(node), x, 19);
    const isLeader = span.life === "up" && span.role === "leader";
    ctx.font = isLeader ? BOLD : FONT;
    ctx.fillStyle = isLeader ? colours[`term-${span.term % HUES}`] : colours.quiet;
    const marked = stateTexts(span);
    // Where many stand side by side there is room for the term at most.
    const room = (width - TIMES) / run.nodes.length - 4;
    const fitting = marked.find((text) => ctx.measureText(text).width < room);
    ctx.fillText(fitting ?? marked[marked.length - 1], x, 36);
  }
  ctx.strokeStyle = colours.rule;
  ctx.lineWidth = 1;
  line(ctx, 0, HEADER - 0.5, width, HEADER - 0.5);
}

/**
 * The whole run in a strip: who leads, what went wrong, and what is in view.
 * @param {CanvasRenderingContext2D} ctx
 * @param {View} view
 */
export function drawOverview(ctx, { run, layout, found, selected, top, height, width }) {
  ctx.fillStyle = colours.paper;
  ctx.fillRect(0, 0, width, height);
  const scale = height / Math.max(layout.height, 1);
  const lane = width / Math.max(run.nodes.length, 1);
  run.nodes.forEach((node, column) => {
    const spans = run.spans.get(node) ?? [];
    spans.forEach((span, i) => {
      const begins = i === 0 ? 0 : layout.y[span.event] * scale;
      const ends = spans[i + 1] ? layout.y[spans[i + 1].event] * scale : height;
      const isUp = span.life === "up" || span.life === "paused";
      const isLeader = isUp && span.role === "leader";
      const hue = span.term % HUES;
      ctx.fillStyle = isLeader ? colours[`term-${hue}`] : colours[`band-${hue}`];
      if (!isUp) ctx.fillStyle = colours.faint;
      ctx.fillRect(column * lane + 1, begins, lane - 2, Math.max(ends - begins, isLeader ? 1 : 0));
    });
  });
  ctx.fillStyle = colours.mark;
  for (const event of found) ctx.fillRect(0, layout.y[event] * scale - 1, width, 2);
  if (selected >= 0) {
    ctx.fillStyle = colours.ink;
    ctx.fillRect(0, layout.y[selected] * scale - 1, width, 2);
  }
  if (run.failure >= 0) {
    ctx.fillStyle = colours.bad;
    ctx.fillRect(0, Math.min(layout.y[run.failure] * scale, height - 4) - 1, width, 4);
  }
  ctx.strokeStyle = colours.ink;
  ctx.lineWidth = 1.5;
  ctx.strokeRect(1, top * scale + 1, width - 2, Math.max(height * scale, 4) - 2);
}
