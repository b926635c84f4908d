// Everything that one session sees: its connections, its data and its views. None of it is reused by
// the next session, so no view has to clear itself.

import { Changes } from './changes.js';
import { Cluster } from './cluster.js';
import { Dev } from './dev.js';
import { el, fill } from './dom.js';
import { Gateway } from './gateway.js';
import { Glance } from './glance.js';
import { Keys } from './keys.js';
import { Store } from './store.js';

/** @typedef {import('./session.js').Session} Session */

export class Workspace {
  /**
   * @param {Session} session
   * @param {{home: string, isDev: boolean, known: Iterable<string>}} servers `known` has the members'
   *   URLs from the previous session, in case `home` is down
   * @param {{onChange: () => void, onRejected: () => void, onQuery: (query: string) => void}} listeners
   *   not called after the session's end
   */
  constructor(session, { home, isDev, known }, { onChange, onRejected, onQuery }) {
    const { signal } = session;
    this.session = session;
    this.cluster = new Cluster(session, home, !isDev);
    for (const base of known) this.cluster.add(base);
    this.gateway = new Gateway(this.cluster, () => signal.aborted || onRejected());
    const store = new Store(this.gateway);
    this.glance = new Glance(this.cluster, isDev ? new Dev(this.cluster) : null);
    this.keys = new Keys(store, () => this.gateway.serving?.line?.can_write ?? false, onQuery);
    this.changes = new Changes(store);
    /** Warns above the keys and changes that they are not current. */
    this.warning = el('p', { class: 'warning', role: 'status', hidden: true });

    this.cluster.addEventListener('change', onChange, { signal });
    // A hidden page keeps no stream open, because browsers allow six connections per server in all tabs.
    const onVisibility = () => {
      if (document.hidden) this.cluster.stop();
      else this.cluster.restart();
      this.changes.update();
    };
    document.addEventListener('visibilitychange', onVisibility, { signal });
    onVisibility();
  }

  update() {
    const { gateway } = this;
    this.glance.update();
    this.keys.update(gateway.serving?.line?.store.revision ?? 0, gateway.isWorking);
    this.changes.update();
    this.warn();
  }

  warn() {
    const { gateway, cluster, warning } = this;
    warning.hidden = gateway.isWorking || (cluster.isConnecting && !gateway.serving?.isUp);
    if (warning.hidden) return;
    const problem = gateway.serving?.isUp ? `${gateway.serving.line?.name} has no contact with a leader` : 'The server is not responding';
    const other = gateway.working().find(({ listed }) => listed.urls?.[0]?.startsWith('http'))?.listed;
    const link = other && !cluster.isTunneled
      ? el('a', { href: new URL(`/${location.hash}`, other.urls?.[0]).href }, `Continue on ${other.name}`)
      : el('a', { href: '#/' }, 'Check the cluster');
    const old = warning.lastElementChild;
    fill(warning, `${problem}, so this view may be outdated. `, old?.isEqualNode(link) ? old : link);
  }
}
