// A cluster of `kontiki dev` and a browser.
//
// Environment: KONTIKI and CHROMIUM are programs, PORT the first of 40 free ports, WORK a directory.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { resolve } from 'node:path';
import puppeteer from 'puppeteer-core';

const { KONTIKI = 'kontiki', CHROMIUM = 'chromium', PORT = '2379', WORK = '.' } = process.env;

const TIMEOUT = 20_000;

const BROWSER_FLAGS = [
  '--disable-background-networking', '--disable-component-update', '--disable-sync', '--disable-quic',
  ...(process.getuid?.() === 0 ? ['--no-sandbox'] : []),
];

/** @param {string} text */
const toBase64 = (text) => Buffer.from(text).toString('base64');

export const launch = () => puppeteer.launch({ executablePath: CHROMIUM, args: BROWSER_FLAGS });

/** Runs `kontiki` to its end. @param {string[]} args */
export async function kontiki(...args) {
  const [code] = await once(spawn(KONTIKI, args, { stdio: ['ignore', 'ignore', 'inherit'] }), 'exit');
  assert.equal(code, 0, `kontiki ${args.join(' ')}`);
}

/** The path of a temporary file. @param {string} name */
export const scratch = (name) => resolve(WORK, name);

export class World {
  /**
   * @param {import('node:child_process').ChildProcess} dev
   * @param {string} address of the page of `dev`
   * @param {import('puppeteer-core').Browser} browser
   * @param {string} dataDir
   */
  constructor(dev, address, browser, dataDir) {
    this.dataDir = dataDir;
    this.dev = dev;
    this.address = address;
    this.browser = browser;
    /** What pages have complained of. @type {string[]} */
    this.complaints = [];
  }

  /** @param {string[]} options of `kontiki dev` */
  static async start(...options) {
    const dataDir = mkdtempSync(`${WORK}/data-`);
    const flags = ['dev', '--base-port', PORT, '--data-dir', dataDir, ...options];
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
    return new World(dev, address, await launch(), dataDir);
  }

  /** As a person at a second terminal. @param {string[]} order */
  order(...order) {
    return kontiki('dev', ...order, '--data-dir', this.dataDir);
  }

  async end() {
    await this.browser.close();
    this.dev.kill('SIGTERM');
    if (this.dev.exitCode === null) await once(this.dev, 'exit');
    rmSync(this.dataDir, { recursive: true });
  }

  /**
   * Runs a separate cluster of one member, until the result is disposed of.
   * @param {string} name
   */
  async serve(name) {
    const url = this.member(4);
    const peer = `http://127.0.0.1:${Number(new URL(url).port) + 1}`;
    const server = spawn(KONTIKI, ['serve', '--name', name, '--data-dir', `${this.dataDir}/${name}`,
      '--listen-client-urls', url.slice(0, -1), '--listen-peer-urls', peer], { stdio: 'ignore' });
    const exit = once(server, 'exit');
    while (!await fetch(`${url}readyz`).then(({ ok }) => ok, () => false)) assert.equal(server.exitCode, null);
    return {
      url,
      async [Symbol.asyncDispose]() {
        server.kill('SIGKILL');
        await exit;
      },
    };
  }

  /** Closes the pages that a test has left open. */
  async closePages() {
    for (const context of this.browser.browserContexts()) {
      if (context !== this.browser.defaultBrowserContext()) await context.close();
    }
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
   * @param {{width: number, height: number}} [size]
   */
  async open(url, size = { width: 1440, height: 900 }, isDark = false) {
    const page = await this.newPage(await this.browser.createBrowserContext());
    await page.setViewport(size);
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: isDark ? 'dark' : 'light' }]);
    await page.goto(url);
    return page;
  }

  /**
   * Opens a tab in front of `other`. The two share the browser's connections.
   * @param {import('puppeteer-core').Page} other
   * @param {string} url
   */
  async openTab(other, url) {
    const page = await this.newPage(other.browserContext());
    await page.goto(url);
    return page;
  }

  /** @param {import('puppeteer-core').BrowserContext} context */
  async newPage(context) {
    const page = await context.newPage();
    page.setDefaultTimeout(TIMEOUT);
    page.on('pageerror', (error) => this.complaints.push(String(error)));
    page.on('console', (message) => {
      if (/Content Security Policy|Trusted/.test(message.text())) this.complaints.push(message.text());
    });
    return page;
  }

  /**
   * Forwards a local port to a member, as an SSH tunnel does.
   * @param {number} number
   */
  async tunnel(number) {
    const server = createServer((near) => {
      const far = connect(Number(new URL(this.member(number)).port), '127.0.0.1');
      near.pipe(far).pipe(near);
      near.on('error', () => far.destroy());
      far.on('error', () => near.destroy());
    }).listen(0, '127.0.0.1').unref();
    await once(server, 'listening');
    return `http://localhost:${/** @type {import('node:net').AddressInfo} */ (server.address()).port}/`;
  }

  /**
   * Sends a request to the JSON gateway, and retries it during elections.
   * @param {string} path
   * @param {unknown} body
   * @returns {Promise<any>}
   */
  async call(path, body, token = '', number = 1) {
    const request = { method: 'POST', body: JSON.stringify(body), headers: token ? { authorization: token } : {} };
    for (const end = Date.now() + 20_000; ;) {
      const response = await fetch(`${this.member(number)}v3/${path}`, request);
      const text = await response.text();
      if (response.status === 503 && Date.now() < end) continue;
      assert.equal(response.status, 200, text);
      return JSON.parse(text);
    }
  }

  /** @param {string} key @param {string} value */
  put(key, value) {
    return this.call('kv/put', { key: toBase64(key), value: toBase64(value) });
  }

  /** @param {string} key */
  async get(key) {
    const { kvs } = await this.call('kv/range', { key: toBase64(key) });
    return Buffer.from(kvs[0].value ?? '', 'base64').toString();
  }

  /** @param {string} key */
  delete(key) {
    return this.call('kv/deleterange', { key: toBase64(key) });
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
      await this.call('kv/txn', { success });
    }
  }
}
