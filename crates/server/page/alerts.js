// The alerts of the Cluster view: what is wrong, what to do, and where the runbook explains it.

import { codeBlock } from './code.js';
import { el } from './dom.js';
import { list } from './figures.js';
import { shape } from './shapes.js';

/** @typedef {import('./judge.js').Verdict} Verdict */

/**
 * @typedef {object} Alert
 * @property {string} title
 * @property {string} advice
 * @property {string} [command] arguments of `kontiki`
 * @property {string} runbook the section, page and heading to link to
 */

/**
 * Alerts by member state or fault. The server's tests check every `runbook` link.
 * @type {Record<string, (name: string, argument: string) => Alert>}
 */
const MEMBER_ALERTS = {
  down: (name, argument) => ({
    title: `${name} is down or unreachable.`,
    advice: 'Restart it with its existing data directory. If its disk is lost, replace the member:',
    command: `members replace ${argument}`,
    runbook: 'operations/membership/replace-a-failed-member',
  }),
  silent: (name) => ({
    title: `Requests to ${name} are timing out.`,
    advice: 'Its process or host may be hung, or the network may be dropping packets. Check the host, its disk and the network.',
    command: 'status --cluster',
    runbook: 'troubleshooting/network/a-member-is-unreachable-or-partitioned',
  }),
  'cut-off': (name) => ({
    title: `${name} is running but partitioned from the leader.`,
    advice: 'Check that the members can reach each other on the peer port, and check the path MTU.',
    runbook: 'troubleshooting/network/a-member-is-unreachable-or-partitioned',
  }),
  full: (name) => ({
    title: `${name} is out of disk space or memory, or has reached its quota.`,
    advice: 'Delete unneeded keys and compact the history, or add disk space or memory. To list all affected members, run:',
    command: 'alarm list',
    runbook: 'troubleshooting/disk-full/free-disk-space',
  }),
  'damaged-log': (name) => ({
    title: `The Raft log on ${name} is corrupt.`,
    advice: 'The leader resynchronizes it automatically, and the member does not vote until then. Corruption often indicates a failing disk, so check the hardware.',
    runbook: 'troubleshooting/corruption/recover-from-log-corruption',
  }),
  'damaged-store': (name) => ({
    title: `${name} is resynchronizing its store.`,
    advice: 'Recovery is automatic, and the member serves no reads until it finishes. If the store was corrupt, check the disk.',
    runbook: 'troubleshooting/corruption/recover-from-store-corruption',
  }),
  conflict: (name) => ({
    title: `The store on ${name} has diverged from its peers, and no quorum agrees on the correct state.`,
    advice: 'Start all stopped members. Once a quorum agrees, the divergent member is repaired automatically.',
    command: 'alarm list',
    runbook: 'troubleshooting/corruption/state-divergence',
  }),
  'stalled-disk': (name) => ({
    title: `Disk writes on ${name} are stalled.`,
    advice: 'Check the health and latency of the disk. A leader steps down if a write takes longer than five seconds.',
    runbook: 'troubleshooting/corruption/failing-or-stalled-disk',
  }),
};

/** @param {string} name @returns {Alert} */
const downWithoutLeader = (name) => ({
  title: `${name} is down or unreachable.`,
  advice: 'Restart it with its existing data directory.',
  runbook: 'troubleshooting/disaster-recovery/symptoms',
});

/**
 * @param {Verdict} verdict
 * @returns {Alert[]}
 */
