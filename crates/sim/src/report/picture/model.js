// A run, as its trace tells it: every event, which message arrives where, and what each node was
// at any moment.

/** @import { TraceEvent } from "./words.js" */

/**
 * What a node is after an event. Its log is given by the terms of its entries.
 * @typedef {object} NodeState
 * @property {"new" | "up" | "paused" | "down" | "gone"} life
 * @property {string} role
 * @property {boolean} isRoleInferred from a write, before the trace has reported it
 * @property {number} term
 * @property {number | null} vote
 * @property {number | null} leader
 * @property {number} start index of the entry before the first
 * @property {number[]} terms of the entries after `start`
 * @property {number} durable index of the last entry that is on its disk
 * @property {number} commit
 * @property {number} applied
 * @property {string} disk what is wrong with it, or nothing
 */

/** What a node is from an event on. `away`: it hears no majority. */
/** @typedef {{ event: number, life: string, role: string, term: number, away: boolean }} Span */
/** @typedef {{ event: number, text: string }} Split */
/** @typedef {{ run: string, version: number, seed: number, nodes: number, replay: string }} Head */

/** Whole states are kept after each so many events; others are found from the one before. */
const KEYFRAME = 2000;

/** Messages that are on their way are kept after each so many events. */
const BLOCK = 256;

/** @param {string} id as `5@3` */
export const indexOf = (id) => Number.parseInt(id, 10);
/** @param {string} id as `5@3` */
const termOf = (id) => Number(id.slice(id.indexOf("@") + 1));

/** @returns {NodeState} */
const newNode = () => ({
  life: "new",
  role: "",
  isRoleInferred: false,
  term: 0,
  vote: null,
  leader: null,
  start: 0,
  terms: [],
  durable: 0,
  commit: 0,
  applied: 0,
  disk: "",
});

/** @param {NodeState} node */
const copied = (node) => ({ ...node, terms: node.terms.slice() });

/**
 * @param {NodeState} node
 * @param {TraceEvent} event
 */
function openLog(node, event) {
  const runs = /** @type {string[]} */ (event.runs);
  node.life = "up";
  node.role = "follower";
  node.isRoleInferred = false;
  node.term = event.term;
  node.vote = event.vote;
  node.leader = null;
  node.start = indexOf(event.start);
  node.terms = [];
  const last = indexOf(event.last);
  for (let i = 0; i < runs.length; i++) {
    const next = i + 1 < runs.length ? indexOf(runs[i + 1]) : last + 1;
    const first = Math.max(indexOf(runs[i]), node.start + 1);
    for (let index = first; index < next; index++) node.terms.push(termOf(runs[i]));
  }
  node.durable = last;
  node.commit = event.commit;
  node.applied = event.applied;
  node.disk = event.damaged ? `entries ${event.damaged.join(" to ")} corrupt` : "";
}

/**
 * @param {NodeState} node
 * @param {TraceEvent} event
 */
function writeLog(node, event) {
  if (event.reset_to) {
    node.start = indexOf(event.reset_to);
    node.terms = [];
    node.durable = Math.min(node.durable, node.start);
  }
  if (event.terms) {
    node.terms.length = Math.max(0, Math.min(node.terms.length, event.first - node.start - 1));
    node.terms.push(...event.terms);
    node.durable = Math.min(node.durable, event.first - 1);
  }
  if (event.term !== undefined) {
    if (node.term < event.term) {
      // The trace reports the new role after this write, but the old one has ended with its term.
      const role = event.vote === event.node ? "candidate" : "follower";
      node.isRoleInferred ||= role !== node.role;
      node.role = role;
      node.leader = null;
    }
    node.term = event.term;
    node.vote = event.vote;
  }
}

/** @type {Record<string, (node: NodeState, event: TraceEvent) => void>} */
const CHANGES = {
  open: openLog,
  write: writeLog,
  durable: (node, event) => {
    node.durable = indexOf(event.last);
  },
  commit: (node, event) => {
    node.commit = event.index;
  },
  apply: (node, event) => {
    node.applied = event.index;
  },
  restore: (node, event) => {
    node.applied = indexOf(event.last);
  },
  role: (node, event) => {
    node.role = event.role;
    node.isRoleInferred = false;
    node.leader = event.leader;
    if (node.term !== event.term) node.vote = null;
    node.term = event.term;
  },
  purge: (node, event) => {
    const upto = indexOf(event.upto);
    node.terms.splice(0, Math.max(0, upto - node.start));
    node.start = Math.max(node.start, upto);
  },
  disk_full: (node) => {
    node.disk = "full";
  },
  write_failed: (node) => {
    node.disk = "write error";
  },
  bit_flip: (node) => {
    node.disk = "bit flipped";
  },
  set_back: (node) => {
    node.disk = "rolled back";
  },
  disk_unusable: (node) => {
    node.life = "gone";
    node.disk = "corrupt";
  },
  power_loss: (node) => {
    node.life = "down";
  },
  kill: (node) => {
    node.life = "down";
  },
  pause: (node) => {
    node.life = "paused";
  },
  resume: (node) => {
    node.life = "up";
  },
};

