// What all members say of themselves, as it comes: one stream from each that this browser can reach.
// The member that served the page relays the status of the others if the browser cannot reach them.

import { ApiError, messageOf } from './api.js';

/**
 * A line of `/page/status`.
 * @typedef {object} Line
 * @property {string} member
 * @property {string} name
 * @property {number} node
 * @property {string} cluster
 * @property {string} version
 * @property {boolean} can_write
 * @property {boolean} has_users
 * @property {'leader' | 'follower' | 'candidate' | 'pre-candidate' | 'stopped'} role
 * @property {number} term
 * @property {number | null} vote
 * @property {number | null} leader
 * @property {number | null} leader_for_ms
 * @property {{start: number, applied: number, committed: number, durable: number, end: number, end_term: number, bytes: number, cut: [number, number] | null}} log
 * @property {{revision: number, compacted: number, bytes: number, free_bytes: number | null}} store
 * @property {number | null} memory_bytes
 * @property {number} requests
 * @property {number} answered
 * @property {number} latency_us
 * @property {number} election_timeout_ms
 * @property {string[]} faults
 * @property {boolean} [is_degraded] whether this leader needs the witness to commit
 * @property {boolean} [is_single_copy]
 * @property {number[]} [awaited] the nodes of which one must return for an election
 * @property {Health | null} health null just after a start
 * @property {Listed[]} members
 * @property {Peer[]} peers
 */

/**
 * The failure tolerance as one member sees it.
 * @typedef {object} Health
 * @property {number | null} tolerated -1 without a usable quorum, and null if unknown
 * @property {number} tolerated_max
 * @property {{node: number, problem: string, description: string} | null} limit
 */

/**
 * A member as the cluster knows it.
 * @typedef {object} Listed
 * @property {number} node
 * @property {string | null} id
 * @property {string} name
 * @property {'voter' | 'learner' | 'leaving'} role
 * @property {number | null} replaces
 * @property {string[] | null} urls
 * @property {boolean} [is_witness]
 */

/**
 * What a leader knows of another member.
 * @typedef {object} Peer
 * @property {number} node
 * @property {number} match
 * @property {'probe' | 'entries' | 'snapshot'} sends
 * @property {number} silent_ms
 * @property {number | null} round_trip_us
 * @property {boolean} is_full
 * @property {boolean} is_damaged
 * @property {boolean} needs_snapshot
 */

/**
 * A line of `/page/status?relay` that describes another member.
 * @typedef {object} Relayed
 * @property {string} relayed the member ID
 * @property {Line} [status]
 * @property {{kind: 'unreachable' | 'timeout' | 'unauthorized' | 'unavailable', message: string}} [failure]
 */

/** How much of the past the plots show. */
const POINTS = 60;

/** A server that says nothing for so long does not answer: a line comes every two seconds. */
const SILENCE_MS = 3500;

const RETRY_MS = 700;

/** How long direct connections get to deliver a status before the relay is enabled. */
const DIRECT_TIMEOUT_MS = 1500;

/** One server that this page listens to. */
export class Source {
  /** @param {string} base the beginning of its URLs, with a slash at the end */
  constructor(base) {
    this.base = base;
    /** @type {Line | null} */
    this.line = null;
    /** When the last line came. */
    this.heardAt = 0;
    /** Why nothing comes. */
    this.error = '';
    /** Why the relay cannot obtain the status of a member that may be healthy. */
    this.obstacle = '';
    /** What the relay or `kontiki dev` knows of a member that sends nothing. @type {'down' | 'silent' | null} */
    this.absence = null;
    this.needsLogin = false;
    this.isOpen = false;
    /** @type {{at: number, requests: number, latency: number | null}[]} */
    this.points = [];
    /** @type {Line | null} */
    this.counted = null;
    this.countedAt = 0;
    this.ended = new AbortController();
  }

  /** Whether it answers now. */
  get isUp() {
    return this.isOpen && this.line !== null && performance.now() - this.heardAt < SILENCE_MS;
  }

  /** @param {Line} line */
  take(line) {
    const now = performance.now();
    this.line = line;
    this.heardAt = now;
    this.error = '';
    this.obstacle = '';
    this.absence = null;
    this.needsLogin = false;
    const elapsed = now - this.countedAt;
    if (this.counted && elapsed < 950) return;
    const before = this.counted;
    // A server that was started again counts from the beginning.
    if (before && before.requests <= line.requests && elapsed < 10_000) {
      const answered = line.answered - before.answered;
      this.points.push({
        at: now,
        requests: ((line.requests - before.requests) * 1000) / elapsed,
        latency: 0 < answered ? (line.latency_us - before.latency_us) / answered : null,
      });
      this.points.splice(0, this.points.length - POINTS);
    }
    this.counted = line;
    this.countedAt = now;
  }
}

