// What every node was after one event: its role, its vote, its indexes and the end of its log.

import { HUES, stateWord } from "./draw.js";
import { nodeName, seconds, sentence } from "./words.js";

/** @import { NodeState, Run } from "./model.js" */

/** So many entries of the logs are shown, in one scale for all. */
const CELLS = 14;
/** Columns of the status table. */
const COLUMNS = ["node", "role", "term", "vote", "commit", "applied"];
/** So many of them in words. */
const CONTENTS = 8;

/**
 * An element with text in it. Nothing here is ever read as HTML.
 * @param {string} tag
 * @param {string} className
 * @param {string | Node[]} content
 */
function element(tag, className, content) {
  const made = document.createElement(tag);
  made.className = className;
  if (typeof content === "string") made.textContent = content;
  else made.append(...content);
  return made;
}

/**
 * @param {HTMLElement} panel
 * @param {Run} run
 * @param {number} event
 */
export function showMoment(panel, run, event) {
  const nodes = run.at(event);
  const ends = [...nodes.values()].map((node) => node.start + node.terms.length);
  const last = Math.max(CELLS, ...ends);
  const first = last - CELLS + 1;
  const split = run.splitAt(event);
  panel.replaceChildren(
    statusTable(nodes),
    element("div", "logs", [
      element("h2", "", "Logs (each cell shows the term of an entry)"),
      labeledRow("index", "ruler", ruler(first, last)),
      ...[...nodes].map(([id, node]) =>
        labeledRow(nodeName(id), node.life, logCells(run, id, node, first, last)),
      ),
    ]),
    element("p", "links", split?.text ?? "all links up"),
    contents(run, nodes, last),
  );
}

/**
 * What happened, where, and when.
 * @param {Run} run
 * @param {number} event
 */
export function momentWords(run, event) {
  const origin = run.origin[event];
  const sent = origin < 0 ? undefined : run.events[origin];
  return { time: `${seconds(run.events[event].at)} s`, text: sentence(run.events[event], sent) };
}

/**
 * The role, term, vote and indexes of each node. The logs are rendered separately, so that their
 * index ruler cannot be mistaken for a row of this table.
 * @param {Map<number, NodeState>} nodes
 */
function statusTable(nodes) {
  const headings = COLUMNS.map((name) => element("th", "", name));
  return element("table", "status", [
    element("thead", "", [element("tr", "", headings)]),
    element("tbody", "", [...nodes].map(([id, node]) => statusRow(id, node))),
  ]);
}

/**
 * @param {number} id
 * @param {NodeState} node
 */
function statusRow(id, node) {
  const isLeader = node.life === "up" && node.role === "leader";
  const roleClass = isLeader ? `role term-${node.term % HUES}` : "role";
  const role = element("td", roleClass, `${isLeader ? "★ " : ""}${stateWord(node)}`);
  if (node.disk) role.append(element("div", "disk bad", `disk: ${node.disk}`));
  const vote = node.vote ? nodeName(node.vote) : "–";
  const values = [node.term, vote, node.commit, node.applied];
  return element("tr", node.life, [
    element("td", "node", nodeName(id)),
    role,
    ...values.map((value) => element("td", "", String(value))),
  ]);
}

/**
 * A row of the log grid.
 * @param {string} label
 * @param {string} className
 * @param {HTMLElement} cells
 */
function labeledRow(label, className, cells) {
  return element("div", `log-row ${className}`, [element("span", "label", label), cells]);
}

/**
 * The log indexes of the columns. Long numbers do not fit in one cell, so most are omitted.
 * @param {number} first
 * @param {number} last
 */
function ruler(first, last) {
  const step = last < 100 ? 1 : 5;
  const cells = [];
  for (let index = first; index <= last; index++) {
    cells.push(element("span", "", index % step === 0 ? String(index) : ""));
  }
  return element("div", "log scale", cells);
}

/**
 * @param {Run} run
 * @param {number} id
 * @param {NodeState} node
 * @param {number} first
 * @param {number} last
 */
function logCells(run, id, node, first, last) {
  const cells = [];
  for (let index = first; index <= last; index++) cells.push(cell(run, node, index));
  const end = node.start + node.terms.length;
  const summary = end ? `ends at ${end}@${node.terms.at(-1) ?? "…"}` : "empty";
  const log = element("div", "log", end < first ? [element("span", "short", summary)] : cells);
  const range = `entries ${node.start + 1} to ${end}, durable up to ${node.durable}`;
  log.setAttribute("role", "img");
  log.setAttribute("aria-label", `Log of ${nodeName(id)}: ${node.terms.length ? range : summary}`);
  return log;
}

/**
 * @param {Run} run
 * @param {NodeState} node
 * @param {number} index
 */
function cell(run, node, index) {
  const term = node.terms[index - node.start - 1];
  if (index <= node.start && index > 0) {
    const gone = element("span", "cell gone", "·");
    gone.title = `entry ${index} is compacted`;
    return gone;
  }
  if (term === undefined) return element("span", "cell none", "");
  const isCommitted = index <= node.commit;
  const isDurable = index <= node.durable;
  const kinds = `${isCommitted ? " committed" : ""}${isDurable ? "" : " volatile"}`;
  const label = term < 100 ? String(term) : `..${term % 10}`; // a cell fits two digits
  const made = element("span", `cell term-${term % HUES}${kinds}`, label);
  const notes = `${isCommitted ? ", committed" : ""}${isDurable ? "" : ", not yet durable"}`;
  made.title = `${index}@${term}: ${run.contents.get(`${index}@${term}`) ?? "?"}${notes}`;
  return made;
}

/**
 * What stands in the newest entries, also where logs differ.
 * @param {Run} run
 * @param {Map<number, NodeState>} nodes
 * @param {number} last
 */
function contents(run, nodes, last) {
  const rows = [];
  for (let index = last; index > 0 && rows.length < CONTENTS; index--) {
    /** @type {Map<number, string[]>} */
    const holders = new Map();
    for (const [id, node] of nodes) {
      const term = node.terms[index - node.start - 1];
      if (term !== undefined) holders.set(term, [...(holders.get(term) ?? []), nodeName(id)]);
    }
    for (const [term, names] of holders) {
      const entry = `${index}@${term}`;
      rows.push(
        element("tr", "", [
          element("td", "entry", entry),
          element("td", "holds", run.contents.get(entry) ?? "not in this trace"),
          element("td", "who", names.length === nodes.size ? "all" : names.join(" ")),
        ]),
      );
    }
  }
  if (!rows.length) return element("p", "links", "All logs are empty.");
  const heads = ["entry", "content", "nodes"].map((name) => element("th", "", name));
  return element("table", "contents", [
    element("thead", "", [element("tr", "", heads)]),
    element("tbody", "", rows),
  ]);
}
