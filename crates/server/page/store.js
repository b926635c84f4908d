// Keys and values of the cluster, a page at a time.

import { ApiError, isDenied } from './api.js';
import { endOf, fromBase64, toBase64 } from './bytes.js';
import { Task } from './task.js';

/**
 * A key with its value at some revision.
 * @typedef {object} Entry
 * @property {string} key
 * @property {string} value
 * @property {number} created the revision
 * @property {number} changed the revision
 * @property {number} version how often it was written since it was created
 * @property {string} lease its id, or nothing
 */

/** @typedef {{isPut: boolean, entry: Entry}} Event */

/** @typedef {{start: string, end: string}} Range excludes `end`, which is `\0` if there is no limit */

/** How many keys are asked for at a time. */
const PAGE = 200;

/**
 * @param {any} kv
 * @returns {Entry}
 */
function entry(kv) {
  return {
    key: fromBase64(kv.key ?? ''),
    value: fromBase64(kv.value ?? ''),
    created: Number(kv.create_revision ?? 0),
    changed: Number(kv.mod_revision ?? 0),
    version: Number(kv.version ?? 0),
    lease: kv.lease ?? '',
  };
}

export class Store {
  /** @param {import('./gateway.js').Gateway} gateway */
  constructor(gateway) {
    this.gateway = gateway;
    /** What the user may read, in order, once a listing has been denied. @type {Range[] | null} */
    this.readable = null;
  }

  /**
   * A page of the keys from `from` on that begin with `prefix` and that the user may read.
   * @param {string} prefix
   * @param {string} from
   */
  async keys(prefix, from) {
    const wanted = { start: from || '\0', end: endOf(prefix) };
    // The user may have been granted more.
    if (this.readable) this.readable = await this.#permissions();
    try {
      return await this.#list(wanted);
    } catch (error) {
      if (!isDenied(error)) throw error;
      // The server rejects a range unless the user may read all of it.
      this.readable = await this.#permissions();
      return this.#list(wanted);
    }
  }

  /** @param {Range} wanted */
  async #list(wanted) {
    const page = { keys: /** @type {string[]} */ ([]), isMore: false, revision: Infinity };
    let { start } = wanted;
    for (const range of this.readable ?? [wanted]) {
      if (start < range.start) start = range.start;
      const end = isBefore(range.end, wanted.end) && range.end !== '\0' ? range.end : wanted.end;
      if (!isBefore(start, end)) continue;
      const answer = await this.gateway.call('kv/range', { key: toBase64(start), range_end: toBase64(end), limit: PAGE, keys_only: true });
      for (const { key } of answer.kvs ?? []) page.keys.push(fromBase64(key));
      page.revision = Math.min(page.revision, Number(answer.header?.revision ?? 0));
      page.isMore = answer.more === true;
      if (page.isMore || end === wanted.end) break;
      start = end; // ranges may overlap
    }
    return page;
  }

  /** The ranges that the user's roles may read, in order. */
  async #permissions() {
    const { roles = [] } = await this.gateway.call('auth/user/get', { name: this.gateway.session.user });
    /** @type {Range[]} */
    const ranges = [];
    for (const role of roles) {
      const { perm = [] } = await this.gateway.call('auth/role/get', { role });
      for (const { permType, key = '', range_end } of perm) {
        const start = fromBase64(key);
        if (permType !== 'WRITE') ranges.push({ start, end: range_end ? fromBase64(range_end) : `${start}\0` });
      }
    }
    return ranges.sort((left, right) => (left.start < right.start ? -1 : 1));
  }

  /**
   * A key as it is, or as it was at a revision.
   * @param {string} key
   * @param {AbortSignal} signal
   * @param {{revision?: number, keys_only?: boolean}} [options]
   * @returns {Promise<Entry | null>}
   */
  async get(key, signal, options) {
    const answer = await this.gateway.call('kv/range', { key: toBase64(key), ...options }, signal);
    return answer.kvs?.length ? entry(answer.kvs[0]) : null;
  }

  /**
   * Writes a key if it is still as `last` says; without `last`, if it is not there. False if it has
   * changed meanwhile.
   * @param {string} key
   * @param {string} value
   * @param {Entry | null} last
   */
  async put(key, value, last) {
    const answer = await this.gateway.call('kv/txn', {
      compare: [{ key: toBase64(key), target: 'MOD', mod_revision: last?.changed ?? 0 }],
      success: [{ request_put: { key: toBase64(key), value: toBase64(value), lease: last?.lease || 0 } }],
    });
    return answer.succeeded === true;
  }

  /**
   * Deletes a key if it is still as `last` says.
   * @param {Entry} last
   */
  async delete(last) {
    const answer = await this.gateway.call('kv/txn', {
      compare: [{ key: toBase64(last.key), target: 'MOD', mod_revision: last.changed }],
      success: [{ request_delete_range: { key: toBase64(last.key) } }],
    });
    return answer.succeeded === true;
  }

  /**
   * How long a lease has left, in seconds.
   * @param {string} id
   */
  async timeLeft(id) {
    const answer = await this.gateway.call('lease/timetolive', { ID: id });
    return { left: Number(answer.TTL ?? 0), granted: Number(answer.grantedTTL ?? 0) };
  }

  /**
   * Watches the keys that begin with `prefix`. Returns when the server ends the stream.
   * @param {string} prefix
   * @param {number} from the first revision, or 0 for the next one
   * @param {AbortSignal} signal
   * @param {(events: Event[], revision: number) => void} take all events up to `revision` have been
   *   passed. It is also called without events, when the watch starts and when it has caught up.
   */
  async watch(prefix, from, signal, take) {
    const create_request = { key: toBase64(prefix || '\0'), range_end: toBase64(endOf(prefix)), start_revision: from };
    await this.gateway.stream('watch', [{ create_request }, { progress_request: {} }], signal, ({ result }) => {
      if (result.canceled) {
        const compacted = Number(result.compact_revision ?? 0);
        throw new ApiError(compacted
          ? `revisions before ${compacted} have been compacted; start at revision ${compacted} or later`
          : result.cancel_reason ?? 'the server canceled the watch', 0);
      }
      /** @type {Event[]} */
      const events = (result.events ?? []).map((/** @type {any} */ event) => ({ isPut: event.type !== 'DELETE', entry: entry(event.kv) }));
      // The first response has the current revision, although the history is still to come.
      take(events, result.created && from ? from - 1 : events.at(-1)?.entry.changed ?? Number(result.header?.revision ?? 0));
    });
  }
}