/**
 * Fires `change` whenever something is new, and `line` with each line.
 */
export class Cluster extends EventTarget {
  /**
   * @param {import('./session.js').Session} session
   * @param {string} home where this page is from
   * @param {boolean} isMember whether a member is there
   */
  constructor(session, home, isMember) {
    super();
    this.session = session;
    this.home = home;
    this.isMember = isMember;
    /** @type {Map<string, Source>} */
    this.sources = new Map();
    /** Members as the newest term knows them. @type {Listed[]} */
    this.members = [];
    this.isListening = false;
    this.startedAt = 0;
    /** Relayed members by ID. @type {Map<string, Source>} */
    this.relayed = new Map();
    this.usesRelay = false;
    /** Since when no member has reported a leader. @type {number | null} */
    this.leaderlessSince = null;
    // The content security policy lists the members that existed when the page was loaded.
    document.addEventListener('securitypolicyviolation', ({ effectiveDirective, blockedURI }) => {
      if (effectiveDirective !== 'connect-src') return;
      for (const [base, source] of this.sources) if (`${blockedURI}/`.startsWith(base)) source.ended.abort();
    }, { signal: session.signal });
  }

  /** Whether the first responses since the start are still awaited. */
  get isConnecting() {
    const sources = [...this.sources.values()];
    const own = this.sources.get(this.home);
    const isAwaited = !sources.length || (own ? [own] : sources).some(({ line, error }) => !line && !error);
    return !this.isListening || (isAwaited && performance.now() - this.startedAt < SILENCE_MS);
  }

  /**
   * Whether the cluster rejects the session. A rejection by another member is not enough, because a
   * member that has restarted rejects older tokens that the others still accept.
   */
  get needsLogin() {
    const sources = [...this.sources.values()];
    if (this.sources.get(this.home)?.needsLogin) return true;
    return !this.isConnecting && sources.some(({ needsLogin }) => needsLogin) && !sources.some(({ isUp }) => isUp);
  }

  /** Fires `change`. */
  changed() {
    this.dispatchEvent(new Event('change'));
  }

  /** Listens to its server, and from then on to all that this one names. */
  start() {
    this.isListening = true;
    this.startedAt = performance.now();
    if (this.isMember && !this.sources.has(this.home)) this.sources.set(this.home, new Source(this.home));
    for (const source of this.sources.values()) this.listen(source);
  }

  /** Costs no server anything from now on. */
  stop() {
    this.isListening = false;
    this.relayed.clear();
    this.leaderlessSince = null;
    for (const source of this.sources.values()) {
      source.ended.abort();
      source.line = null; // what happens meanwhile is not seen, and not told
      source.error = '';
    }
  }

  restart() {
    this.stop();
    this.start();
  }

  /** @param {string} base */
  add(base) {
    const known = this.sources.get(base);
    if (known) return known;
    const source = new Source(base);
    this.sources.set(base, source);
    if (this.isListening) this.listen(source);
    return source;
  }

  /** @param {Source} source */
  async listen(source) {
    source.ended = new AbortController();
    const signal = AbortSignal.any([source.ended.signal, this.session.signal]);
    while (!signal.aborted) {
      try {
        const query = this.usesRelay && source.base === this.home ? '?relay' : '';
        await this.session.follow(`${source.base}page/status${query}`, undefined, signal, (line) => {
          if (line.relayed) this.takeRelayed(line);
          else this.take(source, line);
        });
        source.error = 'the connection was closed';
      } catch (error) {
        if (signal.aborted) break;
        source.error = messageOf(error);
        source.needsLogin = error instanceof ApiError && error.needsLogin;
      }
      source.isOpen = false;
      if (source.base === this.home) this.relayed.clear();
      this.changed();
      await new Promise((wake) => {
        setTimeout(wake, source.needsLogin ? 5 * RETRY_MS : RETRY_MS);
      });
    }
  }

