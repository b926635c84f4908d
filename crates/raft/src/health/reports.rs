//! The exchange of health reports between all members. `health` draws the conclusions.
//!
//! Each report echoes the latest round received from its recipient. A report is *current* if that
//! round is recent, which shows that the link works in both directions and that the report was not
//! delayed. No two clocks are compared.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use crate::{
    Config, Extension, ExtensionItem, HealthReport, Index, NodeId, RaftCore, Round, Term,
    Timestamp, consensus::node::Node, rng::Rng,
};

/// A report stays current for this many report intervals after the round that it echoes. Two
/// intervals pass normally, and the rest allows for lost and slow messages.
const CURRENT_INTERVALS: u32 = 5;

/// A disk is probed after three report intervals without a write, and is stalled if a write takes
/// four. A short election timeout does not make disks faster, so the interval counts as at least
/// this long.
const DISK_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// When a node sends health reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reporting {
    /// Twice per election timeout. The node also [probes](RaftCore::take_disk_probe) an idle disk.
    Periodic,
    /// Only while a member needs them, so that an idle node can stay quiescent.
    OnRequest,
}

/// The reports that a node has received, and the schedule of its own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reports {
    reporting: Option<Reporting>,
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
    is_state_corrupt: bool,
    is_state_stalled: bool,
    /// When the disk last completed a write or a probe.
    synced_at: Timestamp,
    /// How long the last two of them took.
    sync_times: [Duration; 2],
    probe: Probe,
    pub(crate) outbox: Vec<(NodeId, Extension)>,
}

/// The state of the probe of an idle disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Probe {
    #[default]
    Idle,
    Due,
    InFlight {
        since: Timestamp,
    },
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
    received_at: Timestamp,
}

impl Reports {
    pub(crate) fn is_enabled(&self) -> bool {
        self.reporting.is_some()
    }

    /// Returns whether `id` can be expected to send reports.
    pub(crate) fn is_supported_by(&self, id: NodeId) -> bool {
        self.is_enabled() && !self.unsupported.contains(&id)
    }

    /// Returns whether `id` can be expected to send reports without a request.
    pub(crate) fn is_periodic_with(&self, id: NodeId) -> bool {
        self.reporting == Some(Reporting::Periodic) && self.is_supported_by(id)
    }

    /// Returns the latest round sent. A report that echoes a later one was built after this call.
    pub(crate) fn round(&self) -> Round {
        self.round
    }

    pub(crate) fn is_state_corrupt(&self) -> bool {
        self.is_state_corrupt
    }

    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.due
    }

    /// Sends a report to all members at the next poll.
    pub(crate) fn note_change(&mut self) {
        self.is_changed = self.is_enabled();
    }

    pub(crate) fn note_synced(&mut self, now: Timestamp) {
        if self.is_enabled() {
            self.synced_at = now;
        }
    }

    pub(crate) fn does_any_peer_require_copies(&self) -> bool {
        self.peers.values().any(|peer| peer.health.requires_two_copies)
    }
}

impl RaftCore {
    /// Makes this node exchange health reports with the other members. The driver must then send
    /// the [extensions](Self::take_extensions) and deliver those that it receives.
    ///
    /// Membership changes use the reports to keep a usable copy of the data among the voters. See
    /// also [`health`](Self::health).
    pub fn enable_reports(&mut self, reporting: Reporting) {
        let node = &mut self.node;
        node.reports.reporting = Some(reporting);
        // A separate generator keeps the election timers independent of this setting.
        node.reports.incarnation = Rng::new(!node.config.seed).next_u64() ^ node.now.0;
        node.reports.synced_at = node.now;
        if reporting == Reporting::Periodic {
            node.start_reporting();
        }
    }

    /// Withdraws an [`Input::ExtensionUnsupported`](crate::Input::ExtensionUnsupported), because the
    /// peer has been upgraded. Periodic reports reveal that without this call.
    pub fn note_extension_supported(&mut self, id: NodeId) {
        self.node.reports.unsupported.remove(&id);
    }

