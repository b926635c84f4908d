// One key: its value as text, JSON or hex, what it was before, and how to change it.

import { ApiError, isDenied, isTransient, messageOf } from './api.js';
import { asHex, asText, fromText, readKey, showKey, truncate } from './bytes.js';
import { markInvisible } from './code.js';
import { diff } from './diff.js';
import { confirm, el, fill } from './dom.js';
import { editText } from './editor.js';
import { bytes, count, duration, things } from './figures.js';
import { formatJson } from './json.js';
import { Task } from './task.js';

/** @typedef {import('./store.js').Store} Store */
/** @typedef {import('./store.js').Entry} Entry */
/** @typedef {'Text' | 'JSON' | 'Hex'} Form */

/** @typedef {{text: string, isFault: boolean}} Note */

/** What is shown of a value before somebody asks for the rest. */
const SHOWN_MAX = 256 * 1024;

/** How many earlier versions are read at a time. */
const VERSIONS = 10;

/** The minimum interval between checks of the open key. */
const CHECK_MS = 1000;

export class Value {
  /**
   * @param {Store} store
   * @param {() => boolean} canWrite
   * @param {{onSelect: () => void, onWrite: () => void}} listeners called when `key` has changed, and
   *   after a key was written or deleted
   */
  constructor(store, canWrite, listeners) {
    this.store = store;
    this.canWrite = canWrite;
    this.listeners = listeners;
    /** The key that is open. @type {string | null} */
    this.key = null;
    /** @type {Form | null} what was chosen by hand */
    this.form = null;
    /** The form that replaces the value. @type {{fields: HTMLFieldSetElement, isDirty: () => boolean} | null} */
    this.editor = null;
    /** @type {Task<Entry | null>} */
    this.reading = new Task(() => this.drawBody());
    /** Finds out whether the value is outdated. @type {Task<boolean>} */
    this.checking = new Task(() => this.checking.isPending || this.drawNote());
    this.checked = { revision: 0, at: 0 };
    /** @type {Task<Note>} */
    this.writing = new Task(() => this.drawNote());
    this.body = el('div', { class: 'value-body' });
    this.note = el('p', { class: 'note', role: 'status', hidden: true });
    this.element = el('section', { class: 'value', 'aria-label': 'Value' }, this.body, this.note);
    this.drawBody();
    window.addEventListener('beforeunload', (event) => {
      if (this.editor?.isDirty()) event.preventDefault();
    }, { signal: store.gateway.session.signal });
  }

  /** Opens a key, unless the user wants to keep an edit. @param {string} key */
  async open(key) {
    if (await this.mayLeave()) this.show(key);
  }

  /** Reads the open key again, unless it is being edited. */
  refresh() {
    if (!this.editor && !this.writing.isPending) this.show(this.key);
  }

  async mayLeave() {
    // The outcome of a write decides whether there are unsaved changes.
    if (this.writing.isPending) await this.writing.settled;
    return !this.editor?.isDirty()
      || confirm(this.element, { title: 'Discard your changes?', accept: 'Discard', decline: 'Keep editing' }, el('p', {}, 'They have not been saved.'));
  }

  /** @param {string | null} key */
  show(key) {
    this.writing.reset();
    return this.load(key);
  }

  /** Replaces everything but the outcome of a write. @param {string | null} key */
  async load(key) {
    this.key = key;
    this.editor = null;
    this.checking.reset();
    this.listeners.onSelect();
    if (key === null) {
      this.reading.reset();
      this.drawBody();
    } else {
      await this.reading.run((signal) => this.store.get(key, signal));
    }
  }

