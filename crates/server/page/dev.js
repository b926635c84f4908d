// What only the page of `kontiki dev` has: the servers as processes, and buttons that give them trouble.

import { ConnectionError, messageOf } from './api.js';
import { el, fill } from './dom.js';

/** @typedef {import('./cluster.js').Cluster} Cluster */
/** @typedef {import('./judge.js').Member} Member */

/**
 * A server as its process.
 * @typedef {object} Seat
 * @property {string} name
 * @property {string} endpoint
 * @property {boolean} is_running
 * @property {('paused' | 'cut-off' | 'disk-full')[]} troubles
 */

const LOOK_MS = 1000;

/** @type {[order: string, label: string, tooltip: string, fault: string][]} */
const ACTIONS = [
  ['kill', 'Kill', 'Terminate the process with SIGKILL', ''],
  ['pause', 'Pause', 'Suspend the process', 'paused'],
  ['cut-off', 'Partition', 'Block traffic between this member and its peers; clients can still connect', 'cut-off'],
  ['fill-disk', 'Fill disk', 'Simulate a full disk without using disk space', 'disk-full'],
  ['start', 'Recover', 'Restart the member, or clear its injected faults', ''],
];

export class Dev {
  /** @param {Cluster} cluster */
  constructor(cluster) {
    this.cluster = cluster;
    /** @type {Seat[]} */
    this.seats = [];
    /** Why the last order was not carried out, or why there can be none. */
    this.error = '';
    this.look();
  }

  async look() {
    if (this.cluster.session.signal.aborted) return;
    if (!document.hidden) await this.send('servers');
    setTimeout(() => this.look(), LOOK_MS);
  }

  /** @param {string} path @param {unknown} [body] */
  async send(path, body) {
    try {
      this.seats = await this.cluster.session.ask(new URL(path, this.cluster.home).href, body);
      if (body !== undefined || this.error.startsWith('kontiki dev')) this.error = '';
      for (const { endpoint, is_running, troubles } of this.seats) {
        const source = this.cluster.add(new URL('/', endpoint.includes('://') ? endpoint : `http://${endpoint}`).href);
        source.absence = !is_running ? 'down' : troubles.includes('paused') ? 'silent' : null;
      }
    } catch (error) {
      this.error = error instanceof ConnectionError ? 'kontiki dev has exited, and the cluster has stopped.' : messageOf(error);
    }
    this.cluster.changed();
  }

  /** @param {string} endpoint a URL of a member */
  seatAt(endpoint) {
    return this.seats.find((seat) => endpoint.endsWith(`//${seat.endpoint.replace(/^.*:\/\//, '')}`)) ?? null;
  }

  /**
   * The buttons of a member.
   * @param {Member} member
   * @param {HTMLElement} place
   */
  show({ listed }, place) {
    const seat = this.seatAt(listed.urls?.[0] ?? '') ?? this.seats.find((it) => it.name === listed.name);
    const key = JSON.stringify(seat ?? null);
    if (place.dataset.key === key) return;
    place.dataset.key = key;
    if (!seat) {
      fill(place);
      return;
    }
    const isFaulty = !seat.is_running || 0 < seat.troubles.length;
    const hadFocus = place.contains(document.activeElement);
    // Actions that do not apply are disabled rather than removed, so that no button moves.
    fill(place, ...ACTIONS.map(([order, label, tooltip, fault]) => el('button', {
      type: 'button', class: order === 'start' && isFaulty && 'main', title: tooltip,
      'aria-label': `${label} ${seat.name}`, 'data-order': order,
      disabled: order === 'start' ? !isFaulty : !seat.is_running || seat.troubles.some((it) => it === fault),
      onclick: () => this.send(`orders/${order}/${seat.name}`, null),
    }, label)));
    const target = place.querySelector('.main') ?? place.firstElementChild;
    if (hadFocus && target instanceof HTMLElement) target.focus({ preventScroll: true });
  }
}
