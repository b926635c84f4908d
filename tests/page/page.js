// What the tests do on a page.

/** @typedef {import('puppeteer-core').Page} Page */

/** Waits for a text in an element. @param {Page} page @param {string} selector @param {RegExp} text */
export const sees = (page, selector, text) => page.waitForFunction(
  (where, pattern) => [...document.querySelectorAll(where)].some((it) => new RegExp(pattern).test(it.textContent ?? '')),
  {}, selector, text.source);

/** @param {Page} page @param {string} selector */
export const texts = (page, selector) => page.$$eval(selector, (all) => all.map((it) => it.textContent ?? ''));

/** Clicks the button, link or tree row with this text. @param {Page} page @param {string} text */
export const click = (page, text) => page.locator(`::-p-xpath(//*[self::button or self::a or @class="row"][normalize-space()="${text}"])`).click();

/** @param {Page} page */
export async function leader(page) {
  const name = await page.waitForFunction(() => document.querySelector('.member[data-state="leader"] h3')?.textContent);
  return String(await name.jsonValue());
}

/** Clicks a button of `kontiki dev`. @param {Page} page @param {string} order @param {string} name */
export const press = (page, order, name) => page.locator(`button[aria-label="${order} ${name}"]`).click();

/** Waits until all three members report their own metrics. @param {Page} page */
export const seesAllMembers = (page) => page.waitForFunction(() => [...document.querySelectorAll('.member[data-well="true"]')]
  .filter((row) => /Memory\d/.test(row.textContent ?? '')).length === 3);

/** Starts a watch in the Changes view. @param {Page} page @param {{prefix?: string, from?: number, to?: number}} fields */
export async function watch(page, fields = {}) {
  await click(page, 'Changes');
  for (const [name, value] of Object.entries(fields)) await page.locator(`#watch-${name}`).fill(String(value));
  await click(page, 'Watch');
}

/** @param {Page} page @param {{name: string, password: string}} user */
export async function logIn(page, { name, password }) {
  await page.locator('#user').fill(name);
  await page.locator('#password').fill(password);
  await page.locator('.login button').click();
  await sees(page, '#connection', new RegExp(` as ${name}`));
}
