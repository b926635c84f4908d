// The trace viewer.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { pathToFileURL } from 'node:url';
import { texts } from './page.js';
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