  /**
   * Repeats a read that an outage has failed, and checks whether the value is still current and
   * permitted. An outdated value is not replaced, because the user may be reading it.
   * @param {number} revision the latest known revision of the store
   */
  follow(revision) {
    const { key, reading, checking, checked } = this;
    const at = performance.now();
    if (key === null || this.editor || this.writing.isPending || at < checked.at + CHECK_MS) return;
    if (isTransient(reading.error) || isDenied(checking.error)) {
      this.checked = { revision: 0, at };
      this.load(key);
    } else if (reading.state === 'done' && !checking.isPending && !checking.value
      && (checked.revision < revision || isTransient(checking.error))) {
      this.checked = { revision, at };
      checking.run(async (signal) => (await this.store.get(key, signal, { keys_only: true }))?.changed !== reading.value?.changed);
    }
  }

  drawBody() {
    const { key, reading: { state, value, error } } = this;
    if (key === null) {
      fill(this.body, el('p', { class: 'empty' }, 'Select a key to view its value.'));
    } else if (value) {
      this.draw(value);
    } else {
      fill(this.body, el('h2', { class: 'mono' }, showKey(key)), state === 'failed'
        ? el('p', { class: 'note', role: 'alert', 'data-fault': 'true' }, `Cannot read the key: ${messageOf(error)}.`)
        : el('p', { class: 'empty' }, state === 'done' ? 'This key does not exist.' : 'Loading…'));
    }
  }

