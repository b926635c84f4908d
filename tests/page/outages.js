// The web UI while members fail.

import assert from 'node:assert/strict';
import { after, afterEach, before, test } from 'node:test';
import { click, leader, sees, seesAllMembers, texts, watch } from './page.js';
import { World } from './world.js';

/** @type {World} */
let world;

before(async () => {
  world = await World.start();
});
after(() => world?.end());
afterEach(async () => {
  await world.closePages();
  await world.heal();
  for (const number of [1, 2, 3]) while (!await fetch(`${world.member(number)}readyz`).then(({ ok }) => ok, () => false));
});

/** Writes through a member. @param {number} number @param {string} key */
const putOn = (number, key) => world.call('kv/put', { key: btoa(key) }, '', number);

test('a lost quorum is reported with the dead members and its remedy, also on a page that opens later', async () => {
  const early = await world.open(world.address);
  await seesAllMembers(early);
  for (const name of ['n2', 'n3']) await world.order('kill', name, '--force');
  for (const page of [early, await world.open(world.address), await world.open(world.member(1))]) {
    await sees(page, 'h1', /^No quorum$/);
    await sees(page, '.summary', /^n2 and n3 are down/);
    await sees(page, '.troubles li', /Restart or reconnect n2 and n3/);
    assert.deepEqual(await texts(page, '.member[data-state="down"] h3'), ['n2', 'n3']);
    assert.doesNotMatch((await texts(page, '.troubles'))[0], /members replace/);
  }
});

test('members that run but cannot reach each other have no quorum', async () => {
  const page = await world.open(world.address);
  await seesAllMembers(page);
  for (const name of ['n2', 'n3']) await world.order('cut-off', name);
  await sees(page, 'h1', /^No quorum$/);
  await sees(page, '.summary', /Writes are unavailable/);
  await sees(page, '.troubles li', /cannot elect a leader/);
});

for (const [order, word] of [['kill', 'down'], ['pause', 'unresponsive'], ['cut-off', 'partitioned']]) {
  test(`a member that is ${word} has no round trip`, async () => {
    const page = await world.open(world.address);
    await seesAllMembers(page);
    const name = await leader(page) === 'n3' ? 'n2' : 'n3';
    await sees(page, '.member', new RegExp(`^${name}.*Round trip\\d`));
    await world.order(order, name);
    await sees(page, '.member', new RegExp(`^${name}${word}.*Round trip–`));
  });
}

test('on the page of dev, a watch moves away from a partitioned member', async () => {
  const page = await world.open(world.address);
  await seesAllMembers(page);
  await watch(page, { prefix: 'moved/' });
  await sees(page, '.changes .note', /^Watching/);
  await world.put('moved/watched', '');
  await sees(page, '.key-name', /^moved\/watched$/);
  const [serving] = await texts(page, '#connection');
  await world.order('cut-off', serving);
  await putOn(serving === 'n1' ? 2 : 1, 'moved/after');
  await sees(page, '.key-name', /^moved\/after$/);
  assert.deepEqual((await texts(page, '.key-name')).filter((key) => /watched/.test(key)), ['moved/watched']);
  await sees(page, '#connection', new RegExp(`^(?!${serving})n\\d$`));
});

test('on the page of a partitioned member, a watch pauses, offers another member, and resumes', async () => {
  const page = await world.open(world.member(1));
  await seesAllMembers(page);
  await watch(page, { prefix: 'paused/' });
  await sees(page, '.changes .note', /^Watching/);
  await world.order('cut-off', 'n1');
  await sees(page, '.changes .note', /^Paused/);
  await sees(page, '.warning', /^n1 has no contact with a leader.*Continue on n[23]$/);
  await putOn(2, 'paused/missed');
  await world.heal();
  await sees(page, '.key-name', /^paused\/missed$/);
  await page.waitForSelector('.warning', { hidden: true });
});

test('the runbook opens after the serving member has died', async () => {
  const page = await world.open(world.member(1));
  await seesAllMembers(page);
  await page.waitForFunction(() => performance.getEntriesByType('resource').some(({ name }) => name.endsWith('migrating-from-etcd.md')));
  await world.order('kill', 'n1', '--force');
  await sees(page, '.troubles li a[href*="membership"]', /./);
  await click(page, 'Open the runbook');
  await sees(page, '.prose h2:focus', /^Replace a failed member$/);
});

test('the browser reported no errors', () => assert.deepEqual(world.complaints, []));
