// What the live page does in a browser, with a real cluster.

import assert from 'node:assert/strict';
import { after, afterEach, before, test } from 'node:test';
import { World } from './world.js';

const TIMEOUT = 20_000;
const PIRATE = '<img src=x onerror="window.boarded = true">';

/** @type {World} */
let world;

before(async () => {
  world = await World.start();
});
after(() => world?.end());
afterEach(() => world.heal()); // what one leaves behind is not for the next to find

/** @param {number} number */
const member = (number) => world.member(number);

/** @param {string} url */
async function open(url, width = 1440, height = 900) {
  const page = await world.open(url, { width, height });
  page.setDefaultTimeout(TIMEOUT);
  return page;
}

/** Waits for a text in an element. @param {import('puppeteer-core').Page} page @param {string} selector @param {RegExp} text */
const sees = (page, selector, text) => page.waitForFunction(
  (where, pattern) => [...document.querySelectorAll(where)].some((it) => new RegExp(pattern).test(it.textContent ?? '')),
  {}, selector, text.source);

/** @param {import('puppeteer-core').Page} page */
async function leader(page) {
  await sees(page, 'h1', /^n\d leads$/);
  return page.$eval('h1', (it) => (it.textContent ?? '').split(' ')[0] ?? '');
}

/** @param {import('puppeteer-core').Page} page @param {string} order @param {string} name */
const press = (page, order, name) => page.locator(`button[aria-label="${order} ${name}"]`).click();

test('the leader is killed by its button, and the new one is seen within a second of its election', async () => {
  const page = await open(world.address);
  const old = await leader(page);
  await sees(page, '.summary', /All 3 voters are up/);
  await press(page, 'Kill', old);
  const seen = await page.waitForFunction((name) => {
    const text = document.querySelector('h1')?.textContent ?? '';
    return /leads/.test(text) && !text.startsWith(name) && Date.now();
  }, { polling: 'mutation' }, old);
  const seenAt = Number(await seen.jsonValue());
  const found = await leader(page);
  const answer = await fetch(`${member(Number(found.slice(1)))}page/status`);
  const { value } = await /** @type {ReadableStream<Uint8Array>} */ (answer.body).getReader().read();
  const { role, leader_for_ms: age } = JSON.parse(new TextDecoder().decode(value).split('\n')[0] ?? '');
  assert.equal(role, 'leader');
  const before = age - (Date.now() - seenAt);
  assert.ok(before < 1000, `${found} had led for ${before} ms when the page showed it`);
  await sees(page, '.story li', new RegExp(`${found} leads in term`));
  await sees(page, '.troubles li', new RegExp(`${old} is down`));
  await press(page, 'Bring back', old);
  await sees(page, '.summary', /All 3 voters are up/);
  await page.close();
});

test('a server that is paused, cut off or full is told from a healthy one by a word', async () => {
  const page = await open(world.address);
  for (const [order, word] of [['Pause', 'does not answer'], ['Cut off', 'cut off'], ['Fill disk', 'disk full']]) {
    const old = await leader(page);
    const other = ['n1', 'n2', 'n3'].find((name) => name !== old) ?? '';
    await press(page, order ?? '', other);
    await sees(page, '.member[data-well="false"]', new RegExp(`${other}${word}`));
    await press(page, 'Bring back', other);
    await page.waitForFunction(() => !document.querySelector('.member[data-well="false"]'));
  }
  await page.close();
});

