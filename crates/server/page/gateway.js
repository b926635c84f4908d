// Chooses the member that serves requests for keys, and sends them to its JSON gateway.
//
// A member's gateway rejects the origins of other members, so a page that a member has served can
// use only that member. The page of `kontiki dev` can use all of them.

import { ApiError, ConnectionError, isTransient } from './api.js';
import { judge } from './judge.js';

/** @typedef {import('./cluster.js').Cluster} Cluster */
/** @typedef {import('./cluster.js').Source} Source */

export class Gateway {
  /** @type {Source | null} */
  #serving = null;

  /**
   * @param {Cluster} cluster
   * @param {() => void} onRejected called when the member rejects the session's credentials
   */
  constructor(cluster, onRejected) {
    this.cluster = cluster;
    this.session = cluster.session;
    this.onRejected = onRejected;
  }

  /** The members that are in contact with a leader, and so have current data. */
  working() {
    const { members, leader } = judge(this.cluster);
    return members.filter(({ line, listed, state }) => leader && line && line.leader !== null
      && !listed.is_witness && state !== 'cut-off' && !line.faults.includes('damaged-store'));
  }

  /** Whether the serving member has current data. */
  get isWorking() {
    const { serving } = this;
    return this.working().some(({ source }) => source === serving);
  }

  /** The serving member, which changes only when a better one is available. */
  get serving() {
    const { sources, home, isMember } = this.cluster;
    if (isMember) return sources.get(home) ?? null;
    const all = [...sources.values()];
    const choices = [this.working().flatMap(({ source }) => source ?? []), all.filter(({ isUp }) => isUp)];
    const best = choices.find(({ length }) => length) ?? [];
    if (!best.some((source) => source === this.#serving)) this.#serving = best[0] ?? this.#serving;
    return this.#serving;
  }

  /**
   * Calls a method, such as `kv/range`.
   * @param {string} path
   * @param {unknown} body
   * @param {AbortSignal} [signal]
   */
  call(path, body, signal) {
    return this.#send(path, (url) => this.session.ask(url, body, signal));
  }

  /**
   * Calls a streaming method.
   * @param {string} path
   * @param {unknown[]} messages
   * @param {AbortSignal} signal
   * @param {(line: any) => void} take
   */
  stream(path, messages, signal, take) {
    return this.#send(path, (url) => this.session.follow(url, messages, signal, take));
  }

  /**
   * Returns a token. Before the login, the members' health is unknown, so they are tried in turn.
   * @param {string} name
   * @param {string} password
   * @returns {Promise<string>}
   */
  async authenticate(name, password) {
    const { sources, home, isMember } = this.cluster;
    const bases = isMember ? [home] : [...sources.values()].filter(({ needsLogin }) => needsLogin).map(({ base }) => base);
    /** @type {unknown} */
    let failure = new ConnectionError('no member is reachable');
    for (const base of bases) {
      try {
        return (await this.session.ask(`${base}v3/auth/authenticate`, { name, password })).token;
      } catch (error) {
        if (!isTransient(error)) throw error;
        failure = error;
      }
    }
    throw failure;
  }

  /**
   * @template T
   * @param {string} path
   * @param {(url: string) => Promise<T>} request
   */
  async #send(path, request) {
    // Just after the page has loaded, no member has responded yet.
    while (!this.serving && this.cluster.isConnecting) {
      await new Promise((wake) => { this.cluster.addEventListener('change', wake, { once: true }); });
    }
    const { serving } = this;
    if (!serving) throw new ConnectionError('no member is reachable');
    try {
      return await request(`${serving.base}v3/${path}`);
    } catch (error) {
      if (error instanceof ApiError && error.needsLogin) this.onRejected();
      throw error;
    }
  }
}