    /// Requests new reports from all members, for one election timeout. Pass the result to
    /// [`health_after`](Self::health_after).
    pub fn request_reports(&mut self, now: Timestamp) -> Round {
        self.node.now = self.node.now.max(now);
        // A peer without reports must acknowledge an append that is sent after this time.
        self.node.reports.round.advance(self.node.now);
        self.node.request_reports()
    }

    /// Announces whether the state machine has found corruption in its data. While it has, the other
    /// members do not count this node as a copy, and it keeps the entries that they lack regardless of
    /// [`log_bytes_max`](Config::log_bytes_max), unless its disk is full.
    pub fn set_state_corrupt(&mut self, is_corrupt: bool) {
        self.node.reports.is_state_corrupt = is_corrupt;
        self.node.reports.note_change();
    }

    /// Announces whether the state machine has stopped making progress. Comparing applied indexes
    /// cannot show that if all members are stuck in the same entry.
    pub fn set_state_stalled(&mut self, is_stalled: bool) {
        self.node.reports.is_state_stalled = is_stalled;
    }

    /// Returns the value of [`set_state_corrupt`](Self::set_state_corrupt).
    #[must_use]
    pub fn is_state_corrupt(&self) -> bool {
        self.node.reports.is_state_corrupt
    }

    /// Returns `true` once whenever the log's disk has been idle for a while. The driver should then
    /// make a harmless durable write, and pass [`Input::DiskProbed`](crate::Input::DiskProbed) when
    /// it completes. Otherwise, a disk that hangs goes unnoticed until it is needed.
    pub fn take_disk_probe(&mut self) -> bool {
        let is_due = self.node.reports.probe == Probe::Due;
        if is_due {
            self.node.reports.probe = Probe::InFlight { since: self.node.now };
        }
        is_due
    }

    /// Queues the reports that are due.
    pub(crate) fn emit_reports(&mut self) {
        let node = &mut self.node;
        let is_periodic = node.reports.due.is_some_and(|due| due <= node.now);
        if !is_periodic && !node.reports.is_changed && node.reports.recipients.is_empty() {
            return;
        }
        let mut recipients = std::mem::take(&mut node.reports.recipients);
        if std::mem::take(&mut node.reports.is_changed) || is_periodic {
            recipients.extend(node.memberships.current().replica_ids());
            recipients.remove(&node.config.id);
        }
        if is_periodic {
            let leader = self.soft_state().leader;
            self.node.on_report_interval(leader);
            self.observe_slowness();
        }
        // A response never carries a request, or two nodes would answer each other forever.
        let is_request = is_periodic && self.node.now < self.node.reports.requesting_until;
        let copies = self.state.leading().map(|leading| leading.copy_report(&self.node));
        let node = &mut self.node;
        node.reports.round.advance(node.now);
        let own = node.own_report();
        for to in recipients {
            let latest = node.reports.peers.get(&to);
            let echo = latest.map(|peer| (peer.health.incarnation, peer.health.round));
            let echo_delay = latest.map(|peer| node.now - peer.received_at).unwrap_or_default();
            let health = HealthReport { echo, echo_delay, ..own.clone() };
            let mut items = vec![ExtensionItem::Health(health)];
            items.extend(copies.clone().map(ExtensionItem::Copies));
            items.extend(is_request.then_some(ExtensionItem::RequestReports));
            node.reports.outbox.push((to, Extension::new(node.term, items)));
        }
    }
}

impl Node {
    /// Requests new reports now, and returns the round after which they count as new.
    pub(crate) fn request_reports(&mut self) -> Round {
        self.keep_requesting_reports();
        self.reports.due = self.reports.due.map(|_| self.now);
        self.reports.round
    }

    /// Requests reports for one more election timeout.
    pub(crate) fn keep_requesting_reports(&mut self) {
        if self.reports.is_enabled() {
            self.reports.requesting_until = self.now + self.config.election_timeout;
            self.start_reporting();
        }
    }

    pub(crate) fn on_reports_requested(&mut self, from: NodeId) {
        self.reports.requested_until = self.now + self.config.election_timeout;
        self.reports.recipients.insert(from);
        self.start_reporting();
    }

    fn start_reporting(&mut self) {
        if self.reports.due.is_none() {
            self.reports.due = Some(self.now);
            self.reports.active_since = self.now;
            self.reports.applied_samples.clear();
            self.sample_applied();
        }
    }

