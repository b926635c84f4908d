// Elements for literal text: commands that can be copied, and values with invisible characters.

import { INVISIBLE } from './bytes.js';
import { el } from './dom.js';

/** Limits the number of elements that one value can create. */
const MARKERS_MAX = 20_000;

const COPIED_MS = 2000;

/**
 * A code block with a copy button.
 * @param {string} text
 */
export function codeBlock(text) {
  const code = el('code', {}, text);
  const button = el('button', { type: 'button', 'aria-live': 'polite' }, 'Copy');
  button.addEventListener('click', async () => {
    let isCopied = true;
    try {
      await navigator.clipboard.writeText(text);
    } catch {
      // The Clipboard API is unavailable over plain HTTP, except on localhost.
      getSelection()?.selectAllChildren(code);
      isCopied = document.execCommand('copy');
    }
    button.textContent = isCopied ? 'Copied' : 'Selected';
    setTimeout(() => { button.textContent = 'Copy'; }, COPIED_MS);
  });
  return el('div', { class: 'code' }, el('pre', { tabindex: 0 }, code), button);
}

/**
 * Splits text into nodes, with a visible marker on each invisible character other than LF and tab.
 * The style sheet draws the markers, so they are not part of a copied selection.
 * @param {string} text
 * @returns {DocumentFragment}
 */
export function markInvisible(text) {
  const fragment = document.createDocumentFragment();
  let start = 0;
  let markers = 0;
  for (const { 1: character, index } of text.matchAll(INVISIBLE)) {
    if (!character || character === '\n' || character === '\t') continue;
    if (MARKERS_MAX < ++markers) break;
    const hex = (character.codePointAt(0) ?? 0).toString(16).toUpperCase().padStart(4, '0');
    fragment.append(text.slice(start, index),
      el('span', { class: 'invisible', 'data-label': character === '\r' ? 'CR' : `U+${hex}` }, character));
    start = index + character.length;
  }
  fragment.append(text.slice(start));
  return fragment;
}
