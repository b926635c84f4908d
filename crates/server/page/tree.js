// The keys as a tree. Only the rows that are seen are in the page, and only what comes near is read.

import { isTransient, messageOf } from './api.js';
import { showKey } from './bytes.js';
import { dress, el, fill } from './dom.js';
import { Folder } from './store.js';

/** @typedef {import('./store.js').Store} Store */
/** @typedef {import('./store.js').Child} Child */
/** @typedef {{depth: number, parent: Folder, child: Child | null}} Row a row without a child stands for what is not read yet */

const ROW_HEIGHT = 28;

/** Rows beyond the edge that are there already. */
const MARGIN = 12;

/** The minimum interval between refreshes. */
const REFRESH_MS = 500;

export class Tree {
  /**
   * @param {Store} store
   * @param {() => string | null} chosen the key that is open
   * @param {(key: string) => void} choose
   */
  constructor(store, chosen, choose) {
    this.store = store;
    this.choose = choose;
    this.root = new Folder(store, '');
    /** @type {Row[]} */
    this.rows = [];
    /** The row that the keyboard is at. */
    this.at = 0;
    this.chosen = chosen;
    /** The earliest time for the next refresh. */
    this.refreshAt = 0;
    this.space = el('div', { class: 'space', role: 'none' });
    this.element = el('div', {
      class: 'tree', role: 'tree', tabindex: 0, 'aria-label': 'Keys',
      onscroll: () => this.draw(),
      onclick: (/** @type {MouseEvent} */ { clientY }) => {
        const at = Math.floor((clientY - this.space.getBoundingClientRect().top) / ROW_HEIGHT);
        if (!this.rows[at]) return;
        this.at = at;
        this.open(at);
      },
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.press(event),
    }, this.space);
    new ResizeObserver(() => this.draw()).observe(this.element);
  }

  /** Shows the keys that begin with `prefix`. @param {string} prefix */
  async show(prefix) {
    this.store.readable = null; // the user's permissions may have changed
    this.root = new Folder(this.store, prefix);
    this.root.isOpen = true;
    this.rows = [];
    this.at = 0;
    this.element.scrollTop = 0;
    this.lay();
    await this.root.more();
    this.lay();
  }

  /** Reads the keys again, but keeps the open folders and the position. Other rows follow when they come into view. */
  reload() {
    this.store.readable = null; // the user's permissions may have changed
    this.root.invalidate();
    this.draw();
    return this.refresh(Infinity);
  }

  /**
   * Refreshes the tree if it is older than `revision`, at a limited rate. Unlike a watch, this costs
   * the same at any write rate and transfers no values.
   * @param {number} revision
   */
  async follow(revision) {
    const start = performance.now();
    if (start < this.refreshAt) return;
    this.refreshAt = Infinity;
    const hasRead = this.retry() || await this.refresh(revision);
    const end = performance.now();
    this.refreshAt = hasRead ? end + Math.max(REFRESH_MS, end - start) : 0;
  }

  /** Requests the pages again that an outage has kept from loading. Returns whether there were any. */
  retry() {
    const failed = this.rows.filter(({ child, parent }) => !child && isTransient(parent.reading.error));
    for (const { parent } of failed) parent.reading.reset();
    if (failed.length) this.draw();
    return 0 < failed.length;
  }

  /**
   * Reads the visible rows again if they are older than `revision`. Returns whether any were.
   * @param {number} revision
   */
  async refresh(revision) {
    const { first, last } = this.visible();
    /** The visible children of each folder. @type {Map<Folder, Child[]>} */
    const folders = new Map(this.root.children.length ? [] : [[this.root, []]]);
    for (const { parent, child } of this.rows.slice(first, last)) {
      if (!child) continue;
      folders.set(parent, [...folders.get(parent) ?? [], child]);
      if (child.folder?.isOpen && !child.folder.children.length) folders.set(child.folder, []);
    }
    let hasRead = false;
    for (const [folder, children] of folders) {
      await folder.reading.settled;
      const indexes = children.map((child) => folder.children.indexOf(child)).filter((at) => 0 <= at);
      const showsEnd = folder.isDone && folder.children.at(-1) === children.at(-1);
      if (!children.some((child) => child.revision < revision) && !(showsEnd && folder.revision < revision)) continue;
      await folder.refresh(indexes[0] ?? 0, indexes.at(-1) ?? 0);
      hasRead = true;
    }
    if (hasRead) this.lay();
    return hasRead;
  }

  /** Computes the rows anew. */
  lay() {
    /** @type {Row[]} */
    const rows = [];
    /** @param {Folder} folder @param {number} depth */
    const add = (folder, depth) => {
      for (const child of folder.children) {
        rows.push({ depth, parent: folder, child });
        if (child.folder?.isOpen) add(child.folder, depth + 1);
      }
      if (!folder.isDone) rows.push({ depth, parent: folder, child: null });
    };
    add(this.root, 0);
    // The cursor and the top of the viewport stay on their keys when rows above them change.
    /** @param {number} at */
    const moved = (at) => {
      const child = this.rows[at]?.child;
      const found = child ? rows.findIndex((row) => row.child === child) : -1;
      return found < 0 ? at : found;
    };
    const { scrollTop } = this.element;
    const top = Math.floor(scrollTop / ROW_HEIGHT);
    const shift = scrollTop ? moved(top) - top : 0;
    this.at = Math.min(moved(this.at), Math.max(0, rows.length - 1));
    this.rows = rows;
    this.space.style.height = `${rows.length * ROW_HEIGHT}px`;
    if (shift) this.element.scrollTop = scrollTop + shift * ROW_HEIGHT;
    this.draw();
  }