function activeAlerts({ members, leader, voters, up, isQuorumLost, limit, isBlind }) {
  if (isBlind) return [];
  /** @type {Alert[]} */
  const alerts = [];
  const quorum = Math.floor(voters / 2) + 1;
  if (leader?.line?.is_degraded) {
    alerts.push({
      title: `${leader.listed.name} ${leader.line.is_single_copy ? 'has the only copy of new writes' : 'needs the witness to commit'}.`,
      advice: 'A data node is down or behind, and the witness stores no data. Restart or replace that node.',
      command: 'status --cluster',
      runbook: 'operations/two-sites/single-copy-writes',
    });
  }
  const awaited = members.filter(({ listed }) => members.some(({ line }) => line?.awaited?.includes(listed.node)));
  if (awaited.length && !leader) {
    alerts.push({
      title: `Waiting for ${list(awaited.map((it) => it.listed.name), 'or')}.`,
      advice: 'It still leads, or has writes that the other data nodes lack. Restart or reconnect it. A rebuild discards those writes.',
      runbook: 'operations/two-sites/double-failures',
    });
  } else if (isQuorumLost && up < quorum) {
    const missing = members.filter(({ listed, state, isWell }) => listed.role === 'voter' && !isWell && state !== 'no-leader');
    alerts.push({
      title: `Quorum is lost: ${up} of ${voters} voters ${up === 1 ? 'is' : 'are'} available, and writes require ${quorum}.`,
      advice: `Restart or reconnect ${list(missing.map(({ listed }) => listed.name))}, with the existing data. `
        + 'No member can be replaced without a quorum. Use disaster recovery only if a quorum cannot be restored.',
      runbook: 'troubleshooting/disaster-recovery/symptoms',
    });
  } else if (isQuorumLost) {
    alerts.push({
      title: `Quorum is lost: ${up} of ${voters} voters are running, but cannot elect a leader.`,
      advice: 'Check that the members can reach each other on the peer port.',
      runbook: 'troubleshooting/network/a-member-is-unreachable-or-partitioned',
    });
  }
  for (const { line, peer, listed, state } of members) {
    const faults = line?.faults ?? [
      peer?.is_full && 'full', peer?.is_damaged && 'damaged-log', peer?.needs_snapshot && 'damaged-store',
    ];
    // The command may be pasted into a shell, so an unusual name is replaced by the member ID.
    const argument = /^\w[\w.-]*$/.test(listed.name) ? listed.name : quote(listed.id ?? listed.name);
    for (const [kind, create] of Object.entries(MEMBER_ALERTS)) {
      if (kind !== state && !faults.includes(kind)) continue;
      // A replacement needs a leader.
      alerts.push(kind === 'down' && !leader ? downWithoutLeader(listed.name) : create(listed.name, argument));
    }
  }
  // A member that is not well, or has a fault, has a more specific alert.
  if (limit?.member.isWell && !limit.member.line?.faults.length) {
    alerts.push({
      title: `Failure tolerance is reduced: ${limit.member.listed.name} ${limit.description}.`,
      advice: 'Resolve this before you stop or restart another member. To list the problems of all members, run:',
      command: 'status --cluster',
      runbook: 'operations/monitoring/failure-tolerance',
    });
  }
  return alerts;
}

/** Quotes a shell word if necessary. @param {string} word */
const quote = (word) => (/^[\w.:/-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

export class Alerts {
  /** @param {string} user the user name for commands, if any */
  constructor(user) {
    this.user = user;
    /** The displayed alerts by title. @type {Map<string, {item: HTMLElement, text: string}>} */
    this.shown = new Map();
    this.list = el('ul', { class: 'troubles', 'aria-live': 'polite' });
    this.empty = el('p', { class: 'empty' }, 'No active alerts.');
    this.element = el('section', { class: 'alerts', 'aria-labelledby': 'alerts' },
      el('h2', { id: 'alerts' }, 'Alerts'), this.empty, this.list);
  }

  /** Appends new alerts, so that the existing ones stay in place. @param {Verdict} verdict */
  show(verdict) {
    const alerts = activeAlerts(verdict);
    const endpoint = verdict.members.find((it) => it.line && it.listed.urls?.length)?.listed.urls?.[0];
    const flags = (endpoint ? ` --endpoints ${quote(endpoint)}` : '') + (this.user ? ` --user ${quote(this.user)}` : '');
    for (const [title, { item }] of this.shown) {
      if (alerts.some((alert) => alert.title === title)) continue;
      item.remove();
      this.shown.delete(title);
    }
    for (const alert of alerts) {
      const command = alert.command ? `kontiki ${alert.command}${flags}` : '';
      const old = this.shown.get(alert.title);
      const text = alert.advice + command;
      if (old?.text === text) continue;
      const item = el('li', {}, shape('damaged'), el('div', {},
        el('strong', {}, alert.title), el('p', {}, alert.advice), command && codeBlock(command),
        el('a', { href: `#/runbook/${alert.runbook}` }, 'Open the runbook')));
      if (old) old.item.replaceWith(item);
      else this.list.append(item);
      this.shown.set(alert.title, { item, text });
    }
    this.empty.textContent = verdict.isBlind ? 'Alerts are unavailable until a member responds.' : 'No active alerts.';
    this.empty.hidden = 0 < alerts.length;
  }
}
