// Events in words: short beside a lane, and whole for the panel and the search.

/**
 * A line of a trace (docs/internals/trace-format.md). Which fields there are depends on `event`.
 * @typedef {{ at: number, event: string, [field: string]: any }} TraceEvent
 */

/** Fields of a message that are not a part of what it says. */
const ENVELOPE = new Set(["at", "event", "message", "from", "to", "term", "type", "fate"]);

/** Fields whose values say what they are. */
const SPEAKING = new Set(["kind", "vote"]);

/**
 * What a message says: `AppendEntries prev=4@3 entries=5@3 commit=4`.
 * @param {TraceEvent} event
 */
export function messageWords(event) {
  let text = String(event.type);
  for (const field in event) {
    if (SPEAKING.has(field)) text += ` ${event[field]}`;
    else if (!ENVELOPE.has(field)) text += ` ${field}=${event[field]}`;
  }
  return text;
}

/** @param {number | null | undefined} node */
export const nodeName = (node) => (node ? `n${node}` : "none");

/** @param {number} count @param {string} noun */
export const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

/** @param {TraceEvent} event */
function writeWords(event) {
  const parts = [];
  if (event.reset_to) parts.push(`resets its log to snapshot ${event.reset_to}`);
  if (event.terms) {
    const last = event.first + event.terms.length - 1;
    const ends = `${last}@${event.terms.at(-1)}`;
    const begins = `${event.first}@${event.terms[0]}`;
    parts.push(`writes ${event.terms.length === 1 ? begins : `${begins}..${ends}`}`);
  }
  if (event.term !== undefined) {
    const vote = event.vote ? `, vote for ${nodeName(event.vote)}` : "";
    parts.push(`${parts.length ? "and " : "writes "}term ${event.term}${vote}`);
  }
  return parts.join(" ") || "issues an empty write";
}

/** @param {TraceEvent} event */
function roleWords(event) {
  switch (event.role) {
    case "leader":
      return `becomes leader in term ${event.term}`;
    case "candidate":
      return `becomes candidate in term ${event.term}`;
    case "pre-candidate":
      return `starts a pre-vote in term ${event.term}`;
    case "follower":
      return event.leader
        ? `follows ${nodeName(event.leader)} in term ${event.term}`
        : `has no leader in term ${event.term}`;
    default:
      return `${event.role} in term ${event.term}`;
  }
}

/** @type {Record<string, (event: TraceEvent) => string>} */
const WORDS = {
  send: messageWords,
  receive: () => "delivered",
  lose: (event) =>
    ({
      down: "dropped: receiver is down",
      cut: "dropped: link is partitioned",
      stranger: "rejected: sender has the wrong data directory",
    })[/** @type {string} */ (event.why)] ?? "dropped",
  open: (event) => `opens its log: last entry ${event.last}, term ${event.term}`,
  write: writeWords,
  durable: (event) => `syncs its log up to ${event.last}`,
  write_failed: () => "stops after a write error",
  commit: (event) => `commits ${event.index}`,
  apply: (event) => `applies ${event.index}`,
  role: roleWords,
  purge: (event) => `compacts its log up to ${event.upto}`,
  membership: (event) => {
    const names = (/** @type {number[]} */ ids) => ids.map(nodeName).join(" ");
    const before = event.outgoing.length ? `, outgoing voters ${names(event.outgoing)}` : "";
    return `uses voters ${names(event.voters)}${before}`;
  },
  disk_full: () => "runs out of disk space",
  snapshot: (event) => `creates snapshot ${event.last}`,
  snapshot_offer: (event) => `offers snapshot ${event.last} to ${nodeName(event.to)}`,
  snapshot_receive: (event) => `receives snapshot ${event.last} from ${nodeName(event.from)}`,
  restore: (event) => `restores snapshot ${event.last}`,
  disk_unusable: () => "cannot start: disk is corrupt",
  ask: (event) => `receives ${event.kind} request #${event.request}`,
  answer: (event) => {
    const where = event.entry ? ` as ${event.entry}` : event.index ? ` at ${event.index}` : "";
    return `responds to #${event.request}: ${event.outcome}${where}`;
  },
  watch: (event) => `starts watcher ${event.client} at revision ${event.from_revision}`,
  notify: (event) => `notifies watcher ${event.client} up to revision ${event.upto_revision}`,
  power_loss: () => "loses power",
  kill: () => "is killed",
  start: () => "starts",
  pause: () => "is paused",
  resume: () => "resumes",
  bit_flip: () => "has a bit flipped on disk",
  set_back: () => "has its disk rolled back",
  cut: (event) => `${nodeName(event.from)} → ${nodeName(event.to)} is partitioned`,
  heal: (event) => `${nodeName(event.from)} → ${nodeName(event.to)} is restored`,
  narrow: (event) => `${nodeName(event.from)} → ${nodeName(event.to)} drops large packets`,
  slow: (event) => `${nodeName(event.from)} → ${nodeName(event.to)} is throttled`,
  remark: (event) => String(event.text),
  end: () => "run passed",
  failure: (event) => String(event.what),
};

/**
 * What happened, without where.
 * @param {TraceEvent} event
 */
export function words(event) {
  return WORDS[event.event]?.(event) ?? event.event;
}

/**
 * What happened and where, in a line. `sent` is the message that arrives.
 * @param {TraceEvent} event
 * @param {TraceEvent} [sent]
 */
export function sentence(event, sent) {
  const ends = () => `${nodeName(event.from)} → ${nodeName(event.to)}`;
  switch (event.event) {
    case "send": {
      const fate = { lost: " (lost)", twice: " (duplicated)" }[
        /** @type {string} */ (event.fate)
      ];
      return `${ends()} term ${event.term}: ${words(event)}${fate ?? ""}`;
    }
    case "receive":
      return `delivered, ${ends()}${sent ? `: ${words(sent)}` : ""}`;
    case "lose":
      return `${words(event)}, ${ends()}${sent ? `: ${words(sent)}` : ""}`;
    default:
      return event.node ? `${nodeName(event.node)} ${words(event)}` : words(event);
  }
}

/**
 * A time in seconds, to the microsecond.
 * @param {number} nanos
 */
export const seconds = (nanos) => (nanos / 1e9).toFixed(6);