  /** The range of rows in or near the viewport. */
  visible() {
    const { scrollTop, clientHeight } = this.element;
    const first = Math.max(0, Math.floor(scrollTop / ROW_HEIGHT) - MARGIN);
    const last = Math.min(this.rows.length, Math.ceil((scrollTop + clientHeight) / ROW_HEIGHT) + MARGIN);
    return { first, last };
  }

  draw() {
    const { first, last } = this.visible();
    const shown = [];
    for (let at = first; at < last; at += 1) {
      const row = this.rows[at];
      if (!row) continue;
      if (!row.child && row.parent.reading.state !== 'failed') this.fetch(row.parent);
      shown.push(this.drawn(row, at));
    }
    if (!this.rows.length) shown.push(el('p', { class: 'empty none' }, this.emptyText()));
    // One that is the same stays: it may be where a button of the mouse was pressed.
    fill(this.space, ...shown);
    const isThere = first <= this.at && this.at < last;
    dress(this.element, { 'aria-activedescendant': isThere ? `row-${this.at}` : null });
  }

  emptyText() {
    if (this.store.readable) return 'No keys that you may read.';
    return this.root.prefix ? 'No keys match this prefix.' : 'The store is empty.';
  }

  /** @param {Folder} folder */
  fetch(folder) {
    if (folder.reading.isPending) return;
    folder.more().then(() => this.lay());
  }

  /** The element of a row, the old one if nothing has changed. @param {Row} row @param {number} at */
  drawn(row, at) {
    const made = this.made(row, at);
    const old = document.getElementById(made.id);
    return old?.isEqualNode(made) ? old : made;
  }

  /** @param {Row} row @param {number} at */
  made({ depth, parent, child }, at) {
    const folder = child?.folder ?? null;
    const error = parent.reading.state === 'failed' && `Cannot list keys: ${messageOf(parent.reading.error)}; click to retry`;
    const text = child ? showKey(child.name) || '(exact match)' : error || 'Loading…';
    const made = el('div', {
      class: 'row', id: `row-${at}`, role: 'treeitem', 'aria-level': depth + 1,
      'aria-expanded': folder ? String(folder.isOpen) : null,
      'aria-selected': String(child !== null && !folder && child.path === this.chosen()),
      'data-at': at === this.at, 'data-kind': folder ? 'folder' : child ? 'key' : error ? 'error' : 'reading',
      'data-unnamed': child?.name === '', title: child ? showKey(child.path) : error,
    }, text);
    made.style.top = `${at * ROW_HEIGHT}px`;
    made.style.paddingLeft = `${depth * 16 + 24}px`;
    return made;
  }

  /** Opens or closes a folder, shows a key, or tries again. @param {number} at */
  open(at) {
    const row = this.rows[at];
    if (!row) return;
    if (!row.child) {
      if (!row.parent.reading.isPending) row.parent.reading.reset();
    } else if (row.child.folder) {
      row.child.folder.isOpen = !row.child.folder.isOpen;
    } else {
      this.choose(row.child.path);
    }
    this.lay();
  }

  /** @param {KeyboardEvent} event */
  press(event) {
    const row = this.rows[this.at];
    const folder = row?.child?.folder ?? null;
    const page = Math.max(1, Math.floor(this.element.clientHeight / ROW_HEIGHT) - 1);
    /** @type {Record<string, () => void>} */
    const moves = {
      ArrowDown: () => this.move(this.at + 1),
      ArrowUp: () => this.move(this.at - 1),
      PageDown: () => this.move(this.at + page),
      PageUp: () => this.move(this.at - page),
      Home: () => this.move(0),
      End: () => this.move(this.rows.length - 1),
      Enter: () => this.open(this.at),
      ' ': () => this.open(this.at),
      ArrowRight: () => {
        if (folder?.isOpen) this.move(this.at + 1);
        else if (folder) this.open(this.at);
      },
      ArrowLeft: () => {
        if (folder?.isOpen) this.open(this.at);
        else this.move(this.rows.findIndex((it) => it.child?.folder === row?.parent));
      },
    };
    const move = moves[event.key];
    if (!move || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    move();
  }

  /** @param {number} to */
  move(to) {
    this.at = Math.min(Math.max(0, to), Math.max(0, this.rows.length - 1));
    const top = this.at * ROW_HEIGHT;
    const { scrollTop, clientHeight } = this.element;
    if (top < scrollTop) this.element.scrollTop = top;
    if (scrollTop + clientHeight < top + ROW_HEIGHT) this.element.scrollTop = top + ROW_HEIGHT - clientHeight;
    this.draw();
  }
}
