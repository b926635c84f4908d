// What the live page does in a browser, with a real cluster.

import assert from 'node:assert/strict';
import { after, afterEach, before, test } from 'node:test';
import { leader, press, sees, seesAllMembers, texts } from './page.js';
import { World } from './world.js';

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
const open = (url) => world.open(url);

test('the leader is killed by its button, and the new one is seen within a second of its election', async () => {
  const page = await open(world.address);
  const old = await leader(page);
  await sees(page, '.summary', /All 3 voters are up/);
  await press(page, 'Kill', old);
  const seen = await page.waitForFunction((name) => {
    const text = document.querySelector('h1')?.textContent ?? '';
    return text.startsWith('Leader: ') && !text.endsWith(name) && Date.now();
  }, { polling: 'mutation' }, old);
  const seenAt = Number(await seen.jsonValue());
  const found = await leader(page);
  const answer = await fetch(`${member(Number(found.slice(1)))}page/status`);
  const { value } = await /** @type {ReadableStream<Uint8Array>} */ (answer.body).getReader().read();
  const { role, leader_for_ms: age } = JSON.parse(new TextDecoder().decode(value).split('\n')[0] ?? '');
  assert.equal(role, 'leader');
  const before = age - (Date.now() - seenAt);
  assert.ok(before < 1000, `${found} had led for ${before} ms when the page showed it`);
  await sees(page, '.story li', new RegExp(`${found} became leader in term`));
  await sees(page, '.troubles li', new RegExp(`${old} is down`));
  await sees(page, '.summary', new RegExp(`cannot tolerate a failure: ${old} is unreachable`));
  await press(page, 'Recover', old);
  await sees(page, '.summary', /All 3 voters are up/);
  await page.close();
});