/**
 * Who hears whom, after links were cut or healed.
 * @param {number[]} nodes
 * @param {Set<string>} cut
 * @returns {{ text: string, away: Set<number> }}
 */
function split(nodes, cut) {
  /** @type {number[][]} */
  const groups = [];
  const talk = (/** @type {number} */ a, /** @type {number} */ b) =>
    !cut.has(`${a}>${b}`) && !cut.has(`${b}>${a}`);
  for (const node of nodes) {
    const group = groups.find((group) => group.every((other) => talk(node, other)));
    if (group) group.push(node);
    else groups.push([node]);
  }
  const names = (/** @type {number[]} */ group) => group.map((node) => `n${node}`).join(" ");
  const small = groups.filter((group) => group.length * 2 <= nodes.length);
  const away = new Set(groups.length > 1 ? small.flat() : []);
  if (!cut.size) return { text: "all links up", away };
  // Links that are cut inside of no two groups alone are named one by one.
  const between = groups.reduce(
    (sum, group) => sum + group.length * (nodes.length - group.length),
    0,
  );
  if (between === cut.size) return { text: `network partition: ${groups.map(names).join(" | ")}`, away };
  const links = [...cut].map((link) => `n${link.replace(">", " → n")}`);
  const more = links.length > 4 ? ` and ${links.length - 4} more` : "";
  return { text: `links down: ${links.slice(0, 4).join(", ")}${more}`, away };
}

export class Run {
  /** @param {string} text lines of a trace */
  constructor(text) {
    const lines = parse(text);
    /** @type {Head} */
    this.head = lines[0] ?? { run: "", version: 1, seed: 0, nodes: 0, replay: "" };
    /** What entries hold, by their id. @type {Map<string, string>} */
    this.contents = new Map();
    /** @type {TraceEvent[]} */
    this.events = [];
    for (let i = 1; i < lines.length; i++) {
      if (lines[i].event === "entry") this.contents.set(lines[i].id, lines[i].holds);
      else this.events.push(lines[i]);
    }
    const count = this.events.length;
    /** By event that a message ends with: where it was sent. -1: nowhere. */
    this.origin = new Int32Array(count).fill(-1);
    /** By event that sends a message: where it ends first. -1: nowhere. */
    this.target = new Int32Array(count).fill(-1);
    /** Messages that say nothing new: heartbeats and their answers. */
    this.isRoutine = new Uint8Array(count);
    /** @type {number} the event with which the run fails, or -1 */
    this.failure = -1;
    /** By node: when it becomes something else. @type {Map<number, Span[]>} */
    this.spans = new Map();
    /** @type {Split[]} */
    this.splits = [];
    /** When a node is elected. @type {number[]} */
    this.elections = [];
    /** What somebody says about the run. @type {number[]} */
    this.remarks = [];
    /** @type {Map<number, NodeState>[]} */
    this.keyframes = [];
    /** @type {{ event: number, nodes: Map<number, NodeState> }} */
    this.last = { event: -1, nodes: new Map() };
    this.walk();
    /** By block of events: messages that were sent before it and arrive in it or later. */
    this.travelling = this.travels();
    /** @type {number[]} */
    this.nodes = [...this.spans.keys()].sort((a, b) => a - b);
  }

  /** Goes through all events once. */
  walk() {
    const { events } = this;
    /** @type {Map<number, NodeState>} */
    const nodes = new Map();
    for (let id = 1; id <= this.head.nodes; id++) this.add(nodes, id, 0);
    /** @type {Map<number, number>} */
    const sent = new Map();
    /** @type {Map<string, string>} */
    const matches = new Map();
    /** @type {Set<string>} */
    const cut = new Set();
    for (let i = 0; i < events.length; i++) {
      if (i % KEYFRAME === 0) {
        this.keyframes.push(new Map([...nodes].map(([id, node]) => [id, copied(node)])));
      }
      const event = events[i];
      if (event.message) this.follow(i, event, sent, matches);
      else if (event.event === "cut" || event.event === "heal") {
        const link = `${event.from}>${event.to}`;
        if (event.event === "cut") cut.add(link);
        else cut.delete(link);
        const next = events[i + 1];
        // All links that change at once are one thing.
        if (next?.at !== event.at || (next.event !== "cut" && next.event !== "heal")) {
          const now = split([...nodes.keys()], cut);
          this.splits.push({ event: i, text: now.text });
          for (const [id, spans] of this.spans) {
            const last = spans[spans.length - 1];
            const away = now.away.has(id);
            if (last.away !== away) spans.push({ ...last, event: i, away });
          }
        }
      } else if (event.event === "failure") this.failure = i;
      else if (event.event === "remark") this.remarks.push(i);
      else this.change(nodes, i, event);
    }
  }

  /**
   * @param {Map<number, NodeState>} nodes
   * @param {number} id
   * @param {number} event with which it joins
   */
  add(nodes, id, event) {
    const node = newNode();
    nodes.set(id, node);
    this.spans.set(id, [{ event, life: node.life, role: "", term: 0, away: false }]);
    return node;
  }

