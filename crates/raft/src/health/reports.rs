//! The exchange of health reports between all members. `assessment` draws the conclusions.
//!
//! Each report echoes the latest round received from its recipient. A report is *current* if that
//! round is recent, which shows that the link works in both directions and that the report was not
//! delayed. No two clocks are compared.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use crate::{
    Config, CopyReport, Extension, ExtensionItem, HealthReport, Index, NodeId, Reporting, Round,
    Term, Timestamp, consensus::node::Node, rng::Rng,
};

/// A report stays current for this many report intervals after the round that it echoes. Two
/// intervals pass normally, and the rest allows for lost and slow messages.
const CURRENT_INTERVALS: u32 = 5;

/// The unit of the limits on a disk is the report interval. A short election timeout does not make
/// disks faster, so the interval counts as at least this long.
const DISK_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The reports that a node has received, and the schedule of its own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reports {
    incarnation: u64,
    /// The round of the latest report sent.
    round: Round,
    /// The time of the next report to all members, unless reporting has paused.
    due: Option<Timestamp>,
    /// When reporting last started.
    active_since: Timestamp,
    /// Until then, a peer needs this node's reports.
    requested_until: Timestamp,
    /// Until then, this node requests reports once per heartbeat interval.
    requesting_until: Timestamp,
    /// Whether all members must be sent a report at the next poll.
    is_changed: bool,
    /// The members that must be sent a report at the next poll.
    recipients: BTreeSet<NodeId>,
    peers: BTreeMap<NodeId, PeerReport>,
    /// The members that cannot receive extensions.
    unsupported: BTreeSet<NodeId>,
    /// Recent samples of the highest index that any data member has applied, oldest first.
    applied_samples: VecDeque<(Timestamp, Index)>,
}

/// The latest report of a peer.
#[derive(Clone, Debug)]
pub(crate) struct PeerReport {
    pub(crate) health: HealthReport,
    /// If the peer was the leader: its term, and [`CopyReport::behind`](crate::CopyReport::behind).
    pub(crate) behind: Option<(Term, Vec<NodeId>)>,
    /// The round of this node that the report echoes, if it is from this incarnation.
    pub(crate) echoed: Option<Round>,
    /// The index that a serving member had to have applied when the report arrived.
    pub(crate) required: Index,
    /// Since when all its reports have shown a usable copy of the data.
    pub(crate) serving_since: Option<Timestamp>,
    /// The round trip of the echo, without the time that the peer held it.
    pub(crate) round_trip: Option<Duration>,
    /// When a report last showed another durable entry than the one before.
    pub(super) stored_at: Option<Timestamp>,
    received_at: Timestamp,
}

/// The reports to send at one poll.
#[derive(Debug)]
pub(super) struct DueReports {
    recipients: BTreeSet<NodeId>,
    /// Whether a report interval has ended.
    pub(super) is_periodic: bool,
}

/// Sending.
impl Reports {
    pub(super) fn new(node: &Node) -> Self {
        // A separate generator keeps the election timers independent of reporting.
        let incarnation = Rng::new(!node.config.seed).next_u64() ^ node.now.0;
        let mut reports = Self { incarnation, ..Self::default() };
        if node.options.reporting == Some(Reporting::Periodic) {
            reports.start_reporting(node);
        }
        reports
    }

