// One watch, across lost connections and changes of the serving member. It resumes at the revision
// after the last one that it has received, so no event is missed or repeated.

import { isTransient } from './api.js';
import { Task } from './task.js';

/** @typedef {import('./store.js').Event} Event */

const RETRY_MS = 700;

/**
 * A stream without events is renewed at this interval while other keys change. Otherwise, compaction
 * would pass the revision from which it resumes.
 */
const RENEW_MS = 5000;

export class Watch {
  /** @type {Task<void>} */
  #stream = new Task(() => this.#onStream());
  /** The member of the stream, and whether it had reached the last revision when the stream was opened. */
  #route = '';
  #retryAt = 0;
  #renewAt = Infinity;

  /**
   * @param {import('./store.js').Store} store
   * @param {{prefix: string, from: number, to: number}} range 0 means now, or no limit
   * @param {(events: Event[]) => void} onChange called with new events, or with none for a new state
   */
  constructor(store, { prefix, from, to }, onChange) {
    this.store = store;
    this.prefix = prefix;
    this.next = to && !from ? 1 : from;
    this.to = to;
    this.onChange = onChange;
    /** @type {'connecting' | 'watching' | 'paused' | 'stopped' | 'finished' | 'failed'} */
    this.state = 'connecting';
  }

  get isActive() {
    return this.state === 'connecting' || this.state === 'watching' || this.state === 'paused';
  }

  /** The cause, in the state `failed`. */
  get error() {
    return this.#stream.error;
  }

  stop() {
    this.#close('stopped');
  }

  /** Opens, moves or closes the stream to match the state of the cluster. */
  update() {
    if (!this.isActive) return;
    const { gateway } = this.store;
    const { serving } = gateway;
    // A partitioned member keeps its streams open, but sends nothing.
    if (!serving?.line || !gateway.isWorking) {
      this.#close(gateway.cluster.isConnecting ? 'connecting' : 'paused');
      return;
    }
    const latest = serving.line.store.revision;
    const now = performance.now();
    // A stream reports its progress only once. If no event marks the end of the range, a new stream does.
    const route = `${serving.base} ${0 < this.to && this.to <= latest}`;
    const isStale = this.#renewAt < now && this.next <= latest;
    if (this.#stream.isPending ? route === this.#route && !isStale : now < this.#retryAt) return;
    this.#route = route;
    this.#renewAt = Infinity;
    this.#stream.run((signal) => this.store.watch(this.prefix, this.next, signal, (events, revision) => {
      // A stream that is still reading history must not be interrupted.
      if (latest <= revision) this.#renewAt = performance.now() + RENEW_MS;
      this.#take(events, revision);
    }));
  }

  /** @param {Event[]} events @param {number} revision */
  #take(events, revision) {
    this.next = Math.max(this.next, revision + 1);
    this.state = 'watching';
    this.onChange(events.filter(({ entry }) => !this.to || entry.changed <= this.to));
    if (this.to && this.to < this.next) this.#close('finished');
  }

  #onStream() {
    const { state, error } = this.#stream;
    if (state === 'idle' || (state === 'pending' && this.state === 'watching')) return;
    this.state = state === 'failed' && !isTransient(error) ? 'failed' : 'connecting';
    this.#retryAt = performance.now() + RETRY_MS;
    this.onChange([]);
  }

  /** @param {Watch['state']} state */
  #close(state) {
    this.#stream.reset();
    this.#retryAt = 0;
    if (this.state === state) return;
    this.state = state;
    this.onChange([]);
  }
}
