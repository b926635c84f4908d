// What changes, as it happens, or what has changed between two revisions.

import { messageOf } from './api.js';
import { asText, readKey, showKey, truncate } from './bytes.js';
import { markInvisible } from './code.js';
import { el, fill } from './dom.js';
import { count, things } from './figures.js';
import { Watch } from './watch.js';

/** @typedef {import('./store.js').Store} Store */
/** @typedef {import('./store.js').Event} Event */

/** @typedef {{revision: number, kind: string, key: string, preview: string}} Change */

/** The number of changes on a page. */
const PAGE = 500;

/** Limits the memory of a watch that runs for long. */
const CHANGES_MAX = 100_000;

const PREVIEW = 200;

export class Changes {
  /** @param {Store} store */
  constructor(store) {
    this.store = store;
    /** @type {Watch | null} */
    this.watch = null;
    /** Why the form's range was not accepted. */
    this.refusal = '';
    /** The oldest first. @type {Change[]} */
    this.changes = [];
    /** The number of older changes that were discarded. */
    this.dropped = 0;
    /** The end of the page in `changes`, or null while the page follows the newest change. @type {number | null} */
    this.end = null;
    /** The rows of the page. @type {Map<Change, HTMLElement>} */
    this.rows = new Map();
    this.prefix = el('input', { id: 'watch-prefix', type: 'search', autocomplete: 'off', spellcheck: 'false', placeholder: 'all keys' });
    this.from = el('input', { id: 'watch-from', inputmode: 'numeric', pattern: '[0-9]*', placeholder: 'now', autocomplete: 'off' });
    this.to = el('input', { id: 'watch-to', inputmode: 'numeric', pattern: '[0-9]*', placeholder: 'no limit', autocomplete: 'off' });
    this.status = el('p', { class: 'note', role: 'status' });
    this.events = el('ol', { class: 'events', 'aria-label': 'Changes, newest first' });
    this.toggle = el('button', { class: 'main' }, 'Watch');
    this.newer = el('button', { type: 'button', onclick: () => this.turn(PAGE) }, 'Newer');
    this.older = el('button', { type: 'button', onclick: () => this.turn(-PAGE) }, 'Older');
    this.position = el('span', { class: 'empty' });
    this.pages = el('nav', { class: 'buttons pages', 'aria-label': 'Pages of changes' }, this.newer, this.older, this.position);
    this.element = el('div', { class: 'changes' },
      el('form', {
        class: 'find wide',
        onsubmit: (/** @type {SubmitEvent} */ event) => {
          event.preventDefault();
          if (this.watch?.isActive) this.watch.stop();
          else this.start();
        },
      },
      el('div', {}, el('label', { for: 'watch-prefix' }, 'Key prefix'), this.prefix),
      el('div', { class: 'short' }, el('label', { for: 'watch-from' }, 'From revision'), this.from),
      el('div', { class: 'short' }, el('label', { for: 'watch-to' }, 'To revision'), this.to),
      this.toggle),
      this.status, this.pages, this.events);
    this.draw();
  }

  start() {
    const from = Number(this.from.value);
    const to = Number(this.to.value);
    const first = Math.max(from, 1);
    this.refusal = this.to.value && to < first ? `The end revision must be at least ${first}.` : '';
    this.changes = [];
    this.dropped = 0;
    this.end = null;
    this.watch = this.refusal ? null : new Watch(this.store, { prefix: readKey(this.prefix.value), from, to }, (events) => this.add(events));
    this.draw();
    this.update();
  }

  update() {
    this.watch?.update();
  }

  /** @param {Event[]} events */
  add(events) {
    for (const { isPut, entry } of events) {
      const kind = !isPut ? 'deleted' : entry.version === 1 ? 'created' : 'updated';
      this.changes.push({ revision: entry.changed, kind, key: entry.key, preview: preview(entry.value) });
    }
    const { length } = this.changes.splice(0, this.changes.length - CHANGES_MAX);
    this.dropped += length;
    if (this.end !== null) this.end = Math.max(1, this.end - length);
    this.draw();
  }

  /** @param {number} by */
  turn(by) {
    const end = (this.end ?? this.changes.length) + by;
    this.end = end < this.changes.length ? end : null;
    this.draw();
  }

  draw() {
    const { watch, changes, dropped, refusal } = this;
    fill(this.toggle, watch?.isActive ? 'Stop' : 'Watch');
    for (const input of [this.prefix, this.from, this.to]) input.readOnly = watch?.isActive ?? false;
    const discarded = dropped ? ` The oldest ${count(dropped)} were discarded; to see them, list the changes up to revision ${changes[0]?.revision}.` : '';
    fill(this.status, refusal || describe(watch, things(dropped + changes.length, 'change')) + discarded);
    this.status.dataset.fault = String(refusal !== '' || watch?.state === 'failed' || watch?.state === 'paused');

    const end = this.end ?? changes.length;
    const start = Math.max(0, end - PAGE);
    this.pages.hidden = changes.length <= PAGE;
    this.newer.disabled = end === changes.length;
    this.older.disabled = start === 0;
    fill(this.position, `Changes ${count(dropped + start + 1)} to ${count(dropped + end)}, newest first`);
    this.drawRows(changes.slice(start, end));
  }

  /** Rows that remain are not touched, so that they keep the focus and the selection. @param {Change[]} page */
  drawRows(page) {
    const rows = new Map(page.map((change) => [change, this.rows.get(change) ?? row(change)]));
    for (const [change, element] of this.rows) if (!rows.has(change)) element.remove();
    /** @type {HTMLElement | null} */
    let below = null;
    for (const element of rows.values()) {
      if (!element.parentNode) this.events.insertBefore(element, below);
      below = element;
    }
    this.rows = rows;
  }
}

/** @param {Watch | null} watch @param {string} changes how many it has received */
function describe(watch, changes) {
  if (!watch) return 'No active watch. Leave both revisions empty to watch for new changes.';
  return {
    connecting: `Connecting. ${changes} so far.`,
    watching: `Watching. ${changes} so far.`,
    paused: `Paused after ${changes}. The watch resumes where it left off when the member is available again.`,
    stopped: `Stopped after ${changes}.`,
    finished: `Finished. ${changes} up to revision ${count(watch.to)}.`,
    failed: `The watch failed after ${changes}: ${messageOf(watch.error)}.`,
  }[watch.state];
}

/** @param {Change} change */
function row({ revision, kind, key, preview }) {
  return el('li', { 'data-kind': kind },
    el('span', { class: 'revision' }, count(revision)), el('span', { class: 'kind' }, kind),
    el('a', { class: 'mono key-name', href: `#/keys?key=${encodeURIComponent(showKey(key))}` }, showKey(key) || '(empty)'),
    el('span', { class: 'mono preview' }, markInvisible(preview)));
}

/** The start of a value on one line. @param {string} value */
function preview(value) {
  const part = truncate(value, PREVIEW);
  const shown = asText(part)?.replace(/\r?\n[ \t]*/g, ' ↵ ') ?? showKey(part);
  return part.length < value.length ? `${shown} …` : shown;
}
