// The keys, and the one that is chosen: its value, its history, and how to change it.

import { readKey, showKey } from './bytes.js';
import { el } from './dom.js';
import { Tree } from './tree.js';
import { Value } from './value.js';

/** @typedef {import('./store.js').Store} Store */

export class Keys {
  /**
   * @param {Store} store
   * @param {() => boolean} canWrite
   * @param {(query: string) => void} onQuery receives the query of the address that leads to this view's state
   */
  constructor(store, canWrite, onQuery) {
    this.onQuery = onQuery;
    /** @type {Tree} */
    this.tree = new Tree(store, () => this.value.key, (key) => this.value.open(key));
    this.value = new Value(store, canWrite, {
      onSelect: () => {
        this.tree.draw();
        this.updateAddress();
      },
      onWrite: () => this.tree.refresh(Infinity),
    });
    this.prefix = el('input', {
      id: 'prefix', type: 'search', autocomplete: 'off', spellcheck: 'false', placeholder: 'all keys',
    });
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    let typing;
    this.prefix.addEventListener('input', () => {
      clearTimeout(typing);
      typing = setTimeout(() => {
        this.search();
        this.updateAddress();
      }, 200);
    });
    this.add = el('button', { type: 'button', onclick: () => this.value.create(this.prefix.value) }, 'New key');
    this.canWrite = canWrite;
    this.wasShown = false;
    this.element = el('div', { class: 'keys' },
      el('section', { class: 'side', 'aria-label': 'Keys' },
        el('form', { class: 'find', onsubmit: (/** @type {Event} */ event) => event.preventDefault() },
          el('label', { for: 'prefix' }, 'Key prefix'), this.prefix,
          el('div', { class: 'buttons' }, this.add,
            el('button', { type: 'button', onclick: () => this.refresh() }, 'Refresh'))),
        this.tree.element),
      this.value.element);
  }

  search() {
    return this.tree.show(readKey(this.prefix.value));
  }

  refresh() {
    this.tree.reload();
    this.value.refresh();
  }

  updateAddress() {
    if (!this.element.isConnected) return;
    const query = new URLSearchParams();
    if (this.prefix.value) query.set('prefix', this.prefix.value);
    if (this.value.key !== null) query.set('key', showKey(this.value.key));
    this.onQuery(String(query));
  }

  /** The view has come into sight. @param {URLSearchParams} asked */
  async enter(asked) {
    const key = asked.get('key');
    const prefix = asked.get('prefix') ?? this.prefix.value;
    if (!this.wasShown || prefix !== this.prefix.value) {
      this.prefix.value = prefix;
      this.search();
    }
    this.wasShown = true;
    if (key !== null && !(this.value.editor && readKey(key) === this.value.key)) await this.value.open(readKey(key));
    this.updateAddress();
  }

  /**
   * @param {number} revision the latest known revision of the store
   * @param {boolean} isWorking whether reads can succeed
   */
  update(revision, isWorking) {
    if (this.element.isConnected && isWorking) {
      this.tree.follow(revision);
      this.value.follow(revision);
    }
    this.add.hidden = !this.canWrite();
    this.value.update();
  }
}
