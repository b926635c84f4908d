// The web UI with authentication.

import assert from 'node:assert/strict';
import { after, afterEach, before, test } from 'node:test';
import { click, logIn, sees, seesAllMembers, texts, watch } from './page.js';
import { World } from './world.js';

/** @typedef {import('puppeteer-core').Page} Page */

const ROOT = { name: 'root', password: 'secret' };
/** Has the root role, and a password that a test changes. */
const ADMIN = { name: 'admin', password: 'first' };
/** May read the key `app/one` and the prefix `public/`, and only write `app/two`. */
const APP = { name: 'app', password: 'app' };

/** @type {World} */
let world;
let token = '';

/** @param {string} path @param {unknown} body */
const call = (path, body) => world.call(path, body, token);
/** @param {string} key @param {string} value */
const put = (key, value) => call('kv/put', { key: btoa(key), value: btoa(value) });

before(async () => {
  world = await World.start();
  for (const user of [ROOT, ADMIN, APP]) await call('auth/user/add', user);
  for (const name of ['root', 'app']) await call('auth/role/add', { name });
  for (const [user, role] of [['root', 'root'], ['admin', 'root'], ['app', 'app']]) await call('auth/user/grant', { user, role });
  for (const [permType, key, end] of [['READ', 'app/one', ''], ['WRITE', 'app/two', ''], ['READ', 'public/', 'public0']]) {
    await call('auth/role/grant', { name: 'app', perm: { permType, key: btoa(key), range_end: btoa(end) } });
  }
  for (const key of ['app/one', 'app/one-more', 'app/two', 'public/a', 'vault']) await put(key, `value of ${key}`);
  await call('auth/enable', {});
  ({ token } = await call('auth/authenticate', ROOT));
});
after(() => world?.end());
afterEach(() => world.closePages());

/** Makes the page's current token invalid for new requests, but not for open watches, as its expiry does. @param {Page} page */
const expireToken = (page) => page.evaluate(() => {
  const { fetch } = window;
  let expired;
  window.fetch = (url, request) => {
    const authorization = request?.headers?.authorization;
    expired ??= authorization;
    return fetch(url, authorization && authorization === expired ? { ...request, headers: { authorization: 'expired' } } : request);
  };
  document.dispatchEvent(new Event('visibilitychange')); // reopens the status streams
});

/** @type {Record<string, (page: Page) => Promise<unknown>>} */
const ENDINGS = {
  'a logout': (page) => click(page, 'Log out'),
  'an expired token': expireToken,
  'a password change': () => call('auth/user/changepw', Object.assign(ADMIN, { password: 'second' })),
};

for (const [ending, end] of Object.entries(ENDINGS)) {
  test(`after ${ending}, the next user of the tab sees nothing of the previous one`, async () => {
    const page = await world.open(`${world.member(1)}#/keys?key=vault`);
    const watches = new Set();
    page.on('request', (request) => request.url().endsWith('/v3/watch') && watches.add(request));
    for (const event of ['requestfinished', 'requestfailed']) page.on(event, (request) => watches.delete(request));
    await logIn(page, ADMIN);
    await sees(page, 'pre.content', /^value of vault/);
    await watch(page, { prefix: 'vault', from: 1 });
    await sees(page, '.preview', /^value of vault/);
    await page.evaluate(() => { location.hash = '#/keys?key=vault'; });
    await click(page, 'Edit');

    await end(page);
    await page.waitForSelector('#user');
    const prefilled = await page.$eval('#user', (input) => input.value);
    await logIn(page, APP);
    await put('vault', 'value of vault, changed');
    const address = page.url();
    for (const view of ['Keys', 'Changes', 'Cluster']) {
      await click(page, view);
      await sees(page, 'nav a[aria-current]', new RegExp(view));
      const shown = await page.evaluate(() => [document.body.textContent,
        ...[...document.querySelectorAll('input, textarea')].map(({ value }) => value)].join());
      assert.doesNotMatch(shown, /vault|admin/);
    }
    assert.equal(watches.size, 0);
    assert.doesNotMatch(address + prefilled, /vault|admin/);
  });
}

test('the page of dev accepts a login, and then opens the linked key', async () => {
  const page = await world.open(`${world.address}#/keys?key=app/one`);
  await logIn(page, ROOT);
  await sees(page, 'pre.content', /^value of app\/one$/);
  await click(page, 'Cluster');
  await seesAllMembers(page);
});

test('a limited user finds exactly the keys that it may read', async () => {
  const page = await world.open(`${world.member(1)}#/keys`);
  await logIn(page, APP);
  await click(page, 'public/');
  await sees(page, '.row', /^a$/);
  await click(page, 'app/');
  await click(page, 'one');
  await sees(page, 'pre.content', /^value of app\/one$/);
  assert.deepEqual(await texts(page, '.row'), ['app/', 'one', 'public/', 'a']);
  await page.locator('#prefix').fill('vault');
  await sees(page, '.tree', /^No keys that you may read/);
});

test('a key disappears from the page after its permission is revoked', async () => {
  const perm = { key: btoa('lent') };
  await put('lent', 'borrowed');
  await call('auth/role/grant', { name: 'app', perm });
  const page = await world.open(`${world.member(1)}#/keys?key=lent`);
  await logIn(page, APP);
  await sees(page, 'pre.content', /^borrowed$/);
  await call('auth/role/revoke', { role: 'app', ...perm });
  await put('lent', 'returned');
  await sees(page, '.value', /^lentCannot read the key: permission denied\.$/);
  await page.waitForFunction(() => ![...document.querySelectorAll('.row')].some((row) => row.textContent === 'lent'));
});

