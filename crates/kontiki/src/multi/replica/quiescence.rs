//! When groups quiesce, and what wakes them.
//!
//! An idle leader follows each heartbeat with an offer. A follower that is idle at the same entry
//! acknowledges it and quiesces. The leader quiesces once all reachable followers have done so.
//! From then on, the heartbeats between the hosts are the only evidence that the leader is alive.
//! That evidence delays elections, but never extends a lease or confirms a read.
//!
//! Each side wakes the other when it leaves this state: a leader that steps down, and a follower
//! that enters a later term or stops.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{Body, Input, Message, NodeId, Term, Timestamp};

use super::group::{Context, Group};
use crate::{
    multi::net::{
        peers::Peers,
        wire::{GroupMessage, Offer},
    },
    runtime::scheduler::Scheduler,
};

/// A replica without a leader asks whether it is still a member after this many election timeouts.
const PROBE_TIMEOUTS: u32 = 3;

/// The quiescence state of one replica.
#[derive(Debug, Default)]
pub(crate) struct Quiescence {
    /// The offer of this leader.
    offering: Option<Offering>,
    next_serial: u64,
    /// Whether followers may be quiescent because of this replica's offers.
    has_offered: bool,
    /// The offer that this follower has received since the last append request.
    received: Option<(NodeId, Offer)>,
    /// The leader that this quiescent follower relies on, with its host and that host's epoch.
    leader: Option<(NodeId, HostId, u64)>,
    /// The leader that may be quiescent because of this follower's acknowledgement, and its term.
    acknowledged: Option<(NodeId, Term)>,
    /// When the replica last had a leader, woke, or sent a probe.
    contact_at: Timestamp,
    has_probed: bool,
    was_quiescent: bool,
    /// Set when a witness loses its leader. It sends no pre-vote that would wake a live one.
    must_wake_leader: bool,
    /// Whether the replica's entry in the [`WakeQueue`] is still needed.
    needs_wake: bool,
}

#[derive(Debug)]
struct Offering {
    offer: Offer,
    /// When the leader became idle.
    since: Timestamp,
    /// The followers that have quiesced, with the epochs of their hosts.
    acks: Vec<(NodeId, u64)>,
}

impl Quiescence {
    pub(crate) fn on_message(&mut self, now: Timestamp, body: &Body) {
        if matches!(body, Body::AppendEntries(_)) {
            (self.received, self.contact_at, self.has_probed) = (None, now, false);
        }
    }

    pub(crate) fn on_offer(&mut self, from: NodeId, offer: Offer) {
        self.received = Some((from, offer));
    }

    pub(crate) fn on_ack(&mut self, from: NodeId, epoch: u64, offer: Offer) {
        if let Some(offering) = self.offering.as_mut().filter(|it| it.offer == offer) {
            offering.acks.retain(|(id, _)| *id != from);
            offering.acks.push((from, epoch));
        }
    }
}

impl Group {
    pub(crate) fn is_quiescent(&self) -> bool {
        self.instance.core().is_quiescent()
    }

    /// Whether the replica has quiesced because it found no leader.
    pub(crate) fn is_orphan(&self) -> bool {
        self.is_quiescent() && self.quiescence.leader.is_none() && !self.is_leader()
    }

    /// Whether the replica leads, relies on a leader whose host is healthy, or has received an append
    /// request within `timeout`. A replica that cannot campaign never forgets its last leader.
    pub(crate) fn has_live_leader(&self, now: Timestamp, timeout: Duration) -> bool {
        let Quiescence { leader, contact_at, has_probed, .. } = self.quiescence;
        let is_recent = !has_probed && now < contact_at + timeout;
        self.is_leader()
            || leader.is_some()
            || (is_recent && self.instance.soft_state().leader.is_some())
    }

    /// Suspends a replica that has just opened, so that the [`WakeQueue`] paces its first election.
    pub(crate) fn start_quiescent(&mut self) {
        self.instance.control().quiesce(Timestamp(0));
        (self.quiescence.was_quiescent, self.quiescence.needs_wake) = (true, true);
    }

    /// Passes the latest evidence of the leader to a quiescent follower, or wakes it if the leader's
    /// host has failed. Call this before any input that may wake the replica.
    pub(crate) fn refresh(&mut self, now: Timestamp, peers: &Peers) {
        let Some((leader, host, epoch)) = self.quiescence.leader else { return };
        match peers.seen_in(host, epoch) {
            _ if !self.is_quiescent() => self.quiescence.leader = None,
            Some(seen) => self.instance.control().quiesce(seen),
            None => {
                self.on_leader_gone(now, leader);
                self.quiescence.must_wake_leader = self.is_witness();
                if peers.has_exited_since(host, epoch) {
                    self.on_member_exited(now, leader);
                }
            }
        }
    }

