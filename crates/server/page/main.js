// The page as a whole: the current session, and the view that the address names.

import { dress, el, fill } from './dom.js';
import { loginForm } from './login.js';
import { Runbook } from './runbook.js';
import { Session } from './session.js';
import { Workspace } from './workspace.js';

/** Whether `kontiki dev` has served this page, and not a member. */
const isDev = document.querySelector('meta[name="served-by"]')?.getAttribute('content') === 'dev';
const home = new URL('.', location.href.split('#')[0]).href;

const VIEWS = { '': 'Cluster', keys: 'Keys', changes: 'Changes', runbook: 'Runbook' };
const LOGIN_REQUIRED = 'This cluster requires authentication.';

/** @param {string} id */
const place = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
const main = place('main');
const connection = place('connection');
const links = new Map(Object.entries(VIEWS).map(([path, name]) => [path, el('a', { href: `#/${path}` }, name)]));
fill(place('views'), ...links.values());
const logOut = el('button', { type: 'button', class: 'quiet', onclick: () => begin(new Session(), LOGIN_REQUIRED) }, 'Log out');

/** The runbook is public, so it outlives the sessions. */
const runbook = new Runbook(home);
/** The login form, while it replaces the views. @type {HTMLElement | null} */
let login = null;
let isPlanned = false;
let workspace = open(new Session(), []);

/** @param {Session} session @param {Iterable<string>} known */
function open(session, known) {
  return new Workspace(session, { home, isDev, known }, { onChange: plan, onRejected: requireLogin, onQuery: setQuery });
}

/**
 * Ends the current session, and discards all its data and streams. Every change of user goes through here.
 * @param {Session} session the next one
 * @param {string} [loginReason] shows the login form, with this text
 */
function begin(session, loginReason) {
  const previous = workspace;
  previous.session.end();
  if (previous.session.user) setQuery('');
  workspace = open(session, previous.cluster.sources.keys());
  login = loginReason ? loginForm(workspace.gateway, loginReason, begin) : null;
  show();
  update();
}

function requireLogin() {
  if (!login) begin(new Session(), workspace.session.user ? 'Your session has ended. Log in again.' : LOGIN_REQUIRED);
}

function address() {
  const [route = '', ...query] = location.hash.replace(/^#\/?/, '').split('?');
  return { route, query: query.join('?') };
}

/**
 * Rewrites the current entry of the browser's history. Its query may name keys, so the entry records
 * its owner, which outlasts a reload, and the address has the query only while the owner is logged in.
 * @param {string} owner
 * @param {string} query
 */
function record(owner, query) {
  const shown = owner === workspace.session.user ? query : '';
  history.replaceState({ owner, query }, '', `#/${address().route}${shown && `?${shown}`}`);
}

/** @param {string} query */
function setQuery(query) {
  if (query !== address().query) record(workspace.session.user, query);
}

/** Gives the current entry to the current user, without the query of any other user. */
function claimEntry() {
  const { user } = workspace.session;
  const { owner = '', query = address().query } = history.state ?? {};
  record(user || owner, user && owner && user !== owner ? '' : query);
}

/** Shows the view that the address names. */
function show() {
  claimEntry();
  const { route, query } = address();
  const [first = '', ...rest] = route.split('/');
  const path = links.has(first) ? first : '';
  for (const [target, link] of links) dress(link, { 'aria-current': target === path ? 'page' : null });
  document.title = path ? `${links.get(path)?.textContent} · Kontiki` : 'Kontiki';
  const { warning, keys, changes, glance } = workspace;
  if (path === 'runbook') {
    fill(main, runbook.element);
    runbook.enter(rest.join('/'));
  } else if (login) {
    fill(main, login);
  } else if (path === 'keys') {
    fill(main, warning, keys.element);
    keys.enter(new URLSearchParams(query));
  } else if (path === 'changes') {
    fill(main, warning, changes.element);
  } else {
    fill(main, glance.element);
  }
}

/** Ends the session at once if it was rejected. Other changes come in bursts, and share one frame. */
function plan() {
  const { cluster, gateway } = workspace;
  if (cluster.needsLogin) requireLogin();
  else if (login && gateway.serving?.isUp) begin(new Session()); // authentication was disabled
  if (isPlanned) return;
  isPlanned = true;
  requestAnimationFrame(() => {
    isPlanned = false;
    update();
  });
}

function update() {
  workspace.update();
  const { session: { user }, gateway: { serving }, cluster } = workspace;
  const name = serving?.isUp ? serving.line?.name : undefined;
  const isLost = !login && name === undefined && !cluster.isConnecting;
  const state = login ? 'Not logged in' : isLost ? 'Disconnected' : 'Connecting';
  fill(connection, name === undefined ? state : `${name}${user ? ` as ${user}` : ''}`, user !== '' && logOut);
  connection.dataset.lost = String(isLost);
}

// The fragment of the address selects the view, so this link must not change it.
document.querySelector('.skip')?.addEventListener('click', (event) => {
  event.preventDefault();
  main.focus();
});
// Unlike `hashchange`, this also fires between entries with the same address.
window.addEventListener('popstate', show);
// Back would otherwise revive this session from the browser's cache, even after a logout on a later page.
window.addEventListener('pagehide', ({ persisted }) => {
  if (persisted && workspace.session.user) begin(new Session(), LOGIN_REQUIRED);
});
setInterval(plan, 1000);
show();
