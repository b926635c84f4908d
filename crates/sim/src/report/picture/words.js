// Events in words: short beside a lane, and whole for the panel and the search.

/**
 * A line of a trace (docs/trace-format.md). Which fields there are depends on `event`.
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
export const nodeName = (node) => (node ? `n${node}` : "nobody");

/** @param {TraceEvent} event */
function writeWords(event) {
  const parts = [];
  if (event.reset_to) parts.push(`drops its log for the snapshot of ${event.reset_to}`);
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
  return parts.join(" ") || "writes nothing";
}

/** @param {TraceEvent} event */
function roleWords(event) {
  switch (event.role) {
    case "leader":
      return `leads term ${event.term}`;
    case "candidate":
      return `candidate in term ${event.term}`;
    case "pre-candidate":
      return `asks for pre-votes after term ${event.term}`;
    case "follower":
      return event.leader
        ? `follows ${nodeName(event.leader)} in term ${event.term}`
        : `term ${event.term}, knows no leader`;
    default:
      return `${event.role} in term ${event.term}`;
  }
}

/** @type {Record<string, (event: TraceEvent) => string>} */
const WORDS = {
  send: messageWords,
  receive: () => "arrives",
  lose: (event) =>
    ({ down: "lost: it is down", cut: "lost: the link is cut", stranger: "refused: another disk" })[
      /** @type {string} */ (event.why)
    ] ?? "lost",
  open: (event) => `opens its log: last ${event.last}, term ${event.term}`,
  write: writeWords,
  durable: (event) => `durable up to ${event.last}`,
  write_failed: () => "write failed: it stops",
  commit: (event) => `commits ${event.index}`,
  apply: (event) => `applied ${event.index}`,
  role: roleWords,
  purge: (event) => `forgets entries up to ${event.upto}`,
  membership: (event) => {
    const names = (/** @type {number[]} */ ids) => ids.map(nodeName).join(" ");
    const before = event.outgoing.length ? ` and ${names(event.outgoing)}` : "";
    return `voters ${names(event.voters)}${before}`;
  },
  disk_full: () => "disk full",
  snapshot: (event) => `snapshot of ${event.last}`,
  snapshot_offer: (event) => `offers ${nodeName(event.to)} its snapshot of ${event.last}`,
  snapshot_receive: (event) => `has the snapshot of ${event.last} from ${nodeName(event.from)}`,
  restore: (event) => `restores the snapshot of ${event.last}`,
  disk_unusable: () => "cannot start: its disk is damaged",
  ask: (event) => `client asks: ${event.kind} #${event.request}`,
  answer: (event) => {
    const where = event.entry ? ` as ${event.entry}` : event.index ? ` at ${event.index}` : "";
    return `answers #${event.request}: ${event.outcome}${where}`;
  },
  watch: (event) => `watcher ${event.client} from revision ${event.from_revision}`,
  notify: (event) => `tells watcher ${event.client} up to ${event.upto_revision}`,
  power_loss: () => "loses power",
  kill: () => "is killed",
  start: () => "starts",
  pause: () => "is paused",
  resume: () => "goes on",
  bit_flip: () => "a bit on its disk flips",
  set_back: () => "an older copy of its disk is put back",
  cut: (event) => `${nodeName(event.from)} → ${nodeName(event.to)} is cut`,
  heal: (event) => `${nodeName(event.from)} → ${nodeName(event.to)} is whole again`,
  narrow: (event) => `${nodeName(event.from)} → ${nodeName(event.to)} loses large packets`,
  slow: (event) => `${nodeName(event.from)} → ${nodeName(event.to)} is slow`,
  remark: (event) => String(event.text),
  end: () => "the run has passed",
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
      const fate = { lost: " (lost)", twice: " (arrives twice)" }[
        /** @type {string} */ (event.fate)
      ];
      return `${ends()} term ${event.term}: ${words(event)}${fate ?? ""}`;
    }
    case "receive":
      return `arrives, ${ends()}${sent ? `: ${words(sent)}` : ""}`;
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