    /// Handles a pre-vote request. Its sender may be the only replica that cannot reach the leader,
    /// so it must not leave this follower awake under a leader that sends no heartbeats.
    pub(super) fn on_pre_vote(
        &mut self,
        now: Timestamp,
        from: NodeId,
        message: Message,
        peers: &mut Peers,
    ) {
        let relies_on_leader = self.is_quiescent() && self.quiescence.leader.is_some();
        self.instance.handle(now, Input::Message { from, message });
        let Some((leader, term)) = self.quiescence.acknowledged else { return };
        let soft_state = self.instance.core().status().soft_state;
        if leader == from || (soft_state.term, soft_state.leader) != (term, Some(leader)) {
            return;
        }
        if relies_on_leader {
            self.instance.control().quiesce(Timestamp(0));
            self.refresh(now, peers);
        } else if let Some(host) = self.host_of(leader) {
            peers.send_control(host, self.route_to(leader), GroupMessage::Probe);
        }
    }

    /// Handles the notice that `from` no longer leads this replica, or no longer follows it.
    pub(crate) fn on_wake(&mut self, now: Timestamp, from: NodeId) {
        self.on_leader_gone(now, from);
        if self.is_leader() {
            self.quiescence.offering = None;
            self.instance.control().wake(now);
        }
    }

    /// The leader has failed or stepped down. A follower that relied on it campaigns promptly.
    pub(super) fn on_leader_gone(&mut self, now: Timestamp, leader: NodeId) {
        self.quiescence.received.take_if(|(from, _)| *from == leader);
        let relied = self.quiescence.leader.take_if(|(id, ..)| *id == leader).is_some();
        if relied && self.is_quiescent() {
            self.instance.control().quiesce(Timestamp(0));
            self.instance.control().wake(now);
            self.instance.handle(now, Input::PeerUnreachable { id: leader });
        }
    }

    /// Handles a health change of a peer host. Returns whether the replica must be woken.
    pub(crate) fn must_wake_for(&mut self, host: HostId, is_healthy: bool, peers: &Peers) -> bool {
        let must_wake = match self.quiescence.leader {
            Some((_, leader_host, _)) => leader_host == host,
            // A returning host may need entries, or may complete a quorum.
            None => is_healthy || (self.is_leader() && !self.has_quorum(peers)),
        };
        self.quiescence.needs_wake |= must_wake;
        must_wake
    }

    pub(super) fn is_reachable(&self, node: NodeId, peers: &Peers) -> bool {
        node == self.node || self.host_of(node).is_some_and(|host| peers.is_healthy(host))
    }

    pub(crate) fn has_quorum(&self, peers: &Peers) -> bool {
        self.membership.has_quorum(|voter| self.is_reachable(voter, peers))
    }

    /// Runs after each poll.
    pub(super) fn update_quiescence(
        &mut self,
        now: Timestamp,
        has_sent_append: bool,
        context: &mut Context,
    ) {
        if self.quiescence.was_quiescent && !self.is_quiescent() {
            let state = &mut self.quiescence;
            (state.offering, state.leader, state.contact_at) = (None, None, now);
            (state.has_probed, state.needs_wake) = (false, false);
        }
        let term = self.instance.soft_state().term;
        if std::mem::take(&mut self.quiescence.must_wake_leader)
            || self.quiescence.acknowledged.is_some_and(|(_, acknowledged)| acknowledged < term)
        {
            self.wake_leader(&mut context.peers);
        }
        if self.is_leader() {
            self.quiescence.contact_at = now;
            self.offer(now, has_sent_append, context);
        } else {
            self.quiescence.offering = None;
            self.wake_followers(&mut context.peers);
            self.accept_offer(now, context);
            self.probe(now, context);
        }
        let is_quiescent = self.is_quiescent();
        if is_quiescent && (!self.quiescence.was_quiescent || 0 < self.instance.memory_bytes()) {
            self.instance.release_memory();
        }
        self.quiescence.was_quiescent = is_quiescent;
    }

    /// Tells the followers that this replica no longer leads, if they may be quiescent.
    pub(super) fn wake_followers(&mut self, peers: &mut Peers) {
        if std::mem::take(&mut self.quiescence.has_offered) {
            self.others().for_each(|(to, host)| peers.queue_wake(host, self.route_to(to)));
        }
    }

    /// Tells a leader that may be quiescent that this replica no longer follows it. The next leader
    /// may be unable to reach it.
    pub(crate) fn wake_leader(&mut self, peers: &mut Peers) {
        if let Some((leader, _)) = self.quiescence.acknowledged.take()
            && let Some(host) = self.host_of(leader)
        {
            peers.queue_wake(host, self.route_to(leader));
        }
    }

