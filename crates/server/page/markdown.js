// Renders the subset of Markdown that the runbook uses.

import { codeBlock } from './code.js';
import { el } from './dom.js';

/** @typedef {(href: string) => string | null} Resolver returns a link's route, or null to show plain text */

const ITEM = /^(?:[-*]|(\d+)\.) +/;
/** The runbook's only images are screenshots of this UI, which the server does not embed. */
const IMAGE = /^!\[[^\]]*\]\([^)]+\)$/;
const BLOCK_START = /^(#{1,6} |```|\||>|<!--|[-*] |\d+\. )/;

/** @param {string} heading */
export const anchorOf = (heading) =>
  heading.toLowerCase().replace(/[^\w\- ]/g, '').replace(/ /g, '-');

/**
 * @param {string} text
 * @param {Resolver} link
 * @returns {HTMLElement[]}
 */
export function elements(text, link) {
  /** @type {HTMLElement[]} */
  const made = [];
  const lines = text.split('\n');
  let at = 0;
  /** @param {(line: string) => boolean} belongs */
  const take = (belongs) => {
    const taken = [];
    while (at < lines.length && belongs(lines[at] ?? '')) taken.push(lines[at++] ?? '');
    return taken;
  };
  while (at < lines.length) {
    const line = lines[at] ?? '';
    const heading = /^(#{1,6}) (.*)/.exec(line);
    const item = ITEM.exec(line);
    if (!line.trim() || IMAGE.test(line)) {
      at += 1;
    } else if (heading) {
      const [, marks = '', title = ''] = heading;
      made.push(el(marks.length === 1 ? 'h1' : marks.length === 2 ? 'h2' : 'h3', { id: anchorOf(title) }, ...inline(title, link)));
      at += 1;
    } else if (line.startsWith('<!--')) {
      take((it) => !it.includes('-->'));
      at += 1;
    } else if (line.startsWith('```')) {
      at += 1;
      made.push(codeBlock(take((it) => !it.startsWith('```')).join('\n')));
      at += 1;
    } else if (line.startsWith('|')) {
      made.push(table(take((it) => it.startsWith('|')), link));
    } else if (line.startsWith('>')) {
      const quoted = take((it) => it.startsWith('>')).map((it) => it.replace(/^> ?/, ''));
      made.push(el('blockquote', {}, ...elements(quoted.join('\n'), link)));
    } else if (item) {
      const [{ length: width }, number] = item;
      at += 1;
      const indent = new RegExp(`^ {1,${width}}`);
      const rest = take((it) => !it.trim() || it.startsWith(' ')).map((it) => it.replace(indent, ''));
      const tag = number ? 'ol' : 'ul';
      if (made.at(-1)?.localName !== tag) made.push(el(tag, { start: number }));
      made.at(-1)?.append(el('li', {}, ...elements([line.slice(width), ...rest].join('\n'), link)));
    } else {
      at += 1;
      const rest = take((it) => it.trim() !== '' && !BLOCK_START.test(it));
      made.push(el('p', {}, ...inline([line, ...rest].join('\n'), link)));
    }
  }
  return made;
}

/** @param {string[]} rows @param {Resolver} link */
function table(rows, link) {
  const cells = rows.map((row) =>
    row.replace(/^\||\|$/g, '').split(/(?<!\\)\|/).map((cell) => cell.trim().replaceAll('\\|', '|')));
  const [head = [], , ...body] = cells;
  return el('div', { class: 'wide-table', tabindex: 0, role: 'region', 'aria-label': 'Table' }, el('table', {},
    el('thead', {}, el('tr', {}, ...head.map((cell) => el('th', { scope: 'col' }, ...inline(cell, link))))),
    el('tbody', {}, ...body.map((row) => el('tr', {}, ...row.map((cell) => el('td', {}, ...inline(cell, link))))))));
}

/**
 * Renders code spans, links, and strong and emphasized text.
 * @param {string} text
 * @param {Resolver} link
 * @returns {(Node | string)[]}
 */
function inline(text, link) {
  return text.split(/(``.+?``|`[^`]+`|\*\*[^*]+\*\*|\*[^*\s][^*]*\*|\[[^\]]+\]\([^)]+\))/).filter(Boolean).map((part) => {
    const linked = /^\[([^\]]+)\]\(([^)]+)\)$/.exec(part);
    if (linked) {
      const href = link(linked[2] ?? '');
      return el(href ? 'a' : 'span', { href }, ...inline(linked[1] ?? '', link));
    }
    if (/^``.+``$/.test(part)) return el('code', {}, part.slice(2, -2).trim());
    if (/^`.+`$/s.test(part)) return el('code', {}, part.slice(1, -1));
    if (/^\*\*.+\*\*$/s.test(part)) return el('strong', {}, ...inline(part.slice(2, -2), link));
    if (/^\*.+\*$/s.test(part)) return el('em', {}, part.slice(1, -1));
    return part;
  });
}
