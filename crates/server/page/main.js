// The page as a whole: its views, and the server that it talks to.

import { session } from './api.js';
import { Changes } from './changes.js';
import { Cluster } from './cluster.js';
import { Dev } from './dev.js';
import { dress, el, fill } from './dom.js';
import { Glance } from './glance.js';
import { Keys } from './keys.js';
import { logOut, loginForm } from './login.js';
import { Runbook } from './runbook.js';
import { Store } from './store.js';

/** Whether `kontiki dev` has served this page, and not a member. */
const isDev = document.querySelector('meta[name="served-by"]')?.getAttribute('content') === 'dev';
const home = new URL('.', location.href.split('#')[0]).href;
const cluster = new Cluster(home, !isDev);
/** The server that is asked for keys: the own one, or on the page of `dev` one that answers. */
let asked = home;
function base() {
  if (isDev && !cluster.sources.get(asked)?.isUp) {
    asked = [...cluster.sources.values()].find((source) => source.isUp)?.base ?? asked;
  }
  return asked;
}
const own = () => cluster.sources.get(base()) ?? null;
const store = new Store(base);
const canWrite = () => own()?.line?.can_write ?? false;

/** @type {Dev | null} */
let dev = null;
const glance = new Glance(cluster, () => dev);
const keys = new Keys(store, canWrite);
const changes = new Changes(store);
const runbook = new Runbook(home);

/** @type {{path: string, name: string, element: HTMLElement, enter?: (rest: string, asked: URLSearchParams) => void}[]} */
const views = [
  { path: '', name: 'Cluster', element: glance.element },
  { path: 'keys', name: 'Keys', element: keys.element, enter: (_, asked) => keys.enter(asked) },
  { path: 'changes', name: 'Changes', element: changes.element },
  { path: 'runbook', name: 'Runbook', element: runbook.element, enter: (rest) => runbook.enter(rest) },
];

/** @param {string} id */
const place = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
const [main, nav, connection] = [place('main'), place('views'), place('connection')];
const links = views.map(({ path, name }) => el('a', { href: `#/${path}` }, name));
fill(nav, ...links);

const login = loginForm(base, () => {
  cluster.restart();
  show();
});
const leave = el('button', { type: 'button', class: 'quiet', onclick: () => {
  logOut();
  changes.stop();
  location.reload(); // what this user has seen goes with him
} }, 'Log out');

/** Whether somebody has to log in before there is anything to see. */
const isLocked = () => [...cluster.sources.values()].some((source) => source.needsLogin)
  && ![...cluster.sources.values()].some((source) => source.isUp);

/** Shows the view that the address names. */
function show() {
  const [path = '', query = ''] = location.hash.replace(/^#\/?/, '').split('?');
  const [name = '', ...rest] = path.split('/');
  const view = views.find((it) => it.path === name) ?? views[0];
  if (!view) return;
  views.forEach((it, at) => dress(links[at] ?? nav, { 'aria-current': it === view ? 'page' : null }));
  document.title = view.path ? `${view.name} · Kontiki` : 'Kontiki';
  if (isLocked() && view.path !== 'runbook') {
    fill(main, login);
    return;
  }
  fill(main, view.element);
  view.enter?.(rest.join('/'), new URLSearchParams(query));
}

/** Many changes come at once, and one picture shows them all. */
let isPlanned = false;
let wasLocked = false;
function plan() {
  if (isPlanned) return;
  isPlanned = true;
  requestAnimationFrame(() => {
    isPlanned = false;
    glance.update();
    const source = own();
    keys.update(source?.line?.store.revision ?? 0);
    const isUp = source?.isUp && source.line;
    fill(connection, ...(isUp ? [`${source.line?.name}${session.user ? ` as ${session.user}` : ''}`]
      : [isLocked() ? 'Not logged in' : source?.error ? 'Disconnected' : 'Connecting']),
    session.token && leave);
    connection.dataset.lost = String(!isUp && !isLocked() && Boolean(source?.error));
    if (isLocked() !== wasLocked) {
      wasLocked = isLocked();
      if (wasLocked) logOut();
      show();
    }
  });
}

cluster.addEventListener('change', plan);
setInterval(plan, 1000);
window.addEventListener('hashchange', show);

// A page that nobody sees costs no server anything.
document.addEventListener('visibilitychange', () => {
  if (document.hidden) cluster.stop();
  else cluster.restart();
});
if (isDev) dev = new Dev(cluster, plan);
if (!document.hidden) cluster.start();
show();
