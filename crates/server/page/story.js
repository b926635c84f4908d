// What happens in the cluster, told as it is seen: elections, votes, what is cut from a log, who
// goes and comes back.

import { el } from './dom.js';
import { clock, count, things } from './figures.js';
import { isAway } from './judge.js';

/** @typedef {import('./cluster.js').Line} Line */
/** @typedef {import('./judge.js').Verdict} Verdict */
/** @typedef {import('./judge.js').State} State */

const EVENTS_MAX = 60;

/** A member that lacks more entries than this is told of when it has them. */
const LAG_MIN = 20;

const AWAY = new Set(['down', 'silent', 'cut-off']);

export class Story {
  constructor() {
    /** @type {Map<number, {state: State, role: string, isBehind: boolean, name: string}>} */
    this.known = new Map();
    this.events = el('ol', { role: 'log', 'aria-labelledby': 'story' });
    this.empty = el('p', { class: 'empty' }, 'No events since this page was opened. Elections, failures and membership changes appear here.');
    this.element = el('section', { class: 'story', 'aria-labelledby': 'story' },
      el('h2', { id: 'story' }, 'Events'), this.empty, this.events);
  }

  /** @param {string} text */
  tell(text, isMajor = false) {
    this.empty.hidden = true;
    this.events.prepend(el('li', { 'data-major': isMajor }, el('time', {}, clock(Date.now())), text));
    while (EVENTS_MAX < this.events.childElementCount) this.events.lastElementChild?.remove();
  }

  /**
   * What is new in a line of a member.
   * @param {Line | null} before
   * @param {Line} line
   */
  hear(before, line) {
    if (!before) return;
    const { name, term, role } = line;
    /** @param {number} node */
    const named = (node) => line.members.find((member) => member.node === node)?.name ?? `node ${node}`;
    const isNewTerm = before.term < term;
    if (role !== before.role || isNewTerm) {
      if (role === 'pre-candidate') this.tell(`${name} started a pre-vote because it has no leader.`);
      if (role === 'candidate') this.tell(`${name} started an election for term ${count(term)}.`);
    }
    if (line.vote && line.vote !== line.node && (isNewTerm || line.vote !== before.vote)) {
      this.tell(`${name} voted for ${named(line.vote)} in term ${count(term)}.`);
    }
    if (role === 'leader' && (before.role !== 'leader' || isNewTerm)) {
      this.tell(`${name} became leader in term ${count(term)}.`, true);
    }
    const cut = line.log.cut ?? null;
    if (cut && String(cut) !== String(before.log.cut)) {
      const gone = cut[1] - cut[0] + 1;
      this.tell(`${name} truncated ${things(gone, 'conflicting uncommitted entry', 'conflicting uncommitted entries')} from index ${count(cut[0])}.`);
    }
    if (before.log.end < line.log.start - 1) this.tell(`${name} installed a snapshot at index ${count(line.log.start - 1)}.`);
  }

  /** What is new about the members. @param {Verdict} verdict */
  look({ members, leader, isBlind }) {
    if (isBlind) return;
    const isFirst = !this.known.size;
    for (const { listed, state, lag } of members) {
      const { node, name, role } = listed;
      const before = this.known.get(node);
      if (!before) {
        if (!isFirst) this.tell(`${name} joined the cluster as a ${role}.`);
        this.known.set(node, { state, role, isBehind: false, name });
        continue;
      }
      if (before.role === 'learner' && role === 'voter') this.tell(`${name} was promoted to voter.`, true);
      if (AWAY.has(state) && !AWAY.has(before.state)) {
        this.tell(isAway(state) ? `${name} stopped responding.` : `${name} is partitioned from the leader.`, true);
      }
      const isBack = AWAY.has(before.state) && !AWAY.has(state) && state !== 'unknown';
      if (isBack) this.tell(`${name} reconnected${lag ? ` and is ${things(lag, 'entry', 'entries')} behind` : ''}.`, true);
      const isBehind = lag === null ? before.isBehind : before.isBehind ? 0 < lag : LAG_MIN < lag;
      if (leader && before.isBehind && !isBehind && !AWAY.has(state)) this.tell(`${name} caught up.`);
      Object.assign(before, { state, role, isBehind, name });
    }
    for (const [node, { name }] of this.known) {
      if (members.length && !members.some(({ listed }) => listed.node === node)) {
        this.known.delete(node);
        this.tell(`${name} was removed from the cluster.`, true);
      }
    }
  }
}
