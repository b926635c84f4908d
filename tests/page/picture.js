// Takes the screenshots of the web UI for the README and the manual. OUT is their directory.

import { spawn } from 'node:child_process';
import { World } from './world.js';

const { KONTIKI = 'kontiki', OUT = '.' } = process.env;

/** @param {number} milliseconds */
const wait = (milliseconds) => new Promise((wake) => { setTimeout(wake, milliseconds); });

/** @param {import('puppeteer-core').Page} page @param {string} name */
async function capture(page, name) {
  await page.mouse.move(0, 0);
  await page.screenshot({ path: `${OUT}/web-${name}.png` });
}

const world = await World.start();

const size = { width: 1000, height: 520 };
/** @param {number} replicas */
const settings = (replicas) => JSON.stringify({ replicas, currency: 'EUR', features: ['search', 'reviews'] });
await world.put('config/shop', settings(2));
const changes = await world.open(`${world.member(1)}#/changes`, size);
await changes.locator('.changes button.main').click();
await changes.waitForFunction(() => document.querySelector('.note')?.textContent?.startsWith('Watching'));
await world.put('config/search', '{"shards":4}');
for (const number of [1, 2, 3]) await world.put(`services/shop/${number}`, `10.0.1.${number}:8080`);
await world.put('config/shop', settings(3));
await world.delete('services/shop/2');
await changes.waitForSelector('::-p-text(deleted)');
await capture(changes, 'changes');
await changes.close();

const keys = await world.open(`${world.member(1)}#/keys`, size);
for (const row of ['services/', 'shop/', 'config/']) await keys.locator(`.row ::-p-text(${row})`).click();
await keys.locator('.row ::-p-text(shop)').click();
await keys.waitForSelector('pre.content');
await capture(keys, 'keys');
await keys.close();

// The Cluster view, shortly after an election.
const page = await world.open(world.address, { width: 1200, height: 860 });
await page.waitForFunction(() => /^Term.*3 voters are up/.test(document.querySelector('.summary')?.textContent ?? ''));
const leader = (await page.$eval('h1', (it) => it.textContent ?? '')).split(' ')[1] ?? '';
const others = [1, 2, 3].filter((number) => `n${number}` !== leader);
const endpoints = others.map((number) => new URL(world.member(number)).host).join(',');
const work = ['bench', 'mixed', '--clients', '3', '--conns', '3', '--duration', '5m', '--endpoints', endpoints];
const startLoad = () => spawn(KONTIKI, work, { stdio: ['ignore', 'ignore', 'inherit'] });
let clients = startLoad();
await wait(45_000);
await page.locator(`button[aria-label="Kill ${leader}"]`).click();
await page.waitForFunction((name) => {
  const text = document.querySelector('h1')?.textContent ?? '';
  return text.startsWith('Leader: ') && !text.endsWith(name);
}, {}, leader);
clients.kill(); // the benchmark may have exited on a request that failed during the election
clients = startLoad();
await wait(6000);
await capture(page, 'page');
clients.kill();
await world.end();