    /// Returns whether the peers have had time to report since reporting started.
    pub(crate) fn has_complete_reports(&self) -> bool {
        let Reports { due, active_since, .. } = self.reports;
        due.is_some() && active_since + self.config.election_timeout <= self.now
    }

    /// Schedules the next report, and does the other periodic work.
    fn on_report_interval(&mut self, leader: Option<NodeId>) {
        self.sample_applied();
        let membership = self.memberships.current();
        let is_known = |id: NodeId| membership.member(id).is_some() || Some(id) == leader;
        let reports = &mut self.reports;
        reports.peers.retain(|&id, _| is_known(id));
        reports.unsupported.retain(|&id| is_known(id));

        let is_periodic = reports.reporting == Some(Reporting::Periodic);
        reports.due = if self.now < reports.requesting_until {
            Some(self.now + self.config.heartbeat_interval)
        } else {
            let is_needed = is_periodic || self.now < reports.requested_until;
            is_needed.then(|| self.now + interval(&self.config))
        };

        let is_idle = reports.probe == Probe::Idle && self.writes.oldest().is_none();
        // A lone member has no peer that could act on the result.
        let has_peers = 1 < membership.members.len();
        let probe_at = reports.synced_at + disk_interval(&self.config) * 3;
        if is_periodic && has_peers && is_idle && probe_at <= self.now {
            reports.probe = Probe::Due;
        }
    }

    pub(crate) fn on_extension_unsupported(&mut self, id: NodeId) {
        if self.reports.unsupported.insert(id) {
            self.forwarded_reads.retry(self.now); // their first request may have been an extension
        }
        self.reports.peers.remove(&id);
    }

    pub(crate) fn on_health_report(
        &mut self,
        from: NodeId,
        health: HealthReport,
        behind: Option<(Term, Vec<NodeId>)>,
    ) {
        let lifetime = lifetime(&self.config);
        let previous = self.reports.peers.get(&from).filter(|previous| {
            previous.health.incarnation == health.incarnation
                && self.now < previous.received_at + lifetime
        });
        if previous.is_some_and(|previous| health.round <= previous.health.round) {
            return; // a duplicate, or overtaken by a later report
        }
        let is_first = previous.is_none();
        let was_current = !is_first && self.current_report(from).is_some();
        let serving_since = previous.filter(|_| was_current).and_then(|it| it.serving_since);
        let own = &self.reports;
        let echoed = health.echo.and_then(|(incarnation, round)| {
            (incarnation == own.incarnation && round <= own.round).then_some(round)
        });
        let is_current = echoed.is_some_and(|round| self.now < Timestamp(round.get()) + lifetime);
        if is_current && !was_current {
            self.on_peer_found(from, &health);
        } else if is_first {
            self.reports.recipients.insert(from); // the peer is waiting for an echo
        }
        let required = self.required_index();
        let serving_since = health.is_serving(required).then(|| serving_since.unwrap_or(self.now));
        let received_at = self.now;
        let round_trip =
            echoed.map(|it| (self.now - Timestamp(it.get())).saturating_sub(health.echo_delay));
        let report =
            PeerReport { health, behind, echoed, required, serving_since, round_trip, received_at };
        self.reports.peers.insert(from, report);
    }

    /// Handles the first current report of a peer since either node started or the link failed.
    fn on_peer_found(&mut self, id: NodeId, health: &HealthReport) {
        self.reports.unsupported.remove(&id);
        self.reports.note_change();
        // The samples miss this peer. Without it, a node that has just returned would compare its
        // state only with itself.
        if let Some(applied) = self.trusted_applied(id, health) {
            for (_, sample) in &mut self.reports.applied_samples {
                *sample = applied.max(*sample);
            }
        }
    }

    /// Returns the latest report of `id` if it is current.
    pub(crate) fn current_report(&self, id: NodeId) -> Option<&PeerReport> {
        let report = self.reports.peers.get(&id)?;
        let sent_at = Timestamp(report.echoed?.get());
        (self.now < sent_at + lifetime(&self.config)).then_some(report)
    }

