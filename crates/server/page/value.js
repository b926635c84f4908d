// One key: its value as text, JSON or hex, what it was before, and how to change it.

import { ApiError } from './api.js';
import { asHex, asText, fromText, readKey, showKey, truncate } from './bytes.js';
import { markInvisible } from './code.js';
import { diff } from './diff.js';
import { el, fill } from './dom.js';
import { editText } from './editor.js';
import { bytes, count, duration, things } from './figures.js';
import { formatJson } from './json.js';

/** @typedef {import('./store.js').Store} Store */
/** @typedef {import('./store.js').Entry} Entry */
/** @typedef {'Text' | 'JSON' | 'Hex'} Form */

/** What is shown of a value before somebody asks for the rest. */
const SHOWN_MAX = 256 * 1024;

/** How many earlier versions are read at a time. */
const VERSIONS = 10;

export class Value {
  /**
   * @param {Store} store
   * @param {() => boolean} canWrite
   * @param {(key: string) => void} onChange called after a key was written or deleted
   */
  constructor(store, canWrite, onChange) {
    this.store = store;
    this.canWrite = canWrite;
    this.onChange = onChange;
    /** @type {Entry | null} */
    this.entry = null;
    /** @type {Form | null} what was chosen by hand */
    this.form = null;
    /** Earlier versions, the newest first. @type {Entry[]} */
    this.earlier = [];
    /** Counts what was asked for, so that a late answer changes nothing. */
    this.asked = 0;
    this.body = el('div', { class: 'value-body' });
    this.note = el('p', { class: 'note', role: 'status', hidden: true });
    this.element = el('section', { class: 'value', 'aria-label': 'Value' }, this.body, this.note);
    this.empty();
  }

  empty() {
    fill(this.body, el('p', { class: 'empty' }, 'Select a key to view its value.'));
  }

  /** @param {string} key */
  async show(key) {
    this.asked += 1;
    const { asked } = this;
    this.say('');
    let entry;
    try {
      entry = await this.store.get(key);
    } catch (error) {
      if (asked === this.asked) this.say(`Cannot read the key: ${why(error)}`, true);
      return;
    }
    if (asked !== this.asked) return;
    this.entry = entry;
    this.earlier = [];
    if (entry) this.draw(entry);
    else fill(this.body, el('h2', { class: 'mono' }, showKey(key)), el('p', { class: 'empty' }, 'This key does not exist.'));
  }

  update() {
    for (const element of this.element.querySelectorAll('.writes')) {
      /** @type {HTMLElement} */ (element).hidden = !this.canWrite();
    }
  }

  /** @param {Entry} entry */
  draw(entry) {
    const form = this.form ?? natural(entry.value);
    const lease = el('dd');
    const facts = el('dl', { class: 'facts' },
      fact('Mod revision', count(entry.changed)), fact('Create revision', count(entry.created)),
      fact('Version', count(entry.version)), fact('Size', bytes(entry.value.length)),
      el('div', {}, el('dt', {}, 'Lease'), lease));
    lease.textContent = entry.lease ? `${BigInt(entry.lease).toString(16)}` : 'none';
    if (entry.lease) this.tellLease(entry.lease, lease);

    const history = el('div', { class: 'history' });
    const forms = el('fieldset', { class: 'choice' }, el('legend', {}, 'Show as'),
      .../** @type {Form[]} */ (['Text', 'JSON', 'Hex']).map((name) => el('label', {},
        el('input', {
          type: 'radio', name: 'form', checked: name === form,
          onchange: () => {
            this.form = name;
            this.draw(entry);
            /** @type {HTMLElement | null} */ (this.body.querySelector('input:checked'))?.focus();
          },
        }), name)));
    fill(this.body,
      el('h2', { class: 'mono' }, showKey(entry.key)), facts,
      el('div', { class: 'tools' }, forms,
        el('div', { class: 'buttons writes' },
          el('button', { type: 'button', onclick: () => this.edit(entry) }, 'Edit'),
          el('button', { type: 'button', class: 'danger', onclick: () => this.askToDelete(entry) }, 'Delete'))),
      content(entry.value, form), history);
    this.drawHistory(entry, history);
    this.update();
  }

  /** @param {string} id @param {HTMLElement} place */
  async tellLease(id, place) {
    try {
      const { left, granted } = await this.store.timeLeft(id);
      place.textContent += left < 0 ? ', expired' : `, ${duration(left * 1000)} remaining of ${duration(granted * 1000)}`;
    } catch {
      // Who may read the key may not read the lease: its id is all there is to show.
    }
  }