    /// The leader's side of the protocol.
    fn offer(&mut self, now: Timestamp, has_sent_append: bool, context: &mut Context) {
        let peers = &mut context.peers;
        let idle_at = self.instance.core().idle_at(|id| self.is_reachable(id, peers));
        let Some(last) = idle_at.filter(|_| context.is_quiescence_enabled) else {
            self.quiescence.offering = None;
            if self.is_quiescent() {
                self.instance.control().wake(now);
            }
            return;
        };
        let (term, state) = (self.instance.soft_state().term, &mut self.quiescence);
        state.offering.take_if(|it| (it.offer.term, it.offer.last) != (term, last));
        let Offering { offer, since, .. } = *state.offering.get_or_insert_with(|| {
            state.next_serial += 1;
            let offer = Offer { term, last, serial: state.next_serial };
            Offering { offer, since: now, acks: Vec::new() }
        });
        if now < since + context.heartbeat_interval || self.is_quiescent() {
            return;
        }
        let reachable = |(id, host)| Some((id, host, peers.epoch(host)?));
        let followers: Vec<_> = self.others().filter_map(reachable).collect();
        if !followers.iter().all(|(_, host, _)| peers.accepts_quiescence(*host)) {
            return;
        }
        // Any append request wakes the followers, so an offer follows each one.
        if has_sent_append {
            self.quiescence.has_offered = true;
            for &(to, host, _) in &followers {
                peers.cancel_wake(host, self.id);
                peers.send_control(host, self.route_to(to), GroupMessage::Quiesce(offer));
            }
        }
        let acks = self.quiescence.offering.as_ref().map_or(&[][..], |it| &it.acks);
        if followers.iter().all(|&(id, _, epoch)| acks.contains(&(id, epoch))) {
            self.instance.control().quiesce(now);
        }
    }

    /// The follower's side of the protocol.
    fn accept_offer(&mut self, now: Timestamp, context: &mut Context) {
        let Some((from, offer)) = self.quiescence.received.take() else { return };
        let soft_state = self.instance.soft_state();
        let is_current = (soft_state.term, soft_state.leader) == (offer.term, Some(from))
            && self.instance.core().idle_at(|_| true) == Some(offer.last);
        if is_current
            && context.is_quiescence_enabled
            && let Some(host) = self.host_of(from)
            && let Some(epoch) = context.peers.epoch(host)
        {
            self.instance.control().quiesce(now);
            self.quiescence.leader = Some((from, host, epoch));
            self.quiescence.acknowledged = Some((from, offer.term));
            context.peers.cancel_wake(host, self.id);
            context.peers.send_control(host, self.route_to(from), GroupMessage::QuiesceAck(offer));
        }
    }

    /// A replica without a leader may have missed its removal, so it asks all hosts. If too few are
    /// reachable for an election, it then quiesces until one returns.
    fn probe(&mut self, now: Timestamp, context: &mut Context) {
        let due = self.quiescence.contact_at + context.election_timeout * PROBE_TIMEOUTS;
        if now < due || self.is_quiescent() {
            return;
        }
        let peers = &mut context.peers;
        if self.quiescence.has_probed && !self.has_quorum(peers) && !self.instance.has_requests() {
            return self.instance.control().quiesce(Timestamp(0));
        }
        (self.quiescence.contact_at, self.quiescence.has_probed) = (now, true);
        for host in peers.healthy() {
            // A founder that has missed its invitation responds with `Missing`.
            let member = self.others().find(|(_, it)| *it == host).map(|(id, _)| id);
            peers.send_control(
                host,
                self.route_to(member.unwrap_or(NodeId(0))),
                GroupMessage::Probe,
            );
        }
    }
}

/// The maximum number of recently woken groups that have not quiesced again.
const WAKES_IN_FLIGHT_MAX: usize = 1024;

/// The maximum number of groups that are woken at once, and the interval between such batches.
const WAKE_BATCH: usize = 64;
const WAKE_INTERVAL: Duration = Duration::from_millis(10);

/// Paces the groups that the host wakes, so that their elections do not starve its heartbeats.
/// A request or a message wakes its group without waiting here.
pub(crate) struct WakeQueue {
    /// Each host uses a different order, so that the replicas of a group rarely campaign at once.
    seed: u64,
    waiting: BTreeSet<(u64, GroupId)>,
    in_flight: VecDeque<(Timestamp, GroupId)>,
    next_at: Timestamp,
}

impl WakeQueue {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, waiting: BTreeSet::new(), in_flight: VecDeque::new(), next_at: Timestamp(0) }
    }

    pub(crate) fn push(&mut self, group: GroupId) {
        self.waiting.insert((mix(self.seed ^ group.0), group));
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        (!self.waiting.is_empty()).then_some(self.next_at)
    }

    pub(crate) fn release(
        &mut self,
        now: Timestamp,
        groups: &mut Scheduler<Group>,
        context: &Context,
    ) {
        if self.next_deadline().is_none_or(|at| now < at) {
            return;
        }
        self.next_at = now + WAKE_INTERVAL;
        // A group that stays awake because it is busy must not block the queue.
        self.in_flight.retain(|&(woken_at, id)| {
            now < woken_at + context.election_timeout
                && groups.get(id).is_some_and(|group| !group.is_quiescent())
        });
        let limit = WAKES_IN_FLIGHT_MAX.min(self.in_flight.len() + WAKE_BATCH);
        while self.in_flight.len() < limit
            && let Some((_, id)) = self.waiting.pop_first()
        {
            if groups.get(id).is_some_and(|group| group.quiescence.needs_wake)
                && let Some(group) = groups.schedule(id)
            {
                group.refresh(now, &context.peers);
                group.instance.control().wake(now);
                self.in_flight.push_back((now, id));
            }
        }
    }
}

/// The finalizer of splitmix64.
pub(crate) fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    number ^ (number >> 31)
}
