// Preserves line endings while a value is edited. A <textarea> converts CRLF and CR to LF, so the
// original ending of each line is tracked separately.

import { diff } from './diff.js';

/** @typedef {{text: string, endings: string[]}} Draft `text` uses LF; `endings` has an item per LF */

const LINE_ENDING = /\r\n|\r|\n/g;

/** The total length of the drafts that are kept for undo. */
const HISTORY_MAX = 20_000_000;

/** @param {string} text */
const countBreaks = (text) => text.split('\n').length - 1;

/**
 * Puts `original` into a text area. Returns a function that reads the edited text, with the original
 * line endings.
 * @param {HTMLTextAreaElement} area
 * @param {string} original
 * @returns {() => string}
 */
export function editText(area, original) {
  /** @type {Draft} */
  let draft = { text: original.replace(LINE_ENDING, '\n'), endings: original.match(LINE_ENDING) ?? [] };
  const history = [draft];
  const fallback = draft.endings[0] ?? '\n';
  /** @param {boolean} isUndo */
  const update = (isUndo) => {
    const text = area.value;
    if (text === draft.text) return;
    const earlier = isUndo ? history.findLast((it) => it.text === text) : undefined;
    draft = earlier ?? applyEdit(draft, text, area.selectionEnd, fallback);
    history.push(draft);
    if (HISTORY_MAX < history.length * text.length) history.splice(1, 1);
  };
  area.value = draft.text;
  area.addEventListener('input', (event) => update(event instanceof InputEvent && event.inputType.startsWith('history')));
  return () => {
    update(false);
    return join(draft);
  };
}

/**
 * Returns the draft after one edit, which ended at `caret`.
 * @param {Draft} draft
 * @param {string} text
 * @param {number} caret
 * @param {string} fallback the ending for new lines if there is no neighbor to copy
 * @returns {Draft}
 */
function applyEdit({ text: old, endings }, text, caret, fallback) {
  // The caret tells which of several identical lines was edited.
  const shorter = Math.min(old.length, text.length);
  let suffix = 0;
  while (suffix < Math.min(shorter, text.length - caret) && old.at(-1 - suffix) === text.at(-1 - suffix)) suffix += 1;
  let prefix = 0;
  while (prefix < shorter - suffix && old[prefix] === text[prefix]) prefix += 1;

  const removed = old.slice(prefix, old.length - suffix);
  const inserted = text.slice(prefix, text.length - suffix);
  const first = countBreaks(old.slice(0, prefix));
  const end = first + countBreaks(removed);
  // When text is pasted over several lines, unchanged and replaced lines keep their endings.
  /** @type {string[]} */
  const middle = [];
  /** @type {number[]} */
  let replaced = [];
  let next = first;
  let reused = 0;
  for (const { kind } of diff(removed, inserted)) {
    if (kind === 'gone') {
      replaced.push(next++);
      continue;
    }
    const index = kind === 'same' ? next++ : replaced[reused++] ?? next;
    if (kind === 'same') [replaced, reused] = [[], 0];
    middle.push(endings[index] ?? endings.at(-1) ?? fallback);
  }
  middle.pop(); // the last line continues in the unchanged suffix
  return { text, endings: endings.slice(0, first).concat(middle, endings.slice(end)) };
}

/** @param {Draft} draft */
function join({ text, endings }) {
  let previous = '';
  return text.split('\n').map((line, index) => {
    const ending = endings[index] ?? '';
    // CR directly followed by LF would be read as a single line ending.
    previous = previous === '\r' && !line && ending === '\n' ? '\r' : ending;
    return line + previous;
  }).join('');
}