test('a server that is paused, cut off or full is told from a healthy one by a word', async () => {
  const page = await open(world.address);
  for (const [order, word] of [['Pause', 'unresponsive'], ['Partition', 'partitioned'], ['Fill disk', 'disk full']]) {
    const old = await leader(page);
    const other = ['n1', 'n2', 'n3'].find((name) => name !== old) ?? '';
    await press(page, order ?? '', other);
    await sees(page, '.member[data-well="false"]', new RegExp(`${other}${word}`));
    await press(page, 'Recover', other);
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
  await sees(writer, '.note', /^Saved/);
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
  for (const path of ['', 'keys', 'changes', 'runbook', 'runbook/operations/deployment']) {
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

/** Opens the Keys view with `key` selected. @param {string} key */
async function openKey(key) {
  const page = await open(`${member(1)}#/keys?key=${key}`);
  await page.waitForSelector('pre.content');
  return page;
}

/** Returns the added and removed lines since the previous version. @param {string} key */
async function latestDiff(key) {
  const page = await openKey(key);
  await page.locator('.history button').click();
  await page.locator('.history summary').click();
  await page.waitForSelector('.history details > :nth-child(2)');
  const lines = await texts(page, '.diff del, .diff ins');
  await page.close();
  return lines;
}

test('JSON is displayed with its stored tokens', async () => {
  await world.put('json', String.raw`{"id":9007199254740993,"a":1.10,"a":[1E+2,-0,{}],"2":"\u00e9\/\" ,{","1":[]}`);
  const page = await openKey('json');
  assert.deepEqual(await texts(page, 'pre.content'), [String.raw`{
  "id": 9007199254740993,
  "a": 1.10,
  "a": [
    1E+2,
    -0,
    {}
  ],
  "2": "\u00e9\/\" ,{",
  "1": []
}`]);
  await page.close();
});

test('a diff shows every change of the stored bytes', async () => {
  await world.put('diff', '{"id":9007199254740992,"a":1.1}');
  await world.put('diff', '{"id":9007199254740993,"a":1.10}');
  assert.deepEqual(await latestDiff('diff'),
    ['−   "id": 9007199254740992,\n', '−   "a": 1.1\n', '+   "id": 9007199254740993,\n', '+   "a": 1.10\n']);
  await world.put('diff', '{"id":9007199254740993, "a":1.10}\r');
  assert.deepEqual(await latestDiff('diff'),
    ['− {"id":9007199254740993,"a":1.10}\n', '+ {"id":9007199254740993, "a":1.10}\r\n']);
  const page = await openKey('diff');
  await page.locator('.choice input').click(); // Text
  await page.waitForSelector('.content .invisible[data-label="CR"]');
  await page.close();
});

test('the preview of a change shows the stored text', async () => {
  const value = String.raw`{"path":"a\nb  voilà","id":9007199254740993}`;
  const page = await open(`${member(1)}#/changes`);
  await page.locator('.changes button.main').click();
  await sees(page, '.note', /^Watching/);
  await world.put('preview', value);
  await page.waitForSelector('.preview');
  assert.equal((await texts(page, '.preview'))[0], value);
  await page.close();
});

test('editing preserves unchanged bytes', async () => {
  const original = '\ufeffa\r\na\nb\u00a0\0\rc\r\n';
  /** @typedef {(keyboard: import('puppeteer-core').Keyboard) => Promise<unknown>} Edit */
  /** @type {Edit} */
  const undo = (keyboard) => keyboard.press('z', { commands: ['Undo'] });
  /** @type {[start: number, end: number, edit: Edit, expected: string][]} */
  const cases = [
    [0, 0, async () => {}, original],
    [4, 4, (keyboard) => keyboard.type('x'), '\ufeffa\r\nax\nb\u00a0\0\rc\r\n'],
    [2, 2, (keyboard) => keyboard.type('\nx'), '\ufeffa\r\nx\r\na\nb\u00a0\0\rc\r\n'],
    [1, 3, (keyboard) => keyboard.press('Backspace'), '\ufeffa\nb\u00a0\0\rc\r\n'],
    [3, 9, (keyboard) => keyboard.press('Backspace').then(() => undo(keyboard)), original],
    [0, 11, (keyboard) => keyboard.sendCharacter('\ufeffx\na\nb\u00a0\0\ny\n'), '\ufeffx\r\na\nb\u00a0\0\ry\r\n'],
  ];
  for (const [start, end, edit, expected] of cases) {
    await world.put('edit', original);
    const page = await openKey('edit');
    await page.locator('.tools .writes button').click();
    await page.$eval('textarea', (area, from, to) => area.setSelectionRange(from, to), start, end);
    await edit(page.keyboard);
    await page.locator('.compose button.main').click();
    await page.waitForSelector('pre.content');
    assert.equal(await world.get('edit'), expected);
    await page.close();
  }
});

test('keys that differ in invisible characters look different', async () => {
  const names = [' sp', 'e\u0301', 's  p', 's p', 'sp', 'sp\t', 'sp ', 'sp\u00a0', 'sp\u200b', 'sp\u3164', '\u00e9'];
  for (const name of names) await world.put(`names/${name}`, JSON.stringify(name));
  const page = await open(`${member(1)}#/keys?prefix=names/`);
  await page.waitForSelector('.row[data-kind="key"]');
  assert.deepEqual(await texts(page, '.row'), ['\\x20sp', 'e\\xcc\\x81', 's\\x20\\x20p', 's p', 'sp', 'sp\\x09', 'sp\\x20',
    'sp\\xc2\\xa0', 'sp\\xe2\\x80\\x8b', 'sp\\xe3\\x85\\xa4', '\u00e9']);
  await page.goto(`${member(1)}#/keys?key=${encodeURIComponent('names/sp\\x20')}`);
  await sees(page, 'pre.content', /^"sp "$/);
  await sees(page, '.value h2', /^names\/sp\\x20$/);
  await page.close();
});

test('the key tree follows changes by other clients', async () => {
  const page = await open(`${member(2)}#/keys?prefix=live/`);
  /** @param {string[]} rows */
  const shows = (...rows) => page.waitForFunction(
    (wanted) => [...document.querySelectorAll('.row')].map((it) => it.textContent).join() === wanted, {}, rows.join());
  await page.waitForSelector('.tree .none');
  await world.put('live/dir/b', '');
  await shows('dir/');
  await page.locator('.row').click();
  await shows('dir/', 'b');
  for (const key of ['a', 'dir/a', 'dir/c', 'z']) await world.put(`live/${key}`, '');
  await shows('a', 'dir/', 'a', 'b', 'c', 'z');
  for (const key of ['dir/a', 'dir/b', 'dir/c', 'z']) await world.delete(`live/${key}`);
  await shows('a');

  // Far down a large folder, the viewport stays on its keys.
  await world.fill('live/k', 600);
  await page.waitForFunction(() => {
    document.querySelector('.tree')?.scrollTo(0, 28 * 401);
    return [...document.querySelectorAll('.row')].some((it) => it.textContent === 'k000420');
  }, { polling: 100 });
  const position = () => page.evaluate(() => [...document.querySelectorAll('.row')]
    .find((it) => it.textContent === 'k000402')?.getBoundingClientRect().top);
  const before = await position();
  await world.delete('live/k000395');
  await world.put('live/k000410x', '');
  await sees(page, '.row', /^k000410x$/);
  assert.ok(!(await texts(page, '.row')).includes('k000395'));
  assert.equal(await position(), before);
  await page.close();
});

test('through localhost or a tunnel, the serving member supplies the status of the others', async () => {
  const local = await open(member(1).replace('127.0.0.1', 'localhost'));
  await seesAllMembers(local);
  const old = await leader(local);
  await local.close();

  const url = await world.tunnel(old === 'n1' ? 2 : 1);
  const page = await open(url);
  await seesAllMembers(page);
  /** @type {string[]} */
  const foreign = [];
  page.on('request', (request) => request.url().startsWith(url) || foreign.push(request.url()));
  await world.order('kill', old);
  await sees(page, '.troubles li', new RegExp(`${old} is down`));
  await sees(page, '.story li', /became leader/);
  await world.order('start', old);
  await seesAllMembers(page);
  assert.deepEqual(foreign, []);
  await page.close();
});

test('an alert moves no button', async () => {
  const page = await open(world.address);
  await seesAllMembers(page);
  const name = await leader(page);
  /** The positions of the members' buttons at several widths. */
  const positions = async () => {
    const found = [];
    for (const width of [360, 768, 1000, 1440]) {
      await page.setViewport({ width, height: 900 });
      // `$$eval` takes several round trips, during which the page can replace a button.
      found.push(await page.evaluate(() => [...document.querySelectorAll('.orders button')].map((it) => {
        const { x, y } = it.getBoundingClientRect();
        return `${it.ariaLabel} ${x} ${y + window.scrollY}`;
      })));
    }
    return found;
  };
  const before = await positions();
  await press(page, 'Kill', name);
  await sees(page, '.troubles li', /is down/);
  assert.deepEqual(await positions(), before);
  await page.close();
});

test('the command of an alert can be copied, and its link opens the procedure', async () => {
  const page = await open(member(1));
  await page.browserContext().overridePermissions(member(1), ['clipboard-read', 'clipboard-sanitized-write']);
  await seesAllMembers(page);
  await world.order('kill', 'n3');
  await sees(page, '.troubles li', /n3 is down/);
  const command = `kontiki members replace n3 --endpoints ${member(1).slice(0, -1)}`;
  assert.deepEqual(await texts(page, '.troubles code'), [command]);
  await page.locator('.troubles .code button').click();
  await sees(page, '.troubles .code button', /^Copied$/);
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), command);

  // Over plain HTTP, browsers offer the Clipboard API only on localhost.
  await page.evaluate(async () => {
    await navigator.clipboard.writeText('');
    Object.assign(navigator.clipboard, { writeText: undefined });
  });
  await page.locator('.troubles .code button').click();
  await page.waitForFunction(async (text) => await navigator.clipboard.readText() === text, { polling: 100 }, command);

  await page.locator('.troubles a').click();
  await sees(page, '.prose h2:focus', /^Replace a failed member$/);
  await page.close();
});

test('every runbook page renders, and the links between them resolve', async () => {
  const page = await open(`${member(1)}#/runbook`);
  await page.waitForSelector('.contents a');
  const pages = await page.$$eval('.contents a', (all) => all.map((it) => [it.hash, it.textContent ?? '']));
  const [targets, links] = [new Set(), new Set()];
  for (const [hash = '', title] of pages) {
    await page.goto(member(1) + hash);
    await sees(page, '.prose h1', new RegExp(`^${title}$`));
    targets.add(hash);
    for (const id of await page.$$eval('.prose [id]', (all) => all.map((it) => it.id))) targets.add(`${hash}/${id}`);
    for (const link of await page.$$eval('.prose a', (all) => all.map((it) => it.hash))) links.add(link);
    for (const text of await texts(page, '.prose p')) assert.doesNotMatch(text, /```|\]\(|^\s*[|#!]/, hash);
  }
  assert.ok(10 < pages.length && 10 < links.size);
  assert.deepEqual([...links].filter((link) => !targets.has(link)), []);
  await page.close();
});

test('with authentication, a tunnel shows the members only after login', async () => {
  const root = { name: 'root', password: 'secret' };
  await world.call('auth/user/add', root);
  await world.call('auth/role/add', { name: 'root' });
  await world.call('auth/user/grant', { user: 'root', role: 'root' });
  await world.call('auth/enable', {});
  try {
    const page = await open(await world.tunnel(1));
    await page.locator('#user').fill(root.name);
    assert.deepEqual(await texts(page, '.member'), []);
    await page.locator('#password').fill(root.password);
    await page.locator('.login button').click();
    await seesAllMembers(page);
    await page.close();
  } finally {
    await world.call('auth/disable', {}, (await world.call('auth/authenticate', root)).token);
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
  const ofMember = await open(member(1)); // its content security policy does not list the new member
  await leader(ofMember);
  await world.order('add');
  for (const it of [page, ofMember]) {
    await sees(it, '.member[data-well="true"]', /^n4follower.*Memory\d/);
    await it.close();
  }
});
