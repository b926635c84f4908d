// The trace viewer.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { after, before, test } from 'node:test';
import { pathToFileURL } from 'node:url';
import { sees, texts } from './page.js';
import { kontiki, launch, scratch } from './world.js';

const LAB = ['labs', 'reelection_2a', '--seed', '7'];

/** @type {import('puppeteer-core').Browser} */
let browser;
before(async () => {
  browser = await launch();
});
after(() => browser?.close());

/** Opens the viewer of a command's run. @param {string[]} command */
async function view(command, fragment = '') {
  await kontiki(...command, '--picture', scratch('trace.html'));
  const page = await browser.newPage();
  await page.setViewport({ width: 1180, height: 700 });
  await page.goto(pathToFileURL(scratch('trace.html')).href + fragment);
  await page.waitForSelector('#moment .status');
  return page;
}

test('the index ruler of the trace viewer belongs to the logs, not to the status table', async () => {
  const page = await view(LAB, '#theme=light&event=118');
  await page.waitForSelector('#moment .logs');
  assert.deepEqual(await texts(page, '#moment .status th'), ['node', 'role', 'term', 'vote', 'commit', 'applied']);
  assert.deepEqual(await texts(page, '#moment .ruler .label'), ['index']);
  const { gap, offsets } = await page.$eval('#moment', (panel) => {
    /** @param {Element} parent @param {string} selector */
    const boxes = (parent, selector) => [...parent.querySelectorAll(selector)].map((it) => it.getBoundingClientRect());
    const marks = boxes(panel, '.scale span');
    return {
      gap: boxes(panel, '.ruler')[0].top - boxes(panel, '.status')[0].bottom,
      offsets: [...panel.querySelectorAll('.log-row:not(.ruler)')].flatMap((row) => boxes(row, '.cell')
        .map((cell, index) => Math.abs(cell.left + cell.right - marks[index].left - marks[index].right) / 2)),
    };
  });
  assert.ok(0 <= gap, 'the ruler is below the status table');
  assert.ok(offsets.length && offsets.every((offset) => offset <= 1), `entries are offset from the ruler by ${offsets}`);
});

test('a term never has two leaders', async () => {
  const page = await view(['sim', '--replay', scratch('deposed.scn'), '--trace', scratch('deposed.jsonl')]);
  const { Run } = await import('./drawn/model.js');
  const run = new Run(readFileSync(scratch('deposed.jsonl'), 'utf8'));
  const leaders = new Map();
  /** The events at which a leader learns of a new term. */
  const depositions = [];
  for (const [index, event] of run.events.entries()) {
    const node = index && run.at(index - 1).get(event.node);
    if (event.event === 'write' && node?.role === 'leader' && node.term < event.term) depositions.push(index);
    if (event.event === 'role' && event.role === 'leader') leaders.set(event.term, `n${event.node}`);
    if (event.event === 'role' && event.role === 'candidate') assert.ok(!run.isRoutine[index], `event ${index} is hidden`);
  }
  assert.ok(depositions.length);
  for (const index of depositions) {
    await page.goto(`${page.url().split('#')[0]}#event=${index}`);
    await page.reload();
    await sees(page, '#place', new RegExp(`^event ${index + 1} of`));
    const rows = await page.$$eval('.status tbody tr', (all) => all.map(({ cells }) => [...cells].map((cell) => cell.textContent)));
    for (const [name, role, term] of rows) {
      if (role.includes('leader')) assert.equal(name, leaders.get(Number(term)), `event ${index + 1}, term ${term}`);
    }
  }
});

test('a passing seed can be viewed', async () => {
  const page = await view(['sim', '--seed', '3']);
  assert.deepEqual(await texts(page, '#verdict, #replay'), ['✓ passed', 'kontiki sim --seed 3 --seeds 1']);
});

test('the heading counts every node of the timeline', async () => {
  const page = await view(LAB);
  const input = await page.$('input[type="file"]');
  const head = { version: 1, seed: 7, nodes: 1, replay: '' };
  for (const [node, facts] of [[2, '2 nodes, seed 7, 1 event'], [1, '1 node, seed 7, 1 event']]) {
    const lines = [{ ...head, run: `run ${node}` }, { at: 0, event: 'role', node, role: 'follower', term: 1 }];
    writeFileSync(scratch(`nodes-${node}.jsonl`), lines.map((line) => `${JSON.stringify(line)}\n`).join(''));
    await input.uploadFile(scratch(`nodes-${node}.jsonl`));
    await sees(page, '#name', new RegExp(`^run ${node}$`));
    assert.deepEqual(await texts(page, '#facts'), [facts]);
  }
});

test('a trace file can be opened, and another file is rejected', async () => {
  const page = await view(LAB);
  /** @param {string} path */
  const choose = async (path) => {
    const [chooser] = await Promise.all([page.waitForFileChooser(), page.click('#open')]);
    await chooser.accept([path]);
  };
  for (const text of ['', 'text', '{"a":1}', '{"run":"x","version":2}', '{"run":"x","version":1}\n{"event":"open","node":1}']) {
    await page.$eval('#problem', (problem) => problem.replaceChildren());
    writeFileSync(scratch('other.txt'), text);
    await choose(scratch('other.txt'));
    await sees(page, '#problem', /^Cannot open other.txt: /);
    assert.deepEqual(await texts(page, '#name'), ['reelection_2a']);
  }
  await kontiki('labs', 'initial_election_2a', '--seed', '1', '--runs', '2', '--trace', scratch('runs.jsonl'));
  await choose(scratch('runs.jsonl'));
  await sees(page, '#name', /^initial_election_2a$/);
  assert.equal((await texts(page, '#runs option')).length, 2);
  assert.deepEqual(await texts(page, '#verdict, #problem:not([hidden])'), ['✓ passed']);
});

test('the search finds every label of the timeline, and the contents of entries', async () => {
  const page = await view(LAB);
  const missing = await page.evaluate(async () => {
    const labels = new Set();
    const { fillText } = CanvasRenderingContext2D.prototype;
    CanvasRenderingContext2D.prototype.fillText = function (text, ...rest) {
      labels.add(text);
      fillText.call(this, text, ...rest);
    };
    const scroller = document.getElementById('scroller');
    for (let top = 1; top < scroller.scrollHeight; top += scroller.clientHeight / 2) {
      scroller.scrollTop = top;
      for (let frame = 0; frame < 2; frame += 1) await new Promise(requestAnimationFrame);
    }
    if (labels.size < 30) return ['too few labels'];
    for (const cell of document.querySelectorAll('.contents .entry, .contents .holds')) labels.add(cell.textContent);
    labels.delete('seconds'); // the heading of the time axis
    const search = document.getElementById('search');
    return [...labels].filter((label) => {
      search.value = label;
      search.dispatchEvent(new Event('input'));
      return document.getElementById('matches').textContent === 'no matches';
    });
  });
  assert.deepEqual(missing, []);
});