  /**
   * @param {Map<number, NodeState>} nodes
   * @param {number} i
   * @param {TraceEvent} event
   */
  change(nodes, i, event) {
    const change = CHANGES[event.event];
    if (!event.node || !change) return;
    const node = nodes.get(event.node) ?? this.add(nodes, event.node, i);
    if (event.event === "write" && node.term === event.term && node.vote === event.vote) {
      event.term = undefined; // written once more, beside something else
    }
    const { isRoleInferred } = node;
    change(node, event);
    const spans = /** @type {Span[]} */ (this.spans.get(event.node));
    const { life, role, term, away } = spans[spans.length - 1];
    const isKnown = role === event.role && term === event.term && !isRoleInferred;
    if (event.event === "role" && isKnown && !event.leader) {
      this.isRoutine[i] = 1; // as its log has said, or it has lost sight of its leader
    }
    if (life !== node.life || role !== node.role || term !== node.term) {
      spans.push({ event: i, life: node.life, role: node.role, term: node.term, away });
      if (event.event === "role" && role !== "leader" && node.role === "leader") {
        this.elections.push(i);
      }
    }
  }

  /**
   * Finds both ends of a message, and whether it says anything new.
   * @param {number} i
   * @param {TraceEvent} event
   * @param {Map<number, number>} sent
   * @param {Map<string, string>} matches
   */
  follow(i, event, sent, matches) {
    if (event.event === "send") {
      sent.set(event.message, i);
      if (event.type === "AppendEntries") this.isRoutine[i] = event.entries ? 0 : 1;
      else if (event.match !== undefined) {
        const link = `${event.from}>${event.to}`;
        const match = `${event.match}@${event.term}`;
        this.isRoutine[i] = matches.get(link) === match ? 1 : 0;
        matches.set(link, match);
      }
      return;
    }
    const from = sent.get(event.message);
    if (from === undefined) return;
    this.origin[i] = from;
    this.isRoutine[i] = this.isRoutine[from];
    if (this.target[from] < 0) this.target[from] = i;
  }

  /**
   * What every node is after an event. Valid until the next call.
   * @param {number} event
   * @returns {Map<number, NodeState>}
   */
  at(event) {
    const frame = Math.floor(event / KEYFRAME);
    if (this.last.event > event || this.last.event < frame * KEYFRAME) {
      const from = this.keyframes[frame] ?? new Map();
      const nodes = new Map([...from].map(([id, node]) => [id, copied(node)]));
      this.last = { event: frame * KEYFRAME - 1, nodes };
    }
    const { nodes } = this.last;
    while (this.last.event < event) {
      const next = this.events[++this.last.event];
      const change = next.node ? CHANGES[next.event] : undefined;
      if (!change) continue;
      let node = nodes.get(next.node);
      if (!node) nodes.set(next.node, (node = newNode()));
      change(node, next);
    }
    return nodes;
  }

  travels() {
    const { events, target, origin } = this;
    /** @type {Set<number>} */
    const now = new Set();
    const blocks = [];
    for (let i = 0; i < events.length; i++) {
      if (i % BLOCK === 0) blocks.push([...now]);
      if (target[i] >= 0) now.add(i);
      else if (origin[i] >= 0 && target[origin[i]] === i) now.delete(origin[i]);
    }
    return blocks;
  }

  /**
   * Messages that were sent before this event, and may arrive after it.
   * @param {number} event
   */
  passing(event) {
    const block = Math.floor(event / BLOCK);
    const sent = [...(this.travelling[block] ?? [])];
    for (let i = block * BLOCK; i < event; i++) if (this.target[i] >= 0) sent.push(i);
    return sent;
  }

  /** The partition in force at an event. @param {number} event */
  splitAt(event) {
    return this.splits[lastUpTo(this.splits, event)];
  }
}

/**
 * The place of the last item that begins with this event or before it, or -1.
 * @param {{ event: number }[]} items
 * @param {number} event
 */
export function lastUpTo(items, event) {
  let low = 0;
  let high = items.length;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (items[middle].event <= event) low = middle + 1;
    else high = middle;
  }
  return low - 1;
}

/**
 * Splits the file that `--trace` writes into its runs. Throws if it is not such a file.
 * @param {string} text
 */
export function splitRuns(text) {
  const traces = text.trim().split(/\r?\n(?=\{"run":)/);
  for (const trace of traces) {
    const [head] = parse(trace);
    if (typeof head?.run !== "string") throw new Error("it does not start with the header of a run");
    if (head.version !== 1) throw new Error(`its format version ${head.version} is not supported`);
  }
  return traces;
}

/**
 * @param {string} text
 * @returns {any[]}
 */
function parse(text) {
  const lines = text.trim();
  if (!lines) return [];
  const all = (/** @type {string} */ lines) => JSON.parse(`[${lines.replaceAll("\n", ",")}]`);
  try {
    return all(lines);
  } catch {
    // The process has ended in the middle of its last line.
    return all(lines.slice(0, Math.max(0, lines.lastIndexOf("\n"))));
  }
}