    /// Returns the index that a serving member must have applied: the highest that any member had
    /// applied one election timeout ago.
    pub(crate) fn required_index(&self) -> Index {
        let samples = &self.reports.applied_samples;
        let is_old = |(at, _): &&(Timestamp, Index)| *at + self.config.election_timeout <= self.now;
        samples.iter().rfind(is_old).or(samples.front()).map_or(Index::ZERO, |(_, index)| *index)
    }

    fn sample_applied(&mut self) {
        let of_peers = self
            .reports
            .peers
            .keys()
            .filter_map(|&id| self.trusted_applied(id, &self.current_report(id)?.health));
        let own = if self.is_witness { Index::ZERO } else { self.settled_applied() };
        let highest = of_peers.fold(own, Index::max);
        let samples = &mut self.reports.applied_samples;
        samples.push_back((self.now, highest));
        while samples.get(1).is_some_and(|(at, _)| *at + self.config.election_timeout <= self.now) {
            samples.pop_front();
        }
    }

    /// Returns the applied index of a peer, unless it has no state or may be ahead of its own log.
    fn trusted_applied(&self, id: NodeId, health: &HealthReport) -> Option<Index> {
        let is_trusted = !self.memberships.current().is_witness(id) && !health.is_log_corrupt;
        is_trusted.then_some(health.applied)
    }

    pub(crate) fn on_disk_probed(&mut self) {
        if let Probe::InFlight { since } = std::mem::take(&mut self.reports.probe) {
            self.note_sync_time(since);
        }
        self.reports.note_synced(self.now);
    }

    /// Records the duration of a write that has completed now.
    pub(crate) fn note_sync_time(&mut self, since: Timestamp) {
        if self.reports.is_enabled() {
            let took = self.now - since.max(self.storage.space_since);
            self.reports.sync_times = [self.reports.sync_times[1], took];
        }
    }

    /// Returns how long the oldest write or probe in flight has taken so far.
    fn pending_sync_time(&self) -> Duration {
        let probe_since = match self.reports.probe {
            Probe::InFlight { since } => Some(since),
            Probe::Idle | Probe::Due => None,
        };
        // On a full disk, writes wait for space. That time does not count.
        let oldest = self.writes.oldest().into_iter().chain(probe_since).min();
        let oldest = oldest.filter(|_| !self.storage.is_full);
        oldest.map(|since| self.now - since.max(self.storage.space_since)).unwrap_or_default()
    }

    /// See [`HealthReport::sync_time`]. One slow sync counts only while it lasts.
    pub(crate) fn own_sync_time(&self) -> Duration {
        let [earlier, later] = self.reports.sync_times;
        earlier.min(later).max(self.pending_sync_time())
    }

    /// Returns this node's report, without an echo.
    pub(crate) fn own_report(&self) -> HealthReport {
        let reports = &self.reports;
        let is_stalled = disk_interval(&self.config) * 4 <= self.pending_sync_time();
        let peers = reports.peers.keys().copied();
        let round_trip = |id| Some((id, self.current_report(id)?.round_trip?));
        HealthReport {
            incarnation: reports.incarnation,
            round: reports.round,
            echo: None,
            echo_delay: Duration::ZERO,
            sync_time: self.own_sync_time(),
            round_trips: peers.clone().filter_map(round_trip).collect(),
            applied: self.settled_applied(),
            last: self.log.id_at(self.writes.durable_index()).unwrap_or_default(),
            is_log_corrupt: self.corruption.is_some(),
            is_state_corrupt: reports.is_state_corrupt,
            is_state_stalled: reports.is_state_stalled && !self.applying.is_awaiting_snapshot(),
            needs_snapshot: self.applying.is_awaiting_snapshot(),
            is_full: self.storage.is_full,
            is_stalled,
            requires_two_copies: self.single_copy_filter.is_some(),
            reachable: peers.filter(|&id| self.current_report(id).is_some()).collect(),
        }
    }
}

/// Returns the interval between periodic reports.
fn interval(config: &Config) -> Duration {
    config.election_timeout / 2
}

fn disk_interval(config: &Config) -> Duration {
    interval(config).max(DISK_INTERVAL_MIN)
}

/// Returns how long a report stays current.
fn lifetime(config: &Config) -> Duration {
    interval(config) * CURRENT_INTERVALS
}
