// The operations and troubleshooting pages of the manual, which are embedded in the server.

import { el, fill } from './dom.js';
import { elements } from './markdown.js';
import { Task } from './task.js';

/** Lists the embedded pages. */
const INDEX = 'operations.md';

export class Runbook {
  /** @param {string} home */
  constructor(home) {
    this.base = new URL('page/', home);
    this.contents = el('nav', { class: 'contents', 'aria-label': 'Runbook pages' });
    this.text = el('article', { class: 'prose' });
    this.element = el('div', { class: 'runbook' }, this.contents, this.text);
    /** Markdown by path, kept in case the server goes down. @type {Map<string, string>} */
    this.files = new Map();
    /** The paths that the index lists. @type {string[]} */
    this.pages = [];
    /** @type {Task<{route: string, path: string, markdown: string}>} */
    this.opening = new Task(() => this.draw());
    this.prefetch().catch(() => {}); // a missing page is requested again when it is opened
  }

  /** Loads all pages now, because the server may be down when they are needed. */
  async prefetch() {
    await this.loadIndex();
    for (const path of this.pages) await this.load(path);
  }

  async loadIndex() {
    const index = await this.load(INDEX);
    if (!this.pages.length) this.drawContents(index);
  }

  /** @param {string} route `SECTION/PAGE`, optionally followed by `/HEADING` */
  enter(route) {
    this.opening.run(async () => {
      await this.loadIndex();
      const [section, page] = route.split('/');
      const path = this.pages.find((known) => known === `manual/${section}/${page}.md`) ?? INDEX;
      return { route, path, markdown: await this.load(path) };
    });
  }

  draw() {
    const { value, isPending } = this.opening;
    if (!value) {
      fill(this.text, el('p', { class: 'empty' }, isPending ? 'Loading…'
        : 'Cannot load the runbook from this server. The same pages are in the docs directory of the source code.'));
      return;
    }
    const { route, path, markdown } = value;
    const [section, page, anchor] = route.split('/');
    fill(this.text, ...elements(markdown, (href) => this.resolve(href, path)));
    for (const link of this.contents.querySelectorAll('a')) {
      link.ariaCurrent = link.hash === `#/runbook/${section}/${page}` ? 'page' : null;
    }
    const heading = [...this.text.querySelectorAll('[id]')].find((it) => it.id === anchor) ?? this.text.firstElementChild;
    if (!(heading instanceof HTMLElement)) return;
    heading.tabIndex = -1;
    heading.focus({ preventScroll: true });
    if (heading.id === anchor || window.innerHeight < heading.getBoundingClientRect().top + window.scrollY + 200) heading.scrollIntoView();
    else window.scrollTo(0, 0);
  }

  /** @param {string} path */
  async load(path) {
    const known = this.files.get(path);
    if (known !== undefined) return known;
    const response = await fetch(new URL(path, this.base), { priority: 'low' });
    if (!response.ok) throw new Error(response.statusText);
    const text = await response.text();
    this.files.set(path, text);
    return text;
  }

  /** @param {string} index */
  drawContents(index) {
    this.pages = index.match(/manual\/[\w/-]+\.md/g) ?? [];
    const sections = elements(index.slice(index.indexOf('## ')), (href) => this.resolve(href, INDEX));
    for (const section of sections) section.removeAttribute('id');
    fill(this.contents, ...sections);
  }

  /**
   * Returns the route for a link in the page `from`, or null if its target is not embedded.
   * @param {string} href
   * @param {string} from
   */
  resolve(href, from) {
    if (href.includes(':')) return null;
    const { pathname, hash } = new URL(href, new URL(from, this.base));
    const path = this.pages.find((it) => this.base.pathname + it === pathname);
    return path ? `#/runbook/${path.slice('manual/'.length, -'.md'.length)}${hash.replace('#', '/')}` : null;
  }
}
