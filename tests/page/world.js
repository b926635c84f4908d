// A cluster of `kontiki dev` and a browser.
//
// Environment: KONTIKI and CHROMIUM are programs, PORT the first of 40 free ports, WORK a directory.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import puppeteer from 'puppeteer-core';

const { KONTIKI = 'kontiki', CHROMIUM = 'chromium', PORT = '2379', WORK = '.' } = process.env;

export class World {
  /**
   * @param {import('node:child_process').ChildProcess} dev
   * @param {string} address of the page of `dev`
   * @param {import('puppeteer-core').Browser} browser
   */
  constructor(dev, address, browser) {
    this.dev = dev;
    this.address = address;
    this.browser = browser;
    /** What pages have complained of. @type {string[]} */
    this.complaints = [];
  }

  static async start() {
    const flags = ['dev', '--base-port', PORT, '--data-dir', `${WORK}/data`];
    const dev = spawn(KONTIKI, flags, { stdio: ['ignore', 'pipe', 'inherit'] });
    let said = '';
    let address = '';
    await new Promise((/** @type {(value?: unknown) => void} */ done) => {
      dev.on('exit', done);
      dev.stdout.on('data', (piece) => {
        said += piece;
        address = /http:\/\/127\.0\.0\.1:\d+\/[0-9a-f]{32}\//.exec(said)?.[0] ?? '';
        if (address) done();
      });
    });
    assert.ok(address, said);
    const browser = await puppeteer.launch({ executablePath: CHROMIUM, args: ['--no-sandbox'] });
    return new World(dev, address, browser);
  }

  /** As a person at a second terminal. @param {string[]} order */
  async order(...order) {
    const child = spawn(KONTIKI, ['dev', ...order, '--data-dir', `${WORK}/data`], { stdio: 'inherit' });
    const [code] = await once(child, 'exit');
    assert.equal(code, 0, `kontiki dev ${order.join(' ')}`);
  }

  async end() {
    await this.browser.close();
    this.dev.kill('SIGTERM');
    if (this.dev.exitCode === null) await once(this.dev, 'exit');
  }

  /** Brings back every server that is in trouble. */
  async heal() {
    for (const name of ['n1', 'n2', 'n3']) {
      const headers = { origin: new URL(this.address).origin };
      await fetch(`${this.address}orders/start/${name}`, { method: 'POST', headers }); // refused if it is well
    }
  }

  /** The page of a member. @param {number} number */
  member(number) {
    return `http://127.0.0.1:${Number(PORT) + 10 * (number - 1)}/`;
  }

  /**
   * Opens a page in a window of its own: one that is hidden listens to nobody.
   * @param {string} url
   * @param {{width: number, height: number}} size
   */
  async open(url, size, isDark = false) {
    const page = await (await this.browser.createBrowserContext()).newPage();
    page.on('pageerror', (error) => this.complaints.push(String(error)));
    page.on('console', (message) => {
      if (/Content Security Policy|Trusted/.test(message.text())) this.complaints.push(message.text());
    });
    await page.setViewport(size);
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: isDark ? 'dark' : 'light' }]);
    await page.goto(url);
    return page;
  }

  /**
   * Writes `count` keys that begin with `prefix`.
   * @param {string} prefix
   * @param {number} count
   */
  async fill(prefix, count) {
    for (let at = 0; at < count; at += 100) {
      const success = Array.from({ length: 100 }, (_, more) => ({
        request_put: { key: btoa(prefix + String(at + more).padStart(6, '0')), value: 'eA==' },
      }));
      const request = { method: 'POST', body: JSON.stringify({ success }) };
      let answer = await fetch(`${this.member(1)}v3/kv/txn`, request);
      // Nothing is taken while a leader is elected, and on a busy machine that may be at any time.
      for (const end = Date.now() + 20_000; answer.status === 503 && Date.now() < end;) {
        answer = await fetch(`${this.member(1)}v3/kv/txn`, request);
      }
      assert.equal(answer.status, 200, await answer.text());
    }
  }
}
