// Elements without a line of HTML: whatever text comes in stays text.

/** @typedef {Node | string | number | null | undefined | false} Child */

const SVG = 'http://www.w3.org/2000/svg';

/**
 * Makes an element. Attributes are set as they are, `on…` are listeners.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Record<string, unknown>} [attributes]
 * @param {Child[]} children
 * @returns {HTMLElementTagNameMap[T]}
 */
export function el(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  dress(made, attributes);
  made.append(...present(children));
  return made;
}

/**
 * The same for a picture.
 * @param {string} tag
 * @param {Record<string, unknown>} [attributes]
 * @param {Child[]} children
 * @returns {SVGElement}
 */
export function svg(tag, attributes = {}, ...children) {
  const made = /** @type {SVGElement} */ (document.createElementNS(SVG, tag));
  dress(made, attributes);
  made.append(...present(children));
  return made;
}

/**
 * @param {Element} element
 * @param {Record<string, unknown>} attributes
 */
export function dress(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith('on')) {
      element.addEventListener(name.slice(2), /** @type {EventListener} */ (value));
    } else if (value === false || value === null || value === undefined) {
      element.removeAttribute(name);
    } else {
      const text = value === true ? '' : String(value);
      if (element.getAttribute(name) !== text) element.setAttribute(name, text);
    }
  }
}

/** @param {Child[]} children */
function present(children) {
  /** @type {(Node | string)[]} */
  const some = [];
  for (const child of children) {
    if (child === null || child === undefined || child === false) continue;
    some.push(child instanceof Node ? child : String(child));
  }
  return some;
}

/**
 * Replaces what is in an element, if it differs: what stays keeps its focus and is not read out again.
 * @param {Element} element
 * @param {Child[]} children
 */
export function fill(element, ...children) {
  const now = present(children);
  const is = [...element.childNodes];
  const isSame = now.length === is.length && now.every((child, at) =>
    child === is[at] || (typeof child === 'string' && is[at] instanceof Text && is[at].data === child));
  if (!isSame) element.replaceChildren(...now);
}

/**
 * Asks before a destructive action. The dialog belongs to `parent`, and so is removed with its view.
 * @param {Element} parent
 * @param {{title: string, accept: string, decline: string}} labels
 * @param {Child[]} children
 * @returns {Promise<boolean>}
 */
export function confirm(parent, { title, accept, decline }, ...children) {
  const dialog = el('dialog', { 'aria-label': title }, el('h2', {}, title), ...children,
    el('div', { class: 'buttons' },
      el('button', { type: 'button', class: 'danger', onclick: () => dialog.close(accept) }, accept),
      el('button', { type: 'button', autofocus: true, onclick: () => dialog.close() }, decline)));
  parent.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener('close', () => {
      dialog.remove();
      resolve(dialog.returnValue === accept);
    });
  });
}