  /** @param {Relayed} line */
  takeRelayed({ relayed: id, status, failure }) {
    const source = this.relayed.get(id) ?? new Source(this.home);
    this.relayed.set(id, source);
    if (status) {
      this.take(source, status);
    } else if (failure) {
      const isDown = failure.kind === 'unreachable' || failure.kind === 'timeout';
      source.isOpen = false;
      source.error = failure.kind === 'unreachable' ? failure.message : '';
      source.obstacle = isDown ? '' : failure.kind === 'unauthorized' ? `${failure.message}; log in again` : failure.message;
      source.absence = !isDown ? null : failure.kind === 'timeout' ? 'silent' : 'down';
      if (!isDown) source.line = null;
      this.changed();
    }
  }

  /** Whether the page was opened at an address that no member advertises, such as a tunnel. */
  get isTunneled() {
    const urls = this.members.flatMap((member) => member.urls ?? []);
    return this.isMember && !urls.some((url) => new URL(url).origin === location.origin);
  }

  /** Enables the relay once a member turns out to be unreachable from this browser. */
  enableRelay() {
    const own = this.sources.get(this.home);
    if (this.usesRelay || !own?.isUp) return;
    if (!this.isTunneled && performance.now() - this.startedAt < DIRECT_TIMEOUT_MS) return;
    if (this.members.every(({ node }) => this.sourceOf(node)?.isUp)) return;
    this.usesRelay = true;
    own.ended.abort();
    this.listen(own);
  }

  /** The current status of each member that reports one. */
  lines() {
    /** @type {Map<number, Line>} */
    const lines = new Map();
    for (const { line, isUp } of [...this.relayed.values(), ...this.sources.values()]) {
      if (line && isUp) lines.set(line.node, line);
    }
    return [...lines.values()];
  }

  /**
   * @param {Source} source
   * @param {Line} line
   */
  take(source, line) {
    const before = source.line;
    source.isOpen = true;
    source.take(line);
    const newest = this.newest();
    if (newest) {
      this.members = newest.members;
      if (newest.role === 'leader') this.forgetFormerMembers();
      for (const member of newest.members) this.find(member);
    }
    const hasLeader = this.lines().some(({ leader }) => leader !== null);
    this.leaderlessSince = hasLeader ? null : this.leaderlessSince ?? performance.now();
    this.enableRelay();
    // A member may report both directly and through the relay.
    if (this.sourceOf(line.node) === source) this.dispatchEvent(new CustomEvent('line', { detail: { before, line } }));
    this.changed();
  }

  /** The line of whoever knows best: the leader of the newest term, or else who has heard of it. */
  newest() {
    /** @type {Line | null} */
    let best = null;
    for (const line of this.lines()) {
      /** @param {Line} it */
      const rank = (it) => it.term * 2 + (it.role === 'leader' ? 1 : 0);
      if (!best || rank(best) < rank(line)) best = line;
    }
    return best;
  }

  /** Another program may take over the address of a removed member, and must not get the token. */
  forgetFormerMembers() {
    const listed = this.members.flatMap(({ urls }) => urls ?? []).map((url) => new URL('/', url).href);
    for (const [base, { line, ended }] of this.sources) {
      if (base === this.home || listed.includes(base) || this.members.some(({ node }) => node === line?.node)) continue;
      ended.abort();
      this.sources.delete(base);
    }
  }

  /** Listens to a member that is not listened to yet. @param {Listed} member */
  find(member) {
    if (this.directSourceOf(member.node) || !member.urls?.length) return;
    // From a tunnel, direct connections only work with --cors, so they are the last resort.
    if (this.isTunneled && !this.relayed.get(member.id ?? '')?.obstacle) return;
    const bases = member.urls.map((url) => new URL('/', url).href);
    if (bases.some((base) => this.sources.has(base))) return;
    const base = bases.find((it) => it.startsWith(location.protocol)) ?? bases[0];
    if (base) this.add(base);
  }

  /** The best source of a member's status. @param {number} node */
  sourceOf(node) {
    const direct = this.directSourceOf(node);
    const relayed = this.relayed.get(this.members.find((member) => member.node === node)?.id ?? '');
    if (direct?.isUp || !relayed) return direct;
    return direct?.line && !relayed.isUp ? direct : relayed;
  }

  /** @param {number} node */
  directSourceOf(node) {
    for (const source of this.sources.values()) if (source.line?.node === node) return source;
    const urls = this.members.find((member) => member.node === node)?.urls ?? [];
    for (const url of urls) {
      const source = this.sources.get(new URL('/', url).href);
      if (source && !source.line) return source;
    }
    return null;
  }
}
