// Each view shows the true state of its requests.

import assert from 'node:assert/strict';
import { after, afterEach, before, test } from 'node:test';
import { click, leader, sees, texts, watch } from './page.js';
import { World } from './world.js';

/** @type {World} */
let world;

before(async () => {
  world = await World.start();
});
after(() => world?.end());
afterEach(() => world.closePages());

/** Creates the keys `a` and `b` under a prefix, and opens `a`. @param {string} prefix */
async function openPair(prefix) {
  for (const name of ['a', 'b']) await world.put(prefix + name, `value of ${name}`);
  const page = await world.open(`${world.member(1)}#/keys?prefix=${prefix}&key=${prefix}a`);
  await sees(page, 'pre.content', /^value of a$/);
  await sees(page, '.row', /^b$/);
  return page;
}

/** @param {string} key @param {string} value */
const putAt = async (key, value) => Number((await world.put(key, value)).header.revision);

test('a link to a key opens on the page of dev', async () => {
  await world.put('link', 'linked');
  const page = await world.open(`${world.address}#/keys?key=link`);
  await sees(page, 'pre.content', /^linked$/);
  await sees(page, '.row[aria-selected="true"]', /^link$/);
  assert.deepEqual(await texts(page, '[data-kind="error"], [data-fault="true"]'), []);
});

test('a key that cannot be read shows nothing of the previous key, and loads later', async () => {
  const page = await openPair('failing/');
  await page.evaluate(() => {
    const { fetch } = window;
    window.isFailing = true;
    window.fetch = (url, request) => (window.isFailing && String(url).includes('/v3/') ? Promise.reject(new TypeError()) : fetch(url, request));
  });
  await click(page, 'b');
  await sees(page, '.value', /Cannot read the key/);
  assert.doesNotMatch((await texts(page, '.value'))[0], /failing\/a|value of a|Delete/);
  await page.evaluate(() => { window.isFailing = false; });
  await sees(page, 'pre.content', /^value of b$/);
});

test('Refresh reads the open key again', async () => {
  const page = await openPair('refresh/');
  await world.put('refresh/a', 'new');
  await click(page, 'Refresh');
  await sees(page, 'pre.content', /^new$/);
  await world.delete('refresh/a');
  await sees(page, '.value .note', /has changed since it was loaded/);
});

test('Refresh keeps the open folders', async () => {
  await world.put('open/folder/a', '');
  const page = await world.open(`${world.member(1)}#/keys?prefix=open/`);
  await click(page, 'folder/');
  await sees(page, '.row', /^a$/);
  await world.put('open/folder/b', '');
  await click(page, 'Refresh');
  assert.deepEqual(await texts(page, '.row[aria-expanded="true"]'), ['folder/']);
  await sees(page, '.row', /^b$/);
});

test('a double click on Save writes once', async () => {
  const page = await openPair('double/');
  let writes = 0;
  page.on('request', (request) => { writes += request.url().endsWith('/v3/kv/txn') ? 1 : 0; });
  await click(page, 'Edit');
  await page.locator('#new-value').fill('edited');
  await page.$eval('.compose button.main', (save) => {
    save.click();
    save.click();
  });
  await sees(page, 'pre.content', /^edited$/);
  await sees(page, '.value .note', /^Saved\.$/);
  assert.equal(writes, 1);
});

test('an edit is discarded only after a question', async () => {
  const page = await openPair('question/');
  await click(page, 'Edit');
  await page.locator('#new-value').fill('edited');
  await click(page, 'Refresh');
  for (const target of ['b', 'New key']) {
    await click(page, target);
    await click(page, 'Keep editing');
    assert.equal(await page.$eval('#new-value', ({ value }) => value), 'edited');
    await sees(page, '.row[aria-selected="true"]', /^a$/);
  }
  await click(page, 'b');
  await click(page, 'Discard');
  await sees(page, 'pre.content', /^value of b$/);
});

test('a long list of changes is complete, in pages', async () => {
  await world.fill('list/', 2500);
  const to = await putAt('other', '');
  const page = await world.open(world.member(1));
  await watch(page, { prefix: 'list/', to });
  await sees(page, '.changes .note', /2,500 changes up to/);
  const keys = await texts(page, '.key-name');
  while (await page.$('.pages button:nth-child(2):enabled')) {
    await click(page, 'Older');
    keys.push(...await texts(page, '.key-name'));
  }
  assert.equal(keys.length, 2500);
  assert.deepEqual(keys.reverse(), keys.map((_, index) => `list/${String(index).padStart(6, '0')}`));
});

