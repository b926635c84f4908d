// The owner of the credentials. Every request and timer that works for a user belongs to a session,
// and stops when it ends. The token is kept only in this object.

import { ask, follow } from './api.js';

export class Session {
  #token;
  #ended = new AbortController();

  /** Without arguments, the session is anonymous. */
  constructor(user = '', token = '') {
    this.user = user;
    this.#token = token;
    /** Aborts when the session ends. */
    this.signal = this.#ended.signal;
  }

  end() {
    this.#token = '';
    this.#ended.abort();
  }

  /**
   * Sends a request, and returns its response.
   * @param {string} url
   * @param {unknown} [body] none for a GET
   * @param {AbortSignal} [signal]
   */
  ask(url, body, signal) {
    return ask(url, this.#request(body, signal));
  }

  /**
   * Passes each line of a streaming response to `take`, and returns at its end.
   * @param {string} url
   * @param {unknown[] | undefined} messages none for a GET
   * @param {AbortSignal} signal
   * @param {(line: any) => void} take
   */
  follow(url, messages, signal, take) {
    const body = messages?.map((message) => JSON.stringify(message)).join('\n');
    return follow(url, { ...this.#request(undefined, signal), body }, take);
  }

  /** @param {unknown} body @param {AbortSignal} [signal] */
  #request(body, signal) {
    return {
      token: this.#token,
      body: body === undefined ? undefined : JSON.stringify(body),
      signal: signal ? AbortSignal.any([this.signal, signal]) : this.signal,
    };
  }
}