  /** @param {Entry} entry @param {HTMLElement} place */
  drawHistory(entry, place) {
    const oldest = this.earlier[this.earlier.length - 1] ?? entry;
    const isMore = 1 < oldest.version;
    const list = this.earlier.map((it) => el('details', {
      ontoggle: (/** @type {Event} */ event) => {
        const details = /** @type {HTMLDetailsElement} */ (event.currentTarget);
        if (details.open && details.childElementCount === 1) details.append(difference(it, entry));
      },
    }, el('summary', {}, `Compare with version ${count(it.version)} (revision ${count(it.changed)})`)));
    fill(place, el('h3', {}, 'History'),
      entry.version < 2 && el('p', { class: 'empty' }, 'This is the first version of the key.'),
      ...list,
      isMore && el('button', { type: 'button', onclick: () => this.readEarlier(entry, place) },
        this.earlier.length ? 'Load more versions' : `Load history (${things(entry.version - 1, 'earlier version')})`));
  }

  /** @param {Entry} entry @param {HTMLElement} place */
  async readEarlier(entry, place) {
    const { asked } = this;
    try {
      for (let read = 0; read < VERSIONS; read += 1) {
        const oldest = this.earlier[this.earlier.length - 1] ?? entry;
        if (oldest.version < 2) break;
        const before = await this.store.get(entry.key, oldest.changed - 1);
        if (asked !== this.asked) return;
        if (before) this.earlier.push(before);
      }
    } catch (error) {
      if (asked === this.asked) this.say(`Cannot load earlier versions: ${why(error)}`, true);
    }
    if (asked === this.asked) this.drawHistory(entry, place);
  }

  /** A form for a key that is not there yet. @param {string} prefix */
  create(prefix) {
    this.asked += 1;
    this.say('');
    const key = el('input', { id: 'new-key', class: 'mono', required: true, autocomplete: 'off', spellcheck: 'false', value: prefix });
    this.compose(el('div', {}, el('label', { for: 'new-key' }, 'Key'), key), null, () => key.value, '');
    key.focus();
  }

  /** @param {Entry} entry */
  edit(entry) {
    const text = asText(entry.value);
    if (text === null) {
      this.say('Cannot edit this value because it is not valid UTF-8. Use kontiki put to write binary values.', true);
      return;
    }
    this.say('');
    this.compose(el('h2', { class: 'mono' }, showKey(entry.key)), entry, () => showKey(entry.key), text);
    this.body.querySelector('textarea')?.focus();
  }

  /**
   * @param {HTMLElement} head
   * @param {Entry | null} last
   * @param {() => string} key
   * @param {string} text
   */
  compose(head, last, key, text) {
    const value = el('textarea', { id: 'new-value', class: 'mono', rows: 14, spellcheck: 'false' });
    const edited = editText(value, text);
    fill(this.body, el('form', {
      class: 'compose',
      onsubmit: (/** @type {Event} */ event) => {
        event.preventDefault();
        this.write(readKey(key()), fromText(edited()), last);
      },
    }, head, el('label', { for: 'new-value' }, 'Value'), value,
    el('div', { class: 'buttons' }, el('button', { class: 'main' }, 'Save'),
      el('button', { type: 'button', onclick: () => (last ? this.show(last.key) : this.empty()) }, 'Cancel'))));
  }

  /** @param {string} key @param {string} value @param {Entry | null} last */
  async write(key, value, last) {
    try {
      if (await this.store.put(key, value, last)) {
        this.onChange(key);
        await this.show(key);
        this.say('Saved.');
      } else {
        this.say(last
          ? 'Not saved: another client modified this key. Copy your changes, then select Cancel to load the current value.'
          : 'Not saved: this key already exists. Select it in the tree to edit it.', true);
      }
    } catch (error) {
      this.say(outcome('saved', error), true);
    }
  }

  /** @param {Entry} entry */
  askToDelete(entry) {
    const dialog = el('dialog', { 'aria-labelledby': 'delete-title', onclose: () => dialog.remove() },
      el('h2', { id: 'delete-title' }, 'Delete this key?'),
      el('p', { class: 'mono' }, showKey(entry.key)),
      el('p', {}, 'Its earlier revisions remain readable until they are compacted.'),
      el('div', { class: 'buttons' },
        el('button', { type: 'button', class: 'danger', onclick: () => {
          dialog.close();
          this.delete(entry);
        } }, 'Delete'),
        el('button', { type: 'button', autofocus: true, onclick: () => dialog.close() }, 'Cancel')));
    this.element.append(dialog);
    dialog.showModal();
  }

