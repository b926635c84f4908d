// The log of a member as a strip, in one scale for all members.

import { dress, el } from './dom.js';
import { count, things } from './figures.js';

/** @typedef {import('./cluster.js').Line['log']} Log */

const ENTRIES_MIN = 64;

/** The entries that all strips show: those in which the members differ, and some before. */
export class Scale {
  constructor() {
    this.width = ENTRIES_MIN;
    this.low = 0;
    this.high = ENTRIES_MIN;
  }

  /** @param {{start: number, applied: number, durable: number, end: number}[]} logs */
  follow(logs) {
    if (!logs.length) return;
    const high = Math.max(...logs.map((log) => log.end));
    const low = Math.min(...logs.map((log) => Math.min(log.applied, log.durable)));
    const wanted = Math.max(ENTRIES_MIN, 2 * (high - low));
    // It does not tremble with each write.
    while (this.width < wanted) this.width *= 2;
    while (wanted * 4 <= this.width && ENTRIES_MIN < this.width) this.width /= 2;
    this.low = Math.max(0, high - this.width);
    this.high = Math.max(high, this.low + 1);
  }

  /** @param {number} index */
  percent(index) {
    const part = (index - this.low) / (this.high - this.low);
    return 100 * Math.min(1, Math.max(0, part));
  }
}

/** The places of a log, as the legend and the strip call them. */
export const PLACES = [
  ['end', 'appended'],
  ['committed', 'committed'],
  ['applied', 'applied'],
  ['durable', 'persisted'],
];

export class Strip {
  constructor() {
    this.bars = PLACES.map(([place]) => el('i', { class: `bar-${place}` }));
    this.track = el('div', { class: 'track', role: 'img' }, ...this.bars);
    this.text = el('p', { class: 'places' });
    this.element = el('div', { class: 'strip' }, this.track, this.text);
  }

  /**
   * @param {Log | null} log
   * @param {Scale} scale
   * @param {{name: string, match: number | null, isNow: boolean, lag: number | null}} of `match` and `lag` are
   *   what the leader knows; without `isNow` the log is what it was when it was heard of last
   */
  show(log, scale, { name, match, isNow, lag }) {
    dress(this.element, { 'data-old': !isNow });
    const places = log ?? { start: 0, applied: 0, committed: 0, durable: match ?? 0, end: 0 };
    const from = scale.percent(places.start - 1);
    for (const [at, [place]] of PLACES.entries()) {
      const bar = this.bars[at];
      const to = scale.percent(places[/** @type {'end'} */ (place)]);
      if (!bar) continue;
      bar.style.left = `${from}%`;
      bar.style.width = `${Math.max(0, to - from)}%`;
    }
    let text = 'log position unknown';
    const lacks = lag ? `, ${things(lag, 'entry', 'entries')} behind` : '';
    if (log && !isNow) {
      text = `last seen at index ${count(log.end)}${lacks}`;
    } else if (log) {
      text = `entries ${count(log.start)} to ${count(log.end)}`;
      if (log.durable < log.end) text += `, persisted ${count(log.durable)}`;
      if (log.committed < log.end) text += `, committed ${count(log.committed)}`;
      if (log.applied < log.committed) text += `, applied ${count(log.applied)}`;
      if (log.applied === log.end) text += ', all applied';
    } else if (match !== null) {
      text = `replicated to index ${count(match)} according to the leader${lacks}`;
    }
    dress(this.track, { 'aria-label': `Log of ${name}: ${text}` });
    this.text.textContent = text;
  }
}
