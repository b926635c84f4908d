// What the figures mean: the state of each member in a word.

/** @typedef {import('./cluster.js').Cluster} Cluster */
/** @typedef {import('./cluster.js').Line} Line */
/** @typedef {import('./cluster.js').Listed} Listed */
/** @typedef {import('./cluster.js').Peer} Peer */
/** @typedef {import('./cluster.js').Source} Source */

/**
 * @typedef {'leader' | 'follower' | 'candidate' | 'learner' | 'leaving' | 'seen' | 'starting'
 *   | 'unknown' | 'down' | 'silent' | 'cut-off' | 'damaged' | 'full' | 'no-leader'} State
 */

/**
 * One member, all that is known of it together.
 * @typedef {object} Member
 * @property {Listed} listed
 * @property {State} state
 * @property {string} word the state, as it is shown
 * @property {boolean} isWell
 * @property {Line | null} line what it says of itself now
 * @property {Peer | null} peer what the leader knows of it
 * @property {Source | null} source
 * @property {number | null} lag entries that it lacks
 * @property {number | null} roundTrip from the leader in microseconds, while it responds
 */

/**
 * @typedef {object} Verdict
 * @property {Member[]} members
 * @property {Member | null} leader
 * @property {number} term
 * @property {number} voters
 * @property {number} up voters that take part
 * @property {boolean} isQuorumLost too many voters are away, or they have failed to elect a leader
 * @property {string[]} unknown voters that neither this page nor the leader hears
 * @property {number | null} tolerated failures according to the leader, or null if it does not report them
 * @property {{member: Member, description: string} | null} limit the member and problem that limit them
 * @property {boolean} isBlind no server answers this page
 */

/** @type {Record<State, string>} */
const WORDS = {
  leader: 'leader',
  follower: 'follower',
  candidate: 'candidate',
  learner: 'learner',
  leaving: 'leaving',
  seen: 'follower',
  starting: 'starting',
  unknown: 'unknown',
  down: 'down',
  silent: 'unresponsive',
  'cut-off': 'partitioned',
  damaged: 'repairing',
  full: 'disk full',
  'no-leader': 'no leader',
};

/** Whether nothing is heard of a member. @param {State} state */
export const isAway = (state) => state === 'down' || state === 'silent';

/** An election that lasts for this many election timeouts is not going to succeed. */
const ELECTION_TIMEOUTS_MAX = 10;

const WELL = new Set(['leader', 'follower', 'learner', 'leaving', 'seen', 'candidate', 'starting']);

/**
 * @param {Cluster} cluster
 * @returns {Verdict}
 */
export function judge(cluster) {
  const lines = cluster.lines();
  const term = lines.reduce((most, line) => Math.max(most, line.term), 0);
  const leading = lines.find((line) => line.role === 'leader' && line.term === term)
    ?? lines.filter((line) => line.role === 'leader').sort((a, b) => b.term - a.term)[0] ?? null;
  const heardOf = lines.find((line) => line.term === term && line.leader !== null)?.leader ?? null;
  const leaderNode = leading?.node ?? heardOf;

  const members = cluster.members.map((listed) => {
    const source = cluster.sourceOf(listed.node);
    const line = source?.isUp ? source.line : null;
    const peer = leading?.peers.find((it) => it.node === listed.node) ?? null;
    const patience = 3 * (leading?.election_timeout_ms ?? 1000);
    const isSilent = peer !== null && patience <= peer.silent_ms;
    // A new leader has not heard of anybody yet.
    const isHeard = peer !== null && !isSilent && peer.round_trip_us !== null;
    const state = !lines.length ? 'unknown' : stateOf(listed, { line, peer, isHeard, isSilent, source, leaderNode });
    // Both figures are from one line: those of two servers are never of the same moment.
    // A leader that has not heard of a member knows nothing of its log: what was committed there is.
    const holds = isHeard ? peer.match : source?.line?.log.committed ?? null;
    const lag = peer && leading && holds !== null ? Math.max(0, leading.log.committed - holds) : null;
    const word = listed.is_witness && state === 'seen' ? 'witness' : WORDS[state];
    return { listed, state, word, isWell: WELL.has(state), line, peer, source, lag, roundTrip: isHeard ? peer.round_trip_us : null };
  });
  const voters = members.filter((member) => member.listed.role === 'voter');
  const up = voters.filter((member) => member.isWell || member.state === 'full' || member.state === 'no-leader');
  const leader = members.find((member) => member.listed.node === leaderNode && !isAway(member.state)) ?? null;
  const unknown = voters.filter((member) => member.state === 'unknown').map((it) => it.listed.name);
  const isBlind = !lines.length;
  const health = leading?.health;
  const tolerated = health?.tolerated ?? null;
  const limiting = members.find((member) => member.listed.node === health?.limit?.node);
  const limit = limiting && health?.limit ? { member: limiting, description: health.limit.description } : null;
  const present = voters.filter((member) => !isAway(member.state));
  const leaderlessMs = cluster.leaderlessSince === null ? 0 : performance.now() - cluster.leaderlessSince;
  // Voters that this page cannot see may have a quorum of their own. A witness alone cannot.
  const isStuck = ELECTION_TIMEOUTS_MAX * (lines[0]?.election_timeout_ms ?? Infinity) < leaderlessMs
    && !voters.some(({ state, listed }) => state === 'unknown' && !listed.is_witness);
  const isQuorumLost = !isBlind && !leader && (2 * present.length <= voters.length || isStuck);
  return { members, leader, term, voters: voters.length, up: up.length, isQuorumLost, unknown, tolerated, limit, isBlind };
}

/**
 * @param {Listed} listed
 * @param {{line: Line | null, peer: Peer | null, isHeard: boolean, isSilent: boolean,
 *   source: Source | null, leaderNode: number | null}} known
 * @returns {State}
 */
function stateOf(listed, { line, peer, isHeard, isSilent, source, leaderNode }) {
  if (listed.role === 'leaving') return 'leaving';
  if (!line) {
    if (isHeard) {
      if (peer?.is_damaged || peer?.needs_snapshot) return 'damaged';
      if (peer?.is_full) return 'full';
      return listed.role === 'learner' ? 'learner' : 'seen';
    }
    if (source?.absence) return source.absence;
    // Nobody is there, or a process or a machine that hangs.
    if (isSilent || source?.line) return source?.error ? 'down' : 'silent';
    return listed.node === leaderNode ? 'seen' : 'unknown';
  }
  if (line.faults.includes('damaged-log') || line.faults.includes('damaged-store')) return 'damaged';
  if (line.faults.includes('full')) return 'full';
  if (line.role === 'leader' && line.node === leaderNode) return 'leader';
  if (isSilent) return 'cut-off';
  if (line.role === 'candidate' || line.role === 'pre-candidate') return 'candidate';
  if (listed.role === 'learner') return 'learner';
  return line.leader === null ? 'no-leader' : 'follower';
}