  /** @param {Entry} entry */
  async delete(entry) {
    try {
      if (await this.store.delete(entry)) {
        this.onChange(entry.key);
        await this.show(entry.key);
        this.say('Deleted.');
      } else {
        await this.show(entry.key);
        this.say('Not deleted: another client modified this key. Its current value is shown.', true);
      }
    } catch (error) {
      this.say(outcome('deleted', error), true);
    }
  }

  /** @param {string} text */
  say(text, isFault = false) {
    this.note.textContent = text;
    this.note.dataset.fault = String(isFault);
    this.note.hidden = !text;
  }
}

/** @param {unknown} error */
const why = (error) => (error instanceof Error ? error.message : String(error));

/**
 * What a failed write has come to: refused is not the same as unknown.
 * @param {string} done
 * @param {unknown} error
 */
function outcome(done, error) {
  const isRefused = error instanceof ApiError && 400 <= error.status && error.status < 500;
  return isRefused ? `Not ${done}: ${why(error)}`
    : `The key may or may not have been ${done}: ${why(error)}. Check its current value before retrying.`;
}

/** @param {string} name @param {string} value */
const fact = (name, value) => el('div', {}, el('dt', {}, name), el('dd', {}, value));

/** @param {string} value */
function asJson(value) {
  const text = asText(value);
  return text === null ? null : formatJson(text);
}

/**
 * How a value is shown if nobody has chosen.
 * @param {string} value
 * @returns {Form}
 */
function natural(value) {
  if (asText(value) === null) return 'Hex';
  return /^\s*[[{]/.test(value) && asJson(value) !== null ? 'JSON' : 'Text';
}

/** @param {string} value @param {Form} form */
function content(value, form) {
  const part = form === 'Hex' ? value.slice(0, SHOWN_MAX) : truncate(value, SHOWN_MAX);
  const isWhole = part.length === value.length;
  /** @type {string | null} */
  let text;
  if (form === 'Hex') text = asHex(part);
  else if (form === 'JSON') text = asJson(value);
  else text = asText(value) === null ? null : asText(part);
  if (text === null) {
    return el('p', { class: 'empty' }, form === 'JSON' ? 'This value is not valid JSON.' : 'This value is not valid UTF-8. Select Hex to view its bytes.');
  }
  const shown = el('pre', { class: 'content', tabindex: 0, 'aria-label': 'Value' }, text ? markInvisible(text) : el('i', { class: 'empty' }, '(empty)'));
  if (isWhole || form === 'JSON') return shown;
  const more = el('button', { type: 'button', onclick: () => {
    fill(shown, form === 'Hex' ? asHex(value) : markInvisible(asText(value) ?? ''));
    more.remove();
  } }, `Show all ${bytes(value.length)}`);
  return el('div', {}, shown, more);
}

/**
 * Renders two different values in the most readable form that both have and that shows a difference.
 * @param {string} before
 * @param {string} after
 * @returns {[string, string]}
 */
function comparable(before, after) {
  for (const render of [asJson, asText]) {
    const [left, right] = [render(before), render(after)];
    if (left !== null && right !== null && left !== right) return [left, right];
  }
  return [asHex(before), asHex(after)];
}

/** @param {Entry} before @param {Entry} after */
function difference(before, after) {
  if (before.value === after.value) return el('p', { class: 'empty' }, 'The values are identical.');
  const tags = { same: 'span', gone: 'del', new: 'ins' };
  const lines = diff(...comparable(before.value, after.value)).map(({ kind, text }) => {
    const body = kind === 'same' ? text : text.trimEnd();
    return el(/** @type {'span'} */ (tags[kind]), {}, `${kind === 'same' ? ' ' : kind === 'new' ? '+' : '−'} `,
      markInvisible(body), body !== text && el('span', { class: 'trailing' }, markInvisible(text.slice(body.length))), '\n');
  });
  const view = el('pre', { class: 'content diff', tabindex: 0, 'aria-label': 'Diff' });
  for (const line of lines) view.append(line);
  return view;
}