    /// Returns the latest round sent. A report that echoes a later one was built after this call.
    pub(crate) fn round(&self) -> Round {
        self.round
    }

    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.due
    }

    pub(super) fn advance_round(&mut self, now: Timestamp) {
        self.round.advance(now);
    }

    /// Sends a report to all members at the next poll.
    pub(crate) fn note_change(&mut self, node: &Node) {
        self.is_changed = node.options.reporting.is_some();
    }

    /// Sends a report to one member at the next poll.
    pub(crate) fn send_to(&mut self, node: &Node, to: NodeId) {
        self.recipients.extend(node.options.reporting.map(|_| to));
    }

    /// Requests new reports now, and returns the round after which they count as new.
    pub(crate) fn request(&mut self, node: &Node) -> Round {
        self.keep_requesting(node);
        self.due = self.due.map(|_| node.now);
        self.round
    }

    /// Requests reports for one more election timeout.
    pub(crate) fn keep_requesting(&mut self, node: &Node) {
        if node.options.reporting.is_some() {
            self.requesting_until = node.now + node.config.election_timeout;
            self.start_reporting(node);
        }
    }

    pub(crate) fn on_requested(&mut self, node: &Node, from: NodeId) {
        self.requested_until = node.now + node.config.election_timeout;
        self.recipients.insert(from);
        self.start_reporting(node);
    }

    fn start_reporting(&mut self, node: &Node) {
        if self.due.is_none() {
            self.due = Some(node.now);
            self.active_since = node.now;
            self.applied_samples.clear();
            self.sample_applied(node);
        }
    }

    /// Returns the members that must be sent a report now, if any.
    pub(super) fn take_due(&mut self, node: &Node) -> Option<DueReports> {
        let is_periodic = self.due.is_some_and(|due| due <= node.now);
        if !is_periodic && !self.is_changed && self.recipients.is_empty() {
            return None;
        }
        let mut recipients = std::mem::take(&mut self.recipients);
        if std::mem::take(&mut self.is_changed) || is_periodic {
            recipients.extend(node.memberships.current().replica_ids());
            recipients.remove(&node.config.id);
        }
        Some(DueReports { recipients, is_periodic })
    }

    /// Forgets former members, and schedules the next report.
    pub(super) fn on_interval(&mut self, node: &Node, leader: Option<NodeId>) {
        self.sample_applied(node);
        let membership = node.memberships.current();
        let is_known = |id: NodeId| membership.member(id).is_some() || Some(id) == leader;
        self.peers.retain(|&id, _| is_known(id));
        self.unsupported.retain(|&id| is_known(id));

        let is_periodic = node.options.reporting == Some(Reporting::Periodic);
        self.due = if node.now < self.requesting_until {
            Some(node.now + node.config.heartbeat_interval)
        } else {
            let is_needed = is_periodic || node.now < self.requested_until;
            is_needed.then(|| node.now + interval(&node.config))
        };
    }

    /// Starts a round, and returns the report for each recipient.
    pub(super) fn build(
        &mut self,
        node: &Node,
        due: DueReports,
        copies: Option<&CopyReport>,
    ) -> Vec<(NodeId, Extension)> {
        // A response never carries a request, or two nodes would answer each other forever.
        let is_request = due.is_periodic && node.now < self.requesting_until;
        self.round.advance(node.now);
        let own = self.own_report(node);
        let extension_for = |to: NodeId| {
            let latest = self.peers.get(&to);
            let echo = latest.map(|peer| (peer.health.incarnation, peer.health.round));
            let echo_delay = latest.map(|peer| node.now - peer.received_at).unwrap_or_default();
            let health = HealthReport { echo, echo_delay, ..own.clone() };
            let mut items = vec![ExtensionItem::Health(health)];
            items.extend(copies.cloned().map(ExtensionItem::Copies));
            items.extend(is_request.then_some(ExtensionItem::RequestReports));
            (to, Extension::new(node.term(), items))
        };
        due.recipients.into_iter().map(extension_for).collect()
    }

    /// Returns this node's report, without an echo.
    pub(super) fn own_report(&self, node: &Node) -> HealthReport {
        let pending_time = node.disk.pending_time(node.writes.oldest(), node.now);
        let is_stalled = disk_interval(&node.config) * 4 <= pending_time;
        let peers = self.peers.keys().copied();
        let round_trip = |id| Some((id, self.current_report(node, id)?.round_trip?));
        HealthReport {
            incarnation: self.incarnation,
            round: self.round,
            echo: None,
            echo_delay: Duration::ZERO,
            sync_time: node.own_sync_time(),
            round_trips: peers.clone().filter_map(round_trip).collect(),
            applied: settled_applied(node),
            last: node.log.id_at(node.writes.durable_index()).unwrap_or_default(),
            is_log_corrupt: node.corruption.is_some(),
            is_state_corrupt: node.applying.is_corrupt(),
            is_state_stalled: node.applying.is_stalled(),
            needs_snapshot: node.applying.is_awaiting_snapshot(),
            is_full: node.disk.is_full(),
            is_stalled,
            requires_two_copies: node.options.single_copy_filter.is_some(),
            reachable: peers.filter(|&id| self.current_report(node, id).is_some()).collect(),
        }
    }
}

/// Receiving.
impl Reports {
    /// Returns whether `id` can be expected to send reports.
    pub(crate) fn is_supported_by(&self, node: &Node, id: NodeId) -> bool {
        node.options.reporting.is_some() && !self.unsupported.contains(&id)
    }

    /// Returns whether `id` can be expected to send reports without a request.
    pub(crate) fn is_periodic_with(&self, node: &Node, id: NodeId) -> bool {
        node.options.reporting == Some(Reporting::Periodic) && self.is_supported_by(node, id)
    }

    /// Records that `id` cannot receive extensions. Returns whether that was unknown.
    pub(super) fn note_unsupported(&mut self, id: NodeId) -> bool {
        self.peers.remove(&id);
        self.unsupported.insert(id)
    }

    pub(crate) fn does_any_peer_require_copies(&self) -> bool {
        self.peers.values().any(|peer| peer.health.requires_two_copies)
    }

    /// Returns whether the latest report of any peer shows a full disk, however old it is.
    pub(crate) fn was_any_peer_full(&self) -> bool {
        self.peers.values().any(|peer| peer.health.is_full)
    }

    /// Returns whether the peers have had time to report since reporting started.
    pub(crate) fn is_complete(&self, node: &Node) -> bool {
        let Self { due, active_since, .. } = *self;
        due.is_some() && active_since + node.config.election_timeout <= node.now
    }