/** Whether `key` comes before the end of a range. @param {string} key @param {string} end */
const isBefore = (key, end) => end === '\0' || key < end;

/**
 * The part of a key up to its next slash. One at the beginning belongs to what follows.
 * @param {string} rest
 */
export function firstOf(rest) {
  const slash = rest.indexOf('/', 1);
  return slash < 0 ? rest : rest.slice(0, slash + 1);
}

/**
 * A folder of the tree: what the keys below `prefix` have up to their next slash.
 * @typedef {{name: string, path: string, folder: Folder | null, revision: number}} Child `revision` is when the
 *   range between the previous child and this one was read
 */
export class Folder {
  /**
   * @param {Store} store
   * @param {string} prefix
   */
  constructor(store, prefix) {
    this.store = store;
    this.prefix = prefix;
    /** @type {Child[]} */
    this.children = [];
    this.isOpen = false;
    this.isDone = false;
    /** When the range after the last child was read. */
    this.revision = 0;
    /** Where the next page begins. */
    this.next = prefix;
    /** @type {Task<void>} */
    this.reading = new Task();
  }

  /** Reads the next page, if there is one. A folder in it costs no more than that, however much it holds. */
  more() {
    if (this.reading.isPending || this.isDone) return this.reading.settled;
    return this.reading.run(async () => {
      this.merge(this.next, await this.store.keys(this.prefix, this.next));
    });
  }

  /** Marks everything below this folder as outdated, and forgets failed reads. */
  invalidate() {
    this.revision = 0;
    if (this.reading.state === 'failed') this.reading.reset();
    for (const child of this.children) {
      child.revision = 0;
      child.folder?.invalidate();
    }
  }

  /**
   * Reads a range of children again, including the gaps around them.
   * @param {number} first the index of the first child
   * @param {number} last the index of the last child
   */
  refresh(first, last) {
    const [previous, final] = [this.children[first - 1], this.children[last]];
    const until = final && (last < this.children.length - 1 || !this.isDone) ? final.path : null;
    const read = async () => {
      /** @type {string | null} */
      let from = previous ? after(previous) : this.prefix;
      // Each request yields at least one child, which is enough to fill the range again.
      for (let left = last - first + 2; from !== null && 0 < left; left -= 1) {
        from = this.merge(from, await this.store.keys(this.prefix, from));
        if (from !== null && (until === null ? this.next <= from : until < from)) return;
      }
    };
    // After a failure the children remain outdated, so the tree tries again.
    return this.reading.isPending ? this.reading.settled : this.reading.run(read);
  }

  /**
   * Replaces the children in the range that a page covers. Returns where the next page begins, or
   * null after the last one.
   * @param {string} from
   * @param {{keys: string[], isMore: boolean, revision: number}} page
   */
  merge(from, { keys, isMore, revision }) {
    const old = new Map(this.children.filter(({ path }) => from <= path).map((child) => [child.path, child]));
    /** @type {Child[]} */
    const found = [];
    for (const key of keys) {
      const name = firstOf(key.slice(this.prefix.length));
      const path = this.prefix + name;
      if (found.at(-1)?.path === path) continue;
      const isKey = path === key && !/.\/$/s.test(name);
      const child = old.get(path) ?? { name, path, folder: isKey ? null : new Folder(this.store, path) };
      found.push(Object.assign(child, { revision }));
    }
    const last = found.at(-1);
    const next = isMore && last ? after(last) : null;
    const rest = next === null ? [] : [...old.values()].filter(({ path }) => next <= path);
    this.children = this.children.filter(({ path }) => path < from).concat(found, rest);
    if (!rest.length) {
      this.isDone = next === null;
      this.next = last ? after(last) : from;
      this.revision = revision;
    }
    return next;
  }
}

/** The first key after a child and everything below it. @param {Child} child */
const after = ({ path, folder }) => (folder ? endOf(path) : `${path}\0`);
