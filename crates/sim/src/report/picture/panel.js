// What every node was after one event: its role, its vote, its indexes and the end of its log.

import { HUES, stateWord } from "./draw.js";
import { nodeName, seconds, sentence } from "./words.js";

/** @import { NodeState, Run } from "./model.js" */

/** So many entries of the logs are shown, in one scale for all. */
const CELLS = 14;
/** What stands beside the name of a node. */
const FACTS = ["", "", "term", "vote", "commit", "applied"];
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
    element("div", "head names", FACTS.map((name) => element("span", "", name))),
    ruler(first, last),
    ...[...nodes].map(([id, node]) => nodeRow(run, id, node, first, last)),
    element("p", "links", split ? `Links: ${split.text}` : "Links: all are whole"),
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
 * @param {number} first
 * @param {number} last
 */
function ruler(first, last) {
  const cells = [];
  for (let index = first; index <= last; index++) {
    const isNamed = index === first || index === last || index % 5 === 0;
    const isNear = index !== last && last - index < 2 && last > 99;
    cells.push(element("span", "", isNamed && !isNear ? String(index) : ""));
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
function nodeRow(run, id, node, first, last) {
  const isLeader = node.life === "up" && node.role === "leader";
  const state = element("b", isLeader ? `role term-${node.term % HUES}` : "role", "");
  state.textContent = `${isLeader ? "★ " : ""}${stateWord(node)}`;
  const vote = node.vote ? nodeName(node.vote) : "–";
  const facts = [node.term, vote, node.commit, node.applied].map((value, i) => {
    const fact = element("span", "", String(value));
    fact.setAttribute("aria-label", `${FACTS[i + 2]} ${value}`);
    return fact;
  });
  const head = element("div", "head", [element("b", "node", nodeName(id)), state, ...facts]);
  if (node.disk) head.append(element("span", "disk bad", `disk: ${node.disk}`));
  const cells = [];
  for (let index = first; index <= last; index++) cells.push(cell(run, node, index));
  const end = node.start + node.terms.length;
  const ends = end ? `ends with ${end}@${node.terms.at(-1) ?? "…"}` : "empty";
  const log = element("div", "log", end < first ? [element("span", "short", ends)] : cells);
  log.setAttribute("role", "img");
  log.setAttribute("aria-label", `log from ${node.start + 1} to ${end}, on disk to ${node.durable}`);
  return element("div", `state ${node.life}`, [head, log]);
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
    gone.title = `${index} is in a snapshot`;
    return gone;
  }
  if (term === undefined) return element("span", "cell none", "");
  const isCommitted = index <= node.commit;
  const isDurable = index <= node.durable;
  const kinds = `${isCommitted ? " committed" : ""}${isDurable ? "" : " volatile"}`;
  const made = element("span", `cell term-${term % HUES}${kinds}`, String(term));
  const notes = `${isCommitted ? ", committed" : ""}${isDurable ? "" : ", not on its disk yet"}`;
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
          element("td", "holds", run.contents.get(entry) ?? "written before this trace"),
          element("td", "who", names.length === nodes.size ? "all" : names.join(" ")),
        ]),
      );
    }
  }
  if (!rows.length) return element("p", "links", "No log has an entry yet.");
  const heads = ["entry", "holds", "in the logs of"].map((name) => element("th", "", name));
  return element("table", "contents", [
    element("thead", "", [element("tr", "", heads)]),
    element("tbody", "", rows),
  ]);
}
