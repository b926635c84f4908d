// The cluster at a glance: who leads, what is wrong, and each member.

import { Alerts } from './alerts.js';
import { dress, el, fill } from './dom.js';
import { bytes, count, duration, list, things, time } from './figures.js';
import { isAway, judge } from './judge.js';
import { Plot } from './plot.js';
import { shape } from './shapes.js';
import { Story } from './story.js';
import { PLACES, Scale, Strip } from './strip.js';

/** @typedef {import('./cluster.js').Cluster} Cluster */
/** @typedef {import('./judge.js').Member} Member */
/** @typedef {import('./judge.js').Verdict} Verdict */

export class Glance {
  /**
   * @param {Cluster} cluster
   * @param {import('./dev.js').Dev | null} dev
   */
  constructor(cluster, dev) {
    this.dev = dev;
    this.cluster = cluster;
    this.scale = new Scale();
    this.story = new Story();
    /** @type {Map<number, Row>} */
    this.rows = new Map();
    this.headline = el('h1');
    this.summary = el('p', { class: 'summary' });
    this.alerts = new Alerts(cluster.session.user);
    this.badge = el('button', { type: 'button', class: 'badge', hidden: true, onclick: () => this.alerts.element.scrollIntoView() });
    this.notice = el('p', { class: 'notice', role: 'status', hidden: true });
    this.range = el('span', { class: 'range' });
    this.members = el('ul', { class: 'members' });
    const legend = PLACES.map(([place, name]) =>
      el('span', { class: 'key' }, el('i', { class: `bar-${place}` }), name));
    this.element = el('div', { class: 'glance' },
      el('section', { class: 'headline', 'aria-live': 'polite' }, this.headline, this.badge, this.summary),
      el('section', { 'aria-labelledby': 'members' },
        el('div', { class: 'heading' }, el('h2', { id: 'members' }, 'Members'),
          el('p', { class: 'legend' }, this.range, ...legend)),
        this.members),
      // Content of varying height comes last, so that it never moves the members' buttons.
      this.notice, el('div', { class: 'activity' }, this.alerts.element, this.story.element));
    cluster.addEventListener('line', (event) => {
      const { before, line } = /** @type {CustomEvent} */ (event).detail;
      this.story.hear(before, line);
    });
    this.update = () => this.show(judge(cluster));
    this.update();
  }

  /** @param {Verdict} verdict */
  show(verdict) {
    const { members } = verdict;
    this.story.look(verdict);
    fill(this.headline, headline(verdict, this.cluster));
    fill(this.summary, summary(verdict));
    this.alerts.show(verdict);
    fill(this.badge, things(this.alerts.shown.size, 'alert'));
    this.badge.hidden = !this.alerts.shown.size;
    this.tellBlind(members);

    const logs = members.flatMap(({ line, source, peer }) => {
      const log = (line ?? source?.line)?.log;
      if (log) return [log];
      return peer?.match ? [{ start: 0, applied: peer.match, durable: peer.match, end: peer.match }] : [];
    });
    this.scale.follow(logs);
    this.range.textContent = `entries ${count(this.scale.low + 1)} to ${count(this.scale.high)}`;

    for (const member of members) {
      const { node } = member.listed;
      const row = this.rows.get(node) ?? new Row();
      this.rows.set(node, row);
      row.show(member, this.scale);
      this.dev?.show(member, row.orders);
      dress(this.element, { 'data-dev': this.dev !== null });
    }
    for (const node of this.rows.keys()) {
      if (!members.some((member) => member.listed.node === node)) this.rows.delete(node);
    }
    fill(this.members, ...members.map((member) => this.rows.get(member.listed.node)?.element));
  }

  /** Says why less is seen than could be, and what helps. @param {Member[]} members */
  tellBlind(members) {
    const { cluster, dev } = this;
    const missing = members.filter(({ line, source }) => !line && source?.obstacle);
    const strange = [...cluster.sources.values()].find((it) => !it.line && !it.absence && it.base.startsWith('https:') && it.error);
    /** @param {string} url */
    const link = (url) => el('a', { href: url }, url);
    /** @type {import('./dom.js').Child[]} */
    let said = [];
    if (dev?.error) {
      said = [dev.error];
    } else if (missing.length) {
      said = missing.map(({ listed, source }) => `Cannot get the status of ${listed.name}: ${source?.obstacle}. `);
      said.push(el('a', { href: '#/runbook/operations/web-ui/tunnels-and-port-forwarding' }, 'Open the runbook'));
    } else if (dev && strange && !members.length) {
      said = ["If this browser does not trust the cluster's certificate, open ", link(strange.base), ' and accept it.'];
    }
    const key = said.map((it) => (it instanceof Node ? it.textContent : it)).join('');
    if (this.notice.textContent !== key) fill(this.notice, ...said);
    this.notice.hidden = !said.length;
  }
}

