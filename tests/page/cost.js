// What a page costs a server: its time on a processor without pages and with many, while nothing is
// written and while much is. A page is what it asks for: the status of each member, line by line.

import { readFileSync, readdirSync } from 'node:fs';
import { World } from './world.js';

const SECONDS = 15;
const PAGES = 40;

/** @param {number} milliseconds */
const wait = (milliseconds) => new Promise((wake) => { setTimeout(wake, milliseconds); });

/** Processes of the servers. @param {number} parent */
function servers(parent) {
  return readdirSync('/proc').filter((pid) => {
    try {
      return Number(readFileSync(`/proc/${pid}/stat`, 'utf8').split(') ').pop()?.split(' ')[1]) === parent;
    } catch {
      return false; // it has ended, or is no process
    }
  });
}

/** The time on a processor of all servers, in nanoseconds. @param {string[]} pids */
function used(pids) {
  const threads = pids.flatMap((pid) => readdirSync(`/proc/${pid}/task`).map((task) => `/proc/${pid}/task/${task}/schedstat`));
  return threads.reduce((sum, path) => sum + Number(readFileSync(path, 'utf8').split(' ')[0]), 0);
}

const world = await World.start();
const pids = servers(world.dev.pid ?? 0);

/** Percent of a core that each server takes. */
async function measure() {
  const [before, began] = [used(pids), performance.now()];
  await wait(SECONDS * 1000);
  return (used(pids) - before) / (performance.now() - began) / 10_000 / pids.length;
}

let isWriting = false;
let written = 0;
async function write() {
  for (let next = performance.now(); isWriting; next += 20) {
    written += 1;
    await fetch(`${world.member(1)}v3/kv/put`, { method: 'POST', body: JSON.stringify({ key: btoa(`k${written % 100}`), value: 'eA==' }) });
    await wait(next - performance.now());
  }
}

/** Listens as a page does, until it is told to end. @param {AbortSignal} signal */
async function listen(signal) {
  await Promise.all([1, 2, 3].map(async (number) => {
    const { body } = await fetch(`${world.member(number)}page/status`, { signal });
    body?.pipeTo(new WritableStream()).catch(() => {}); // it ends by its signal
  }));
}

await wait(5000);
for (const kind of ['idle', 'written to']) {
  isWriting = kind !== 'idle';
  const writing = write();
  /** @type {number[]} */
  const costs = [];
  for (const pages of [0, PAGES]) {
    const ended = new AbortController();
    await Promise.all(Array.from({ length: pages }, () => listen(ended.signal)));
    await wait(1000);
    written = 0;
    costs.push(await measure());
    console.log(`${kind}, ${pages} pages: ${costs.at(-1)?.toFixed(2)} % of a core for each server, ${(written / SECONDS).toFixed(0)} writes a second`);
    ended.abort();
  }
  const [without = 0, all = 0] = costs;
  console.log(`${kind}: ${((all - without) / PAGES).toFixed(3)} % of a core for each page`);
  isWriting = false;
  await writing;
}
await world.end();
