// Keys and values of the cluster, a page at a time.

import { ApiError, ask, follow } from './api.js';
import { endOf, fromBase64, toBase64 } from './bytes.js';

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

/** @typedef {{isPut: boolean, entry: Entry, before: Entry | null}} Event */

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
  /** @param {() => string} base where the server is that is asked */
  constructor(base) {
    this.base = base;
  }

  /**
   * @param {string} path
   * @param {unknown} body
   */
  call(path, body) {
    return ask(`${this.base()}v3/${path}`, body);
  }

  /**
   * Keys from `from` on that begin with `prefix`, without their values.
   * @param {string} prefix
   * @param {string} from
   */
  async keys(prefix, from) {
    const answer = await this.call('kv/range', {
      key: toBase64(from || '\0'), range_end: toBase64(endOf(prefix)), limit: PAGE, keys_only: true,
    });
    /** @type {string[]} */
    const keys = (answer.kvs ?? []).map((/** @type {{key: string}} */ kv) => fromBase64(kv.key));
    return { keys, isMore: answer.more === true, revision: Number(answer.header?.revision ?? 0) };
  }

  /**
   * A key as it is, or as it was at a revision.
   * @param {string} key
   * @param {number} [revision]
   * @returns {Promise<Entry | null>}
   */
  async get(key, revision = 0) {
    const answer = await this.call('kv/range', { key: toBase64(key), revision });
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
    const answer = await this.call('kv/txn', {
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
    const answer = await this.call('kv/txn', {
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
    const answer = await this.call('lease/timetolive', { ID: id });
    return { left: Number(answer.TTL ?? 0), granted: Number(answer.grantedTTL ?? 0) };
  }

  /**
   * Hands over events of keys that begin with `prefix`, from a revision on if one is given. Returns when
   * the server ends it.
   * @param {string} prefix
   * @param {number} from
   * @param {AbortSignal} signal
   * @param {(events: Event[], revision: number) => void} take gets none when the watch has begun
   */
  async watch(prefix, from, signal, take) {
    const create_request = {
      key: toBase64(prefix || '\0'), range_end: toBase64(endOf(prefix)), start_revision: from, prev_kv: true,
    };
    await follow(`${this.base()}v3/watch`, { create_request }, signal, ({ result }) => {
      if (result.canceled) {
        const compacted = Number(result.compact_revision ?? 0);
        throw new ApiError(compacted
          ? `revisions before ${compacted} have been compacted; start at revision ${compacted} or later`
          : result.cancel_reason ?? 'the server canceled the watch', 0);
      }
      take((result.events ?? []).map((/** @type {any} */ event) => ({
        isPut: event.type !== 'DELETE',
        entry: entry(event.kv),
        before: event.prev_kv ? entry(event.prev_kv) : null,
      })), Number(result.header?.revision ?? 0));
    });
  }
}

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
    this.error = '';
    /** Where the next page begins. */
    this.next = prefix;
    /** @type {Promise<void> | null} */
    this.loading = null;
  }

  /** Reads the next page, if there is one. A folder in it costs no more than that, however much it holds. */
  more() {
    this.loading ??= this.read().finally(() => {
      this.loading = null;
    });
    return this.loading;
  }

  async read() {
    if (this.isDone) return;
    let page;
    try {
      page = await this.store.keys(this.prefix, this.next);
      this.error = '';
    } catch (error) {
      const why = error instanceof Error ? error.message : String(error);
      this.error = /permission denied/.test(why) ? 'Permission denied; enter a longer key prefix' : `${why}; click to retry`;
      return;
    }
    this.merge(this.next, page);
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
    this.loading ??= read().catch(() => {}).finally(() => {
      this.loading = null;
    });
    return this.loading;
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
