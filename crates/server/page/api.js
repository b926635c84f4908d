// Requests to a server: the same JSON API that everybody uses, and streams of lines.

/** What a server has refused, or that it does not answer. */
export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status 0 if there was no answer
   */
  constructor(message, status) {
    super(message);
    this.status = status;
  }

  /** Whether somebody has to log in for it. */
  get needsLogin() {
    return this.status === 401 || /user name is empty|invalid auth token/.test(this.message);
  }
}

/** The server could not be reached, or the connection was lost. */
export class ConnectionError extends ApiError {
  /** @param {string} message */
  constructor(message) {
    super(message, 0);
  }
}

/** Who is logged in, for as long as this page is open, and nowhere else. */
export const session = {
  user: '',
  token: '',
};

/** @param {boolean} hasBody */
function headers(hasBody) {
  /** @type {Record<string, string>} */
  const all = {};
  if (hasBody) all['content-type'] = 'application/json';
  if (session.token) all.authorization = session.token;
  return all;
}

/**
 * @param {string} url
 * @param {unknown} body none for a GET
 * @param {AbortSignal} [signal]
 */
async function send(url, body, signal) {
  /** @type {RequestInit} */
  const request = { headers: headers(body !== undefined), credentials: 'omit', cache: 'no-store' };
  if (signal) request.signal = signal;
  if (body !== undefined) Object.assign(request, { method: 'POST', body: JSON.stringify(body) });
  let answer;
  try {
    answer = await fetch(url, request);
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ConnectionError('the server is unreachable');
  }
  if (answer.ok) return answer;
  const text = await answer.text();
  throw new ApiError(reason(text) || answer.statusText, answer.status);
}

/** @param {string} text */
function reason(text) {
  try {
    const said = JSON.parse(text);
    return String(said.message ?? said.error?.message ?? said.error ?? text).replace(/^etcdserver: /, '');
  } catch {
    return text.trim();
  }
}

/**
 * One question, one answer.
 * @param {string} url
 * @param {unknown} [body]
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export async function ask(url, body, signal) {
  return (await send(url, body, signal)).json();
}

/**
 * Hands over each line of an answer as it comes. Returns at its end.
 * @param {string} url
 * @param {unknown} body
 * @param {AbortSignal} signal
 * @param {(line: any) => void} take
 */
export async function follow(url, body, signal, take) {
  const answer = await send(url, body, signal);
  if (!answer.body) return;
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    let piece;
    try {
      piece = await reader.read();
    } catch (error) {
      if (signal.aborted) throw error;
      throw new ConnectionError('the connection was lost');
    }
    if (piece.done) return;
    const lines = (rest + piece.value).split('\n');
    rest = lines.pop() ?? '';
    for (const line of lines) {
      if (!line) continue;
      const said = JSON.parse(line);
      if (said.error) throw new ApiError(reason(line), 0);
      take(said);
    }
  }
}