/**
 * @param {Verdict} verdict
 * @param {Cluster} cluster
 */
function headline({ members, leader, term, unknown, isQuorumLost, isBlind }, cluster) {
  if (isBlind) return cluster.isConnecting ? 'Connecting' : 'Cluster unreachable';
  if (isQuorumLost) return 'No quorum';
  if (leader) return `Leader: ${leader.listed.name}`;
  if (!unknown.length && members.some((member) => member.state === 'candidate')) return `Election in term ${count(term)}`;
  return 'No leader';
}

/** @param {Verdict} verdict */
function summary({ members, leader, term, voters, up, isQuorumLost, unknown, tolerated, limit, isBlind }) {
  if (isBlind) return members.length ? 'Showing the last known state while reconnecting.' : 'Waiting for a member to respond.';
  const since = leader?.line?.leader_for_ms ?? null;
  const lead = leader ? `Term ${count(term)}${since === null ? '' : `, elected ${duration(since)} ago`}. ` : '';
  const away = members.filter(({ state }) => isAway(state)).map(({ listed }) => listed.name);
  if (isQuorumLost && away.length) return `${list(away)} ${away.length === 1 ? 'is' : 'are'} down or unreachable. Writes are unavailable.`;
  if (unknown.length) return `${lead}The status of ${list(unknown)} is unknown.`;
  // The page may notice a failed member before the leader does.
  const spare = Math.min(up - Math.floor(voters / 2) - 1, tolerated ?? Infinity);
  const cause = limit ? `: ${limit.member.listed.name} ${limit.description}` : '';
  const all = voters === 1 ? 'The only voter is up' : voters === 2 ? 'Both voters are up' : `All ${things(voters, 'voter')} are up`;
  const tolerance = spare < 0 || !leader ? 'Writes are unavailable' : `The cluster ${spare ? `can tolerate ${things(spare, 'failure')}` : 'cannot tolerate a failure'}`;
  return `${lead}${up === voters ? all : `${up} of ${voters} voters ${up === 1 ? 'is' : 'are'} up`}. ${tolerance}${cause}.`;
}

/** One member. */
class Row {
  constructor() {
    this.state = '';
    this.mark = el('span', { class: 'mark' });
    this.name = el('h3');
    this.word = el('span', { class: 'word' });
    this.address = el('span', { class: 'address' });
    this.strip = new Strip();
    this.lag = figure('Entry lag');
    this.trip = figure('Round trip');
    this.disk = figure('Store size');
    this.free = figure('Disk free');
    this.memory = figure('Memory');
    this.revision = figure('Revision');
    this.requests = new Plot('Requests/s', (value) => count(Math.round(value)));
    this.latency = new Plot('Latency', time);
    this.orders = el('div', { class: 'orders' });
    this.element = el('li', { class: 'member' },
      el('div', { class: 'who' }, this.mark, el('div', {}, el('div', { class: 'title' }, this.name, this.word), this.address, this.orders)),
      this.strip.element,
      el('dl', { class: 'figures' }, ...[this.lag, this.trip, this.revision, this.disk, this.free, this.memory].map((it) => it.element),
        this.requests.element, this.latency.element));
  }

  /**
   * @param {Member} member
   * @param {Scale} scale
   */
  show({ listed, state, word, isWell, line, peer, source, lag, roundTrip }, scale) {
    if (this.state !== state) {
      this.state = state;
      this.mark.replaceChildren(shape(state));
      this.element.dataset.state = state;
      this.element.dataset.well = String(isWell);
    }
    this.name.textContent = listed.name;
    this.word.textContent = word;
    this.address.textContent = listed.urls?.[0]?.replace(/^https?:\/\//, '') ?? (listed.is_witness ? 'stores no data' : '');
    this.strip.show(line?.log ?? source?.line?.log ?? null, scale,
      { name: listed.name, match: peer?.match ?? null, isNow: line !== null, lag });
    this.lag.value(lag === null ? null : count(lag));
    this.trip.value(roundTrip === null ? null : time(roundTrip));
    this.revision.value(line && count(line.store.revision));
    this.disk.value(line && bytes(line.store.bytes));
    this.free.value(line?.store.free_bytes == null ? null : bytes(line.store.free_bytes));
    this.memory.value(line?.memory_bytes == null ? null : bytes(line.memory_bytes));
    const points = line ? source?.points ?? [] : [];
    this.requests.show(points.map(({ at, requests }) => ({ at, value: requests })));
    this.latency.show(points.map(({ at, latency }) => ({ at, value: latency })));
  }
}

/** @param {string} name */
function figure(name) {
  const value = el('dd');
  return {
    element: el('div', { class: 'figure' }, el('dt', {}, name), value),
    /** @param {string | null} text */
    value: (text) => {
      value.textContent = text ?? '–';
    },
  };
}
