// The owner of a request's state. A view draws what its tasks hold, and keeps no copy, so it cannot
// show the result of one request under the heading of another.

/**
 * Runs one operation at a time. A new one cancels the previous one and discards its outcome.
 * @template T
 */
export class Task {
  #current = new AbortController();
  #onChange;

  /** @param {() => void} [onChange] called whenever the state has changed */
  constructor(onChange = () => {}) {
    this.#onChange = onChange;
    /** @type {'idle' | 'pending' | 'done' | 'failed'} */
    this.state = 'idle';
    /** The result, in the state `done`. @type {T | undefined} */
    this.value = undefined;
    /** The cause, in the state `failed`. @type {unknown} */
    this.error = undefined;
    /** Resolves when the latest operation has ended. It never rejects. */
    this.settled = Promise.resolve();
  }

  get isPending() {
    return this.state === 'pending';
  }

  /** @param {(signal: AbortSignal) => Promise<T>} operation */
  run(operation) {
    this.#current.abort();
    this.#current = new AbortController();
    const { signal } = this.#current;
    this.#set('pending');
    this.settled = operation(signal).then(
      (value) => { if (!signal.aborted) this.#set('done', value); },
      (error) => { if (!signal.aborted) this.#set('failed', undefined, error); });
    return this.settled;
  }

  /** Cancels the operation, or discards its outcome. */
  reset() {
    this.#current.abort();
    if (this.state !== 'idle') this.#set('idle');
  }

  /** @param {Task<T>['state']} state @param {T} [value] @param {unknown} [error] */
  #set(state, value, error) {
    Object.assign(this, { state, value, error });
    this.#onChange();
  }
}
