// Makes the picture of the page in the README: an election, seen from the page of `kontiki dev`.

import { spawn } from 'node:child_process';
import { World } from './world.js';

const { KONTIKI = 'kontiki', OUT = 'web-page.png' } = process.env;

/** @param {number} milliseconds */
const wait = (milliseconds) => new Promise((wake) => { setTimeout(wake, milliseconds); });

const world = await World.start();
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
await page.mouse.move(0, 0);
await page.screenshot({ path: /** @type {`${string}.png`} */ (OUT) });
clients.kill();
await world.end();
