// What changes, as it happens, or what has changed between two revisions.

import { ConnectionError } from './api.js';
import { asText, readKey, showKey, truncate } from './bytes.js';
import { markInvisible } from './code.js';
import { el } from './dom.js';
import { count, things } from './figures.js';

/** @typedef {import('./store.js').Store} Store */
/** @typedef {import('./store.js').Event} Event */

/** Older ones leave the page: it is no archive. */
const EVENTS_MAX = 500;

const PREVIEW = 200;

export class Changes {
  /** @param {Store} store */
  constructor(store) {
    this.store = store;
    this.ended = new AbortController();
    this.prefix = el('input', { id: 'watch-prefix', type: 'search', autocomplete: 'off', spellcheck: 'false', placeholder: 'all keys' });
    this.from = el('input', { id: 'watch-from', inputmode: 'numeric', pattern: '[0-9]*', placeholder: 'now', autocomplete: 'off' });
    this.to = el('input', { id: 'watch-to', inputmode: 'numeric', pattern: '[0-9]*', placeholder: 'no limit', autocomplete: 'off' });
    this.status = el('p', { class: 'note', role: 'status' });
    this.events = el('ol', { class: 'events', 'aria-label': 'Changes, newest first' });
    this.toggle = el('button', { class: 'main' }, 'Watch');
    this.seen = 0;
    this.isOn = false;
    this.element = el('div', { class: 'changes' },
      el('form', {
        class: 'find wide',
        onsubmit: (/** @type {SubmitEvent} */ event) => {
          event.preventDefault();
          if (this.isOn) this.stop();
          else this.start();
        },
      },
      el('div', {}, el('label', { for: 'watch-prefix' }, 'Key prefix'), this.prefix),
      el('div', { class: 'short' }, el('label', { for: 'watch-from' }, 'From revision'), this.from),
      el('div', { class: 'short' }, el('label', { for: 'watch-to' }, 'To revision'), this.to),
      this.toggle),
      this.status, this.events);
    this.tell();
  }

  async start() {
    this.stop();
    const { signal } = this.ended = new AbortController();
    const [from, to] = [Number(this.from.value), Number(this.to.value)];
    if (to && to < (from || 1)) {
      this.tell('The end revision must not be lower than the start revision.', true);
      return;
    }
    this.isOn = true;
    this.seen = 0;
    this.events.replaceChildren();
    this.tell();
    let next = to && !from ? 1 : from;
    while (!signal.aborted) {
      try {
        await this.store.watch(readKey(this.prefix.value), next, signal, (events, revision) => {
          const wanted = events.filter((event) => !to || event.entry.changed <= to);
          this.add(wanted);
          // From here it goes on after a lost connection, so that nothing is missed.
          next = Math.max(next, revision + 1);
          if (to && (wanted.length < events.length || (events.length && to <= revision))) this.finish(to);
          else this.tell();
        });
      } catch (error) {
        if (signal.aborted) return;
        const text = error instanceof Error ? error.message : String(error);
        const isLost = error instanceof ConnectionError;
        this.tell(isLost ? 'Connection lost. The watch will resume from its last revision after reconnecting.' : `The watch failed: ${text}.`, true);
        if (!isLost) {
          this.stop();
          return;
        }
      }
      await new Promise((wake) => { setTimeout(wake, 700); });
    }
  }

  stop() {
    this.ended.abort();
    this.isOn = false;
    this.toggle.textContent = 'Watch';
  }

  /** @param {number} to */
  finish(to) {
    this.stop();
    this.tell(`${things(this.seen, 'change')} up to revision ${count(to)}.`);
  }

  /** @param {string} [text] */
  tell(text, isFault = false) {
    this.toggle.textContent = this.isOn ? 'Stop' : 'Watch';
    this.status.dataset.fault = String(isFault);
    this.status.textContent = text
      ?? (this.isOn ? `Watching. ${things(this.seen, 'change')} so far.` : 'No active watch. Leave both revisions empty to watch for new changes.');
  }

  /** @param {Event[]} events */
  add(events) {
    this.seen += events.length;
    const rows = events.slice(-EVENTS_MAX).reverse().map(({ isPut, entry, before }) => {
      const kind = !isPut ? 'deleted' : before ? 'updated' : 'created';
      return el('li', { 'data-kind': kind },
        el('span', { class: 'revision' }, count(entry.changed)), el('span', { class: 'kind' }, kind),
        el('a', { class: 'mono key-name', href: `#/keys?key=${encodeURIComponent(showKey(entry.key))}` }, showKey(entry.key) || '(empty)'),
        el('span', { class: 'mono preview' }, isPut ? preview(entry.value) : ''));
    });
    this.events.prepend(...rows);
    while (EVENTS_MAX < this.events.childElementCount) this.events.lastElementChild?.remove();
  }
}

/** The start of a value on one line. @param {string} value */
function preview(value) {
  const part = truncate(value, PREVIEW);
  const shown = asText(part)?.replace(/\r?\n[ \t]*/g, ' ↵ ') ?? showKey(part);
  return markInvisible(part.length < value.length ? `${shown} …` : shown);
}
