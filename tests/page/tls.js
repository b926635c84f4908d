// The page of `kontiki dev --tls`, whose members have a certificate that browsers do not trust.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { click, sees, seesAllMembers, texts } from './page.js';
import { World } from './world.js';

/** @type {World} */
let world;

before(async () => {
  world = await World.start('--tls');
});
after(() => world?.end());

test('the page explains a certificate error, and works once the certificate is accepted', async () => {
  const page = await world.open(`${world.address}#/keys`);
  await sees(page, '.warning', /not responding/);
  await sees(page, '.row', /^Cannot list keys: no member is reachable/);
  await click(page, 'Check the cluster');
  await sees(page, 'h1', /^Cluster unreachable$/);
  await sees(page, '.notice', /does not trust the cluster's certificate/);

  const [url] = await texts(page, '.notice a');
  const tab = await page.browserContext().newPage();
  await assert.rejects(tab.goto(url), /ERR_CERT_AUTHORITY_INVALID/);
  await tab.locator('#details-button').click();
  await tab.locator('#proceed-link').click();
  await seesAllMembers(tab);
  await tab.close();

  await seesAllMembers(page);
  await page.waitForSelector('.notice', { hidden: true });
  await click(page, 'Keys');
  await sees(page, '.tree', /^The store is empty/);
  await click(page, 'New key');
  await page.locator('#new-key').fill('encrypted');
  await click(page, 'Save');
  await sees(page, '.row', /^encrypted$/);
  assert.deepEqual(world.complaints, []);
});

test('stopped members are not blamed on the certificate', async () => {
  for (const name of ['n1', 'n2', 'n3']) await world.order('kill', name, '--force');
  const page = await world.open(world.address);
  await sees(page, 'h1', /^Cluster unreachable$/);
  assert.deepEqual(await texts(page, '.notice:not([hidden])'), []);
});