test('a key that is put on one page arrives in a watch on another, and stays text', async () => {
  const [writer, watcher] = [await open(`${member(1)}#/keys`), await open(`${member(2)}#/changes`)];
  await watcher.locator('.changes button.main').click();
  await sees(watcher, '.note', /^Watching/);
  await writer.locator('::-p-text(New key)').click();
  await writer.locator('#new-key').fill(PIRATE);
  await writer.locator('#new-value').fill('<script>window.boarded = true</script>');
  await writer.locator('.compose button.main').click();
  await sees(writer, '.note', /^Written/);
  await sees(watcher, '.events .key-name', /^<img src=x/);
  for (const page of [writer, watcher]) {
    const found = await page.evaluate(() => [document.images.length, 'boarded' in window]);
    assert.deepEqual(found, [0, false]);
  }
  await sees(writer, '.row[aria-selected="true"]', /^<img src=x/);
  await sees(writer, 'pre.content', /^<script>/);
  await writer.locator('::-p-text(Delete)').click();
  await writer.locator('dialog button.danger').click();
  await sees(watcher, '.events .kind', /^deleted$/);
  await Promise.all([writer.close(), watcher.close()]);
});

test('a folder of many keys costs a page of them at a time', async () => {
  await world.fill('many/', 10_000);
  const page = await open(`${member(1)}#/keys`);
  let reads = 0;
  page.on('request', (request) => { reads += request.url().endsWith('/v3/kv/range') ? 1 : 0; });
  await sees(page, '.row', /^many\/$/);
  reads = 0;
  await page.locator('.row[data-kind="folder"]').click();
  await sees(page, '.row', /^000010$/);
  assert.ok(reads <= 2, `${reads} reads for what is seen`);
  for (let step = 0; step < 20; step += 1) {
    await page.$eval('.tree', (tree) => { tree.scrollTop = tree.scrollHeight; });
    await page.waitForFunction(() => !document.querySelector('.row[data-kind="reading"]')
      || /** @type {HTMLElement} */ (document.querySelector('.tree')).scrollTop + 2000 < /** @type {HTMLElement} */ (document.querySelector('.tree')).scrollHeight);
  }
  assert.ok(reads <= 22, `${reads} reads for 20 pages`);
  const rows = await page.$$eval('.row', (all) => all.length);
  assert.ok(rows < 100, `${rows} rows are in the page`);
  await page.close();
});

test('every control has a name, and nothing is wider than the screen', async () => {
  for (const path of ['', 'keys', 'changes', 'runbook']) {
    const page = await open(`${path ? member(1) : world.address}#/${path}`);
    await (path ? sees(page, 'nav a[aria-current]', /./) : leader(page));
    for (const width of [360, 768, 1440, 2560]) {
      await page.setViewport({ width, height: 900 });
      const wide = await page.evaluate(() => document.documentElement.scrollWidth - window.innerWidth);
      assert.ok(wide <= 0, `/${path} is ${wide} pixels wider than ${width}`);
    }
    /** @type {string[]} */
    const nameless = [];
    /** @param {import('puppeteer-core').SerializedAXNode | null} node */
    const look = (node) => {
      const isControl = /button|link|textbox|searchbox|radio|tree$|combobox/.test(node?.role ?? '');
      if (isControl && !node?.name) nameless.push(node?.role ?? '');
      node?.children?.forEach(look);
    };
    look(await page.accessibility.snapshot());
    assert.deepEqual(nameless, [], `/${path}`);
    await page.close();
  }
});

test('only the page of dev itself gives orders', async () => {
  const order = `${world.address}orders/pause/n1`;
  const foreign = await fetch(order, { method: 'POST', headers: { origin: member(1).slice(0, -1) } });
  assert.equal(foreign.status, 403);
  assert.equal((await fetch(order, { method: 'POST' })).status, 403);
  assert.equal((await fetch(order)).status, 404);
  const guessed = world.address.replace(/[0-9a-f]{32}/, '0'.repeat(32));
  assert.equal((await fetch(guessed)).status, 404);
});

test('the browser had nothing to complain of', () => assert.deepEqual(world.complaints, []));

test('a member that comes while a page is open is seen like the others', async () => {
  const page = await open(world.address);
  await leader(page);
  await world.order('add');
  await sees(page, '.member[data-well="true"] .who', /^n4follows/);
  await page.close();
});
