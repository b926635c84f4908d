// HTTP requests to a server, with JSON responses or streams of JSON lines.

/** @typedef {{token: string, body: string | undefined, signal: AbortSignal}} Request a GET if it has no body */

/** Longer than the server's own time limit, so that it applies only to a server that hangs. */
const TIMEOUT_MS = 20_000;

/** The prefixes that gRPC and etcd put before a message. */
const PREFIXES = /^(rpc error: code = \w+ desc = |etcdserver: |mvcc: )+/;

/** A request has failed. */
export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status the HTTP status, or 0 if there is none
   */
  constructor(message, status) {
    super(message.replace(PREFIXES, ''));
    this.status = status;
  }

  /** Whether the token is missing or no longer valid. */
  get needsLogin() {
    return this.status === 401 || /^(user name is empty|invalid auth token|revision of auth store is old)/.test(this.message);
  }

  get isDenied() {
    return this.message === 'permission denied';
  }

  /** Whether the same request may succeed later, or on another member. @returns {boolean} */
  get isTransient() {
    return this instanceof ConnectionError || this.status === 503 || this.status === 504;
  }
}

/** The server could not be reached, or the connection was lost. */
export class ConnectionError extends ApiError {
  /** @param {string} message */
  constructor(message) {
    super(message, 0);
  }
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** @param {unknown} error */
export const isTransient = (error) => error instanceof ApiError && error.isTransient;

/** @param {unknown} error */
export const isDenied = (error) => error instanceof ApiError && error.isDenied;

/**
 * Waits for a network operation, whose errors browsers do not describe.
 * @template T
 * @param {Promise<T>} operation
 * @param {AbortSignal} signal
 * @param {string} failure
 */
async function network(operation, signal, failure) {
  try {
    const result = await operation;
    signal.throwIfAborted();
    return result;
  } catch (error) {
    if (!signal.aborted) throw new ConnectionError(failure);
    throw signal.reason?.name === 'TimeoutError' ? new ConnectionError('the request timed out') : error;
  }
}

/** @param {string} url @param {Request} request */
async function send(url, { token, body, signal }) {
  /** @type {Record<string, string>} */
  const headers = {};
  if (body !== undefined) headers['content-type'] = 'application/json';
  if (token) headers.authorization = token;
  const method = body === undefined ? 'GET' : 'POST';
  const sent = fetch(url, { method, headers, body: body ?? null, signal, credentials: 'omit', cache: 'no-store' });
  const response = await network(sent, signal, 'the server is unreachable');
  if (response.ok) return response;
  const text = await network(response.text(), signal, 'the connection was lost');
  throw new ApiError(reason(text) || response.statusText, response.status);
}

/** @param {string} text */
function reason(text) {
  try {
    const said = JSON.parse(text);
    return String(said.message ?? said.error?.message ?? said.error ?? text);
  } catch {
    return text.trim();
  }
}

/**
 * Sends a request, and returns its response.
 * @param {string} url
 * @param {Request} request
 * @returns {Promise<any>}
 */
export async function ask(url, request) {
  const signal = AbortSignal.any([request.signal, AbortSignal.timeout(TIMEOUT_MS)]);
  const response = await send(url, { ...request, signal });
  return JSON.parse(await network(response.text(), signal, 'the connection was lost'));
}

/**
 * Passes each line of a streaming response to `take`, and returns at its end.
 * @param {string} url
 * @param {Request} request
 * @param {(line: any) => void} take
 */
export async function follow(url, request, take) {
  const response = await send(url, request);
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  try {
    for (;;) {
      const piece = await network(reader.read(), request.signal, 'the connection was lost');
      if (piece.done) return;
      const lines = (rest + piece.value).split('\n');
      rest = lines.pop() ?? '';
      for (const line of lines.filter(Boolean)) {
        request.signal.throwIfAborted();
        const said = JSON.parse(line);
        if (said.error) throw new ApiError(reason(line), said.error.http_code ?? 0);
        take(said);
      }
    }
  } finally {
    // The server keeps the stream of a canceled watch open, which would occupy a connection.
    reader.cancel().catch(() => {});
  }
}