  drawNote() {
    const { writing, checking } = this;
    let note = writing.value;
    if (writing.isPending) note = info('Writing…');
    else if (checking.value) note = fault('This key has changed since it was loaded. Select Refresh to see its current state.');
    if (this.editor) this.editor.fields.disabled = writing.isPending;
    fill(this.note, note?.text);
    this.note.dataset.fault = String(note?.isFault ?? false);
    this.note.hidden = !note;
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

    const history = this.history(entry);
    const shown = el('div', {}, content(entry.value, form));
    const isText = asText(entry.value) !== null;
    const forms = el('fieldset', { class: 'choice' }, el('legend', {}, 'Show as'),
      .../** @type {Form[]} */ (['Text', 'JSON', 'Hex']).map((name) => el('label', {},
        el('input', {
          type: 'radio', name: 'form', checked: name === form,
          onchange: () => {
            this.form = name;
            fill(shown, content(entry.value, name));
          },
        }), name)));
    fill(this.body,
      el('h2', { class: 'mono' }, showKey(entry.key)), facts,
      el('div', { class: 'tools' }, forms,
        el('div', { class: 'buttons writes' },
          el('button', { type: 'button', disabled: !isText, onclick: () => this.edit(entry) }, 'Edit'),
          el('button', { type: 'button', class: 'danger', onclick: () => this.delete(entry) }, 'Delete'))),
      shown,
      !isText && el('p', { class: 'empty writes' }, 'Only UTF-8 values can be edited here. Use kontiki put to write binary values.'),
      history);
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

  /** The earlier versions of an entry, which are read on demand. @param {Entry} entry */
  history(entry) {
    const versions = el('div', { class: 'versions' });
    const more = el('button', { type: 'button' }, `Load history (${things(entry.version - 1, 'earlier version')})`);
    const failure = el('p', { class: 'note', role: 'alert', 'data-fault': 'true' });
    const element = el('div', { class: 'history' });
    let oldest = entry;
    const draw = () => {
      if (oldest !== entry) more.textContent = 'Load more versions';
      failure.textContent = `Cannot load earlier versions: ${messageOf(reading.error)}.`;
      fill(element, title, versions, 1 < oldest.version && more, reading.state === 'failed' && failure);
    };
    const title = el('h3', {}, 'History');
    /** @type {Task<void>} */
    const reading = new Task(draw);
    more.addEventListener('click', () => reading.isPending || reading.run(async (signal) => {
      for (let read = 0; read < VERSIONS && 1 < oldest.version; read += 1) {
        const before = await this.store.get(entry.key, signal, { revision: oldest.changed - 1 });
        if (!before) return;
        oldest = before;
        versions.append(comparison(before, entry));
      }
    }));
    if (entry.version < 2) versions.append(el('p', { class: 'empty' }, 'This is the first version of the key.'));
    draw();
    return element;
  }

  /** A form for a key that is not there yet. @param {string} prefix */
  async create(prefix) {
    if (!await this.mayLeave()) return;
    this.show(null);
    const key = el('input', { id: 'new-key', class: 'mono', required: true, autocomplete: 'off', spellcheck: 'false', value: prefix });
    this.compose(el('div', {}, el('label', { for: 'new-key' }, 'Key'), key), null, () => readKey(key.value));
    key.focus();
  }

  /** @param {Entry} entry */
  edit(entry) {
    if (this.writing.isPending) return;
    this.writing.reset();
    this.checking.reset();
    this.compose(el('h2', { class: 'mono' }, showKey(entry.key)), entry, () => entry.key);
    this.body.querySelector('textarea')?.focus();
  }

  /**
   * @param {HTMLElement} head
   * @param {Entry | null} last
   * @param {() => string} key
   */
  compose(head, last, key) {
    const initial = { key: key(), text: asText(last?.value ?? '') ?? '' };
    const value = el('textarea', { id: 'new-value', class: 'mono', rows: 14, spellcheck: 'false' });
    const edited = editText(value, initial.text);
    // The fields are disabled during a write, so that the form cannot be submitted twice.
    const fields = el('fieldset', { class: 'compose' }, head, el('label', { for: 'new-value' }, 'Value'), value,
      el('div', { class: 'buttons' }, el('button', { class: 'main' }, 'Save'),
        el('button', { type: 'button', onclick: () => this.show(this.key) }, 'Cancel')));
    this.editor = { fields, isDirty: () => key() !== initial.key || edited() !== initial.text };
    fill(this.body, el('form', {
      onsubmit: (/** @type {Event} */ event) => {
        event.preventDefault();
        this.save(key(), fromText(edited()), last);
      },
    }, fields));
  }

  /** @param {string} key @param {string} value @param {Entry | null} last */
  save(key, value, last) {
    this.write('saved', async () => {
      if (!await this.store.put(key, value, last)) {
        return fault(last
          ? 'Not saved: this key has changed since it was loaded. Copy your changes, then select Cancel to load the current value.'
          : 'Not saved: this key already exists. Select it in the tree to edit it.');
      }
      this.listeners.onWrite();
      await this.load(key);
      return info('Saved.');
    });
  }

  /** @param {Entry} entry */
  async delete(entry) {
    const isConfirmed = await confirm(this.element, { title: 'Delete this key?', accept: 'Delete', decline: 'Cancel' },
      el('p', { class: 'mono' }, showKey(entry.key)), el('p', {}, 'Its earlier revisions remain readable until they are compacted.'));
    if (!isConfirmed) return;
    this.write('deleted', async () => {
      const isDeleted = await this.store.delete(entry);
      this.listeners.onWrite();
      await this.load(entry.key);
      return isDeleted ? info('Deleted.') : fault('Not deleted: this key had changed since it was loaded.');
    });
  }

  /** Runs a write, unless one is in flight. @param {string} done @param {() => Promise<Note>} operation */
  write(done, operation) {
    if (!this.writing.isPending) this.writing.run(() => operation().catch((error) => fault(outcome(done, error))));
  }
}

/** @param {string} text */
const info = (text) => ({ text, isFault: false });

/** @param {string} text */
const fault = (text) => ({ text, isFault: true });

/** An earlier version, whose diff is computed when it is expanded. @param {Entry} before @param {Entry} entry */
function comparison(before, entry) {
  const details = el('details', {}, el('summary', {}, `Compare with version ${count(before.version)} (revision ${count(before.changed)})`));
  details.addEventListener('toggle', () => details.append(difference(before, entry)), { once: true });
  return details;
}

/**
 * What a failed write has come to: refused is not the same as unknown.
 * @param {string} done
 * @param {unknown} error
 */
function outcome(done, error) {
  const isRefused = error instanceof ApiError && 400 <= error.status && error.status < 500;
  return isRefused ? `Not ${done}: ${messageOf(error)}.`
    : `The key may or may not have been ${done}: ${messageOf(error)}. Check its current value before retrying.`;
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