test('a key appears after its permission is granted', async () => {
  const perm = { key: btoa('given') };
  await put('given', 'taken');
  const page = await world.open(`${world.member(1)}#/keys`);
  await logIn(page, APP);
  await sees(page, '.row', /^public\/$/);
  await call('auth/role/grant', { name: 'app', perm });
  await click(page, 'Refresh');
  await sees(page, '.row', /^given$/);
  await call('auth/role/revoke', { role: 'app', ...perm });
});

test('the address of a removed member gets no more requests', async () => {
  const page = await world.open(world.member(1));
  const remaining = await page.evaluate(async () => {
    const [{ Cluster }, { Session }] = await Promise.all(['cluster', 'session'].map((name) => import(`/page/${name}.js`)));
    const cluster = new Cluster(new Session(), location.href, false);
    const [kept, removed] = ['http://kept/', 'http://removed/'].map((base) => cluster.add(base));
    return ['follower', 'leader'].map((role) => {
      cluster.take(kept, { node: 1, term: 1, role, leader: 1, members: [{ node: 1, urls: [kept.base] }] });
      return [cluster.sources.size, removed.ended.signal.aborted];
    });
  });
  assert.deepEqual(remaining, [[2, false], [1, true]]);
});

test('the history of the tab does not name the keys of the previous user', async () => {
  const page = await world.open(`${world.member(1)}#/keys?key=vault`);
  await logIn(page, ROOT);
  await sees(page, 'pre.content', /^value of vault/);
  await click(page, 'Changes');
  await click(page, 'Log out');
  await logIn(page, APP);
  const address = await page.evaluate(() => new Promise((resolve) => {
    window.addEventListener('hashchange', () => resolve(location.hash));
    history.back();
  }));
  assert.equal(address, '#/keys');
});

/** Goes back one entry in the history of the tab, within the same document. @param {Page} page */
const goBack = (page) => page.evaluate(() => new Promise((resolve) => {
  window.addEventListener('popstate', () => resolve(), { once: true });
  history.back();
}));

/** The address and the text of a page. @param {Page} page */
const visible = (page) => page.evaluate(() => `${location.hash} ${document.body.textContent}`);

/** @type {Record<string, (page: Page) => Promise<unknown>>} */
const DEPARTURES = {
  'a reload': (page) => page.reload(),
  'a logout and a reload': (page) => click(page, 'Log out').then(() => page.reload()),
  'an expired token and a reload': (page) => expireToken(page).then(() => page.waitForSelector('#user')).then(() => page.reload()),
};

for (const [departure, depart] of Object.entries(DEPARTURES)) {
  test(`after ${departure}, no address names a key of the previous user`, async () => {
    const page = await world.open(world.member(1));
    await logIn(page, ROOT);
    await watch(page, { prefix: 'vault', from: 1 });
    for (const next of ['Changes', 'Changes', null]) {
      await click(page, 'vault');
      await sees(page, 'pre.content', /^value of vault/);
      if (next) await click(page, next);
    }
    await depart(page);
    await page.waitForSelector('#user');
    assert.doesNotMatch(await visible(page), /vault/);
    for (const user of [null, APP]) {
      if (user) await logIn(page, user);
      for (let step = 0; step < 2; step += 1) {
        assert.doesNotMatch(await visible(page), /vault/);
        await goBack(page);
      }
      assert.doesNotMatch(await visible(page), /vault/);
    }
  });
}

test('a page that returns from the back/forward cache has no session', async () => {
  const page = await world.open(`${world.member(1)}#/keys?key=vault`);
  await logIn(page, ROOT);
  await sees(page, 'pre.content', /^value of vault/);
  // The browser decides for itself whether it caches a page.
  await page.evaluate(() => window.dispatchEvent(new PageTransitionEvent('pagehide', { persisted: true })));
  assert.doesNotMatch(await visible(page), /vault|root/);
});

test('after a reload, the same user returns to the selected key and prefix', async () => {
  const page = await world.open(`${world.member(1)}#/keys?key=vault`);
  await logIn(page, ROOT);
  await page.locator('#prefix').fill('app/');
  await click(page, 'two');
  await sees(page, 'pre.content', /^value of app\/two$/);
  await page.reload();
  await logIn(page, ROOT);
  assert.equal(await page.evaluate(() => location.hash), '#/keys?prefix=app%2F&key=app%2Ftwo');
  await sees(page, 'pre.content', /^value of app\/two$/);
  await sees(page, '.row[aria-selected="true"]', /^two$/);
});

test('a denied watch reports the cause without the gRPC prefix', async () => {
  const page = await world.open(world.member(1));
  await logIn(page, APP);
  await watch(page);
  await sees(page, '.changes .note', /permission denied/);
  assert.deepEqual(await texts(page, '.changes .note'), ['The watch failed after 0 changes: permission denied.']);
});

test('a session outlasts a lost quorum, and its alerts name the user', async () => {
  const page = await world.open(world.address);
  await logIn(page, ROOT);
  await seesAllMembers(page);
  await world.order('kill', 'n1', '--force');
  await sees(page, '.troubles code', /^kontiki members replace n1 .* --user root$/);
  await world.order('kill', 'n2', '--force');
  await sees(page, 'h1', /^No quorum$/);
  await world.heal();
  await seesAllMembers(page);
  await sees(page, '#connection', / as root/);
});

test('the login form gives way when authentication is disabled', async () => {
  const page = await world.open(world.member(1));
  await page.waitForSelector('#user');
  await call('auth/disable', {});
  await seesAllMembers(page);
});

test('the browser reported no errors', () => assert.deepEqual(world.complaints, []));