test('a stopped watch says so', async () => {
  const page = await world.open(world.member(1));
  await watch(page);
  await sees(page, '.changes .note', /^Watching/);
  await click(page, 'Stop');
  await sees(page, '.changes .note', /^Stopped after 0 changes/);
});

test('a range without changes finishes, also if it ends in the future', async () => {
  const revision = await putAt('other', '');
  const page = await world.open(world.member(1));
  await watch(page, { prefix: 'nothing/', from: revision, to: revision });
  await sees(page, '.changes .note', /^Finished. 0 changes/);
  await watch(page, { to: revision + 1 });
  await sees(page, '.changes .note', /^Watching/);
  await world.put('other', '');
  await sees(page, '.changes .note', /^Finished. 0 changes/);
});

test('a range that ends before its start is refused, in place of the previous result', async () => {
  const revision = await putAt('reversed', '');
  const page = await world.open(world.member(1));
  for (const to of [revision - 1, 0]) {
    await watch(page, { prefix: 'reversed', from: revision, to: revision });
    await sees(page, '.changes .note', /^Finished. 1 change /);
    await watch(page, { to });
    assert.deepEqual(await texts(page, '.changes .note, .key-name'), [`The end revision must be at least ${revision}.`]);
  }
});

test('an update at the compaction revision is labeled as an update', async () => {
  await world.put('compacted', 'first');
  const revision = await putAt('compacted', 'second');
  await world.call('kv/compaction', { revision, physical: true });
  const page = await world.open(world.member(1));
  await watch(page, { prefix: 'compacted', from: revision });
  await sees(page, '.preview', /^second$/);
  assert.deepEqual(await texts(page, '.kind'), ['updated']);
});

test('a quiet watch resumes after a compaction of other changes', async () => {
  const page = await world.open(world.member(1));
  await watch(page, { prefix: 'quiet/' });
  await sees(page, '.changes .note', /^Watching/);
  await page.evaluate(() => {
    const { fetch } = window;
    window.fetch = (url, request) => {
      if (String(url).endsWith('/v3/watch')) window.resumedAt = JSON.parse(request.body.split('\n')[0]).create_request.start_revision;
      return fetch(url, request);
    };
  });
  await world.put('other', '');
  const revision = await putAt('other', '');
  // The first renewal learns the revision, and the second one shows that it has.
  await page.waitForFunction(() => window.resumedAt);
  await world.put('other', '');
  await page.waitForFunction((compacted) => compacted <= window.resumedAt, {}, revision);
  await world.call('kv/compaction', { revision });
  await world.openTab(page, 'about:blank');
  await world.put('quiet/key', 'while hidden');
  await page.bringToFront();
  await sees(page, '.preview', /^while hidden$/);
});

test('composed emoji are shown as they are, but a stray joiner is not', async () => {
  const emoji = '👩‍💻❤️1️⃣🏴󠁧󠁢󠁳󠁣󠁴󠁿';
  const key = `emoji/${emoji}a\u200d`;
  await world.put(key, key);
  const page = await world.open(`${world.member(1)}#/keys?key=${encodeURIComponent(key)}`);
  await page.waitForSelector('pre.content');
  assert.deepEqual(await texts(page, '.value h2'), [`emoji/${emoji}a\\xe2\\x80\\x8d`]);
  assert.deepEqual(await texts(page, '.content .invisible'), ['\u200d']);
});

test('watches in background tabs leave connections for another tab, and miss nothing', async () => {
  const first = await world.open(world.member(1));
  for (let tab = first, opened = 0; opened < 7; opened += 1) {
    await watch(tab, { prefix: 'tabs/' });
    await sees(tab, '.changes .note', /^Watching/);
    const previous = tab;
    tab = await world.openTab(first, world.member(1));
    assert.ok(await previous.evaluate(() => document.hidden));
    await leader(tab);
  }
  await world.put('tabs/key', 'while hidden');
  await first.bringToFront();
  await sees(first, '.preview', /^while hidden$/);
});

test('"Skip to content" stays in the view', async () => {
  const page = await world.open(`${world.member(1)}#/changes`);
  await page.waitForSelector('.changes');
  await page.focus('.skip');
  await page.keyboard.press('Enter');
  await page.waitForSelector('main:focus');
  assert.equal(new URL(page.url()).hash, '#/changes');
});

test('the name of a member is shown in full', async () => {
  await using server = await world.serve('etcd-prod-eu-central-1');
  const page = await world.open(server.url);
  await leader(page);
  for (const width of [360, 1000, 1440]) {
    await page.setViewport({ width, height: 900 });
    assert.equal(await page.$eval('.member h3', (name) => name.scrollWidth - name.clientWidth), 0);
  }
});

test('the browser reported no errors', () => assert.deepEqual(world.complaints, []));