    pub(crate) fn on_health_report(
        &mut self,
        node: &Node,
        from: NodeId,
        health: HealthReport,
        behind: Option<(Term, Vec<NodeId>)>,
    ) {
        let lifetime = lifetime(&node.config);
        let previous = self.peers.get(&from).filter(|previous| {
            previous.health.incarnation == health.incarnation
                && node.now < previous.received_at + lifetime
        });
        if previous.is_some_and(|previous| health.round <= previous.health.round) {
            return; // a duplicate, or overtaken by a later report
        }
        let is_first = previous.is_none();
        let was_current = !is_first && self.current_report(node, from).is_some();
        let serving_since =
            previous.filter(|_| was_current).and_then(|previous| previous.serving_since);
        let stored_at = previous.and_then(|previous| {
            if previous.health.last == health.last { previous.stored_at } else { Some(node.now) }
        });

        let echoed = health.echo.and_then(|(incarnation, round)| {
            (incarnation == self.incarnation && round <= self.round).then_some(round)
        });
        let is_current = echoed.is_some_and(|round| node.now < Timestamp(round.get()) + lifetime);
        if is_current && !was_current {
            self.on_peer_found(node, from, &health);
        } else if is_first {
            self.recipients.insert(from); // the peer is waiting for an echo
        }
        let required = self.required_index(node);
        let serving_since = health.is_serving(required).then(|| serving_since.unwrap_or(node.now));
        let received_at = node.now;
        let round_trip = echoed
            .map(|round| (node.now - Timestamp(round.get())).saturating_sub(health.echo_delay));
        let report = PeerReport {
            health,
            behind,
            echoed,
            required,
            serving_since,
            round_trip,
            stored_at,
            received_at,
        };
        self.peers.insert(from, report);
    }

    /// Handles the first current report of a peer since either node started or the link failed.
    fn on_peer_found(&mut self, node: &Node, id: NodeId, health: &HealthReport) {
        self.unsupported.remove(&id);
        self.note_change(node);
        // The samples miss this peer. Without it, a node that has just returned would compare its
        // state only with itself.
        if let Some(applied) = trusted_applied(node, id, health) {
            for (_, sample) in &mut self.applied_samples {
                *sample = applied.max(*sample);
            }
        }
    }

    /// Returns the latest report of `id` if it is current.
    pub(crate) fn current_report(&self, node: &Node, id: NodeId) -> Option<&PeerReport> {
        let report = self.peers.get(&id)?;
        let sent_at = Timestamp(report.echoed?.get());
        (node.now < sent_at + lifetime(&node.config)).then_some(report)
    }

    /// Returns the latest report of `id`, however old it is.
    pub(super) fn last_report(&self, id: NodeId) -> Option<&HealthReport> {
        self.peers.get(&id).map(|report| &report.health)
    }

    /// Returns the index that a serving member must have applied: the highest that any member had
    /// applied one election timeout ago.
    pub(crate) fn required_index(&self, node: &Node) -> Index {
        let samples = &self.applied_samples;
        let is_old = |(at, _): &&(Timestamp, Index)| *at + node.config.election_timeout <= node.now;
        samples.iter().rfind(is_old).or(samples.front()).map_or(Index::ZERO, |(_, index)| *index)
    }

    fn sample_applied(&mut self, node: &Node) {
        let of_peers = self
            .peers
            .keys()
            .filter_map(|&id| trusted_applied(node, id, &self.current_report(node, id)?.health));
        let own = if node.is_witness { Index::ZERO } else { settled_applied(node) };
        let highest = of_peers.fold(own, Index::max);
        let samples = &mut self.applied_samples;
        samples.push_back((node.now, highest));
        while samples.get(1).is_some_and(|(at, _)| *at + node.config.election_timeout <= node.now) {
            samples.pop_front();
        }
    }
}

/// Returns the applied index of a peer, unless it has no state or may be ahead of its own log.
fn trusted_applied(node: &Node, id: NodeId, health: &HealthReport) -> Option<Index> {
    let is_trusted = !node.memberships.current().is_witness(id) && !health.is_log_corrupt;
    is_trusted.then_some(health.applied)
}

/// Returns the applied index, without the entries that a crash of this node could still take back.
fn settled_applied(node: &Node) -> Index {
    let applied = node.applying.applied();
    let is_ahead = node.settled_index() < node.applying.emitted_early();
    if is_ahead { applied.min(node.settled_index()) } else { applied }
}

/// Returns the interval between periodic reports.
fn interval(config: &Config) -> Duration {
    config.election_timeout / 2
}

/// Returns the sync time from which an average candidate gives up before it has the node's vote.
pub(super) fn vote_time_max(config: &Config) -> Duration {
    disk_interval(config) * 3
}

/// Returns how long a disk may be idle before it is probed.
pub(super) fn probe_delay(node: &Node) -> Duration {
    // One slow sync counts only while it lasts, so the next must show soon whether it was an exception.
    let is_in_doubt = node.disk.has_slowed_to(vote_time_max(&node.config));
    if is_in_doubt { Duration::ZERO } else { disk_interval(&node.config) * 3 }
}

fn disk_interval(config: &Config) -> Duration {
    interval(config).max(DISK_INTERVAL_MIN)
}

/// Returns how long a report stays current.
fn lifetime(config: &Config) -> Duration {
    interval(config) * CURRENT_INTERVALS
}
