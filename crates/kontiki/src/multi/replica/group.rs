//! One running group on a host: routes its messages, and charges it to the host's budgets.

use std::{sync::Arc, task::Waker, time::Duration};

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{
    AppendEntries, Body, Entry, EntryId, Envelope, Index, Input, Member, MemberRole, Membership,
    Message, NodeId, Payload, Proposal, Purpose, Role, StoreId, Term, Timestamp, VoteKind,
};

use super::{
    commit_updates::CommitUpdates,
    instance::{GroupFiles, Instance, Outputs, TransferOrder},
    placement,
    quiescence::Quiescence,
    snapshot_slots::SnapshotSlots,
};
use crate::{
    Fault,
    multi::{
        HostEvent, Placement,
        api::{events::Subscribers, handle::AnyRaft},
        log_writer::{Admission, Hold, LogRequest},
        memory::{Account, Charge, MemoryBudget},
        net::{
            peers::Peers,
            transfers::Transfers,
            wire::{GroupMessage, Route},
        },
    },
    node_logic::lifecycle::space,
    runtime::event_loop::Next,
};

/// Routes to former members that are kept, because they may still lead or need their removal.
const FORMER_ROUTES_MAX: usize = 8;

/// The state that the groups of a host share.
pub(crate) struct Context {
    pub(crate) heartbeat_interval: Duration,
    pub(crate) election_timeout: Duration,
    pub(crate) is_quiescence_enabled: bool,
    pub(crate) memory: MemoryBudget,
    pub(crate) is_full: bool,
    pub(crate) admission: Admission,
    /// Whether the log has exceeded the storage stall timeout.
    pub(crate) is_stalled: bool,
    pub(crate) peers: Peers,
    pub(crate) transfers: Transfers,
    pub(crate) snapshot_slots: SnapshotSlots,
    pub(crate) log: Vec<LogRequest>,
    /// Holds only jobs between two turns.
    pub(crate) outputs: Outputs,
    pub(crate) totals: Usage,
    pub(crate) subscribers: Subscribers,
}

/// The sums over any number of groups.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) running: usize,
    pub(crate) quiescent: usize,
    pub(crate) leaders: usize,
    pub(crate) witnesses: usize,
    pub(crate) degraded: usize,
    pub(crate) single_copy_entries: u64,
    /// The replicas that have a leader, and are still applying the log that they had at startup.
    pub(crate) replaying: usize,
}

impl Usage {
    /// Replaces one group's share.
    fn update(&mut self, share: &mut Self, new: Self) {
        let old = std::mem::replace(share, new);
        self.running = self.running + new.running - old.running;
        self.quiescent = self.quiescent + new.quiescent - old.quiescent;
        self.leaders = self.leaders + new.leaders - old.leaders;
        self.witnesses = self.witnesses + new.witnesses - old.witnesses;
        self.degraded = self.degraded + new.degraded - old.degraded;
        self.single_copy_entries =
            self.single_copy_entries + new.single_copy_entries - old.single_copy_entries;
        self.replaying = self.replaying + new.replaying - old.replaying;
    }
}

pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) cluster: u64,
    pub(crate) node: NodeId,
    pub(crate) instance: Box<dyn Instance>,
    /// Keeps the request queue open without the application's handles.
    _handle: Arc<dyn AnyRaft>,
    pub(crate) files: GroupFiles,
    /// The latest membership, which may be uncommitted.
    pub(crate) membership: Arc<Membership>,
    /// The latest membership that is known to be committed.
    pub(crate) committed: Option<(EntryId, Arc<Membership>)>,
    /// A membership with a lower `next_id` is from before the group was recovered.
    pub(crate) founding_next_id: NodeId,
    routes: Vec<(NodeId, HostId)>,
    pub(crate) quiescence: Quiescence,
    pub(crate) hold: Hold,
    /// The term of the latest balancing transfer, and when to retry it if that term has not ended.
    pub(crate) balancing_attempt: Option<(Term, Timestamp)>,
    /// When this leader last proposed to replace a member on a lost host.
    pub(crate) replacement_started_at: Option<Timestamp>,
    /// The leader of the latest [`HostEvent::LeaderChanged`], and its term.
    reported_leader: Option<(HostId, Term)>,
    commit_updates: CommitUpdates,
    usage: Usage,
    memory: Charge,
}

impl Group {
    pub(crate) fn new(
        id: GroupId,
        cluster: u64,
        instance: Box<dyn Instance>,
        handle: Arc<dyn AnyRaft>,
        files: GroupFiles,
    ) -> Self {
        let status = instance.core().status();
        let (node, membership) = (status.id, Arc::new(status.membership.clone()));
        let mut group = Self {
            id,
            cluster,
            node,
            instance,
            _handle: handle,
            files,
            membership: Arc::clone(&membership),
            committed: None,
            founding_next_id: NodeId(0),
            routes: Vec::new(),
            quiescence: Quiescence::default(),
            hold: Hold::None,
            balancing_attempt: None,
            replacement_started_at: None,
            reported_leader: None,
            commit_updates: CommitUpdates::default(),
            usage: Usage::default(),
            memory: Charge::default(),
        };
        group.instance.control().share_host();
        group.set_members(membership);
        group
    }

    pub(crate) fn route_to(&self, to: NodeId) -> Route {
        Route { group: self.id, cluster: self.cluster, from: self.node, to }
    }

    pub(crate) fn host_of(&self, node: NodeId) -> Option<HostId> {
        self.routes.iter().find(|(id, _)| *id == node).map(|(_, host)| *host)
    }

    pub(crate) fn has_route_to(&self, host: HostId) -> bool {
        self.routes.iter().any(|(_, known)| *known == host)
    }

    /// The other members and their hosts.
    pub(crate) fn others(&self) -> impl Iterator<Item = (NodeId, HostId)> {
        let others = self.membership.members.iter().filter(|member| member.id != self.node);
        others.filter_map(|member| Some((member.id, self.host_of(member.id)?)))
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.instance.soft_state().role == Role::Leader
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.instance.core().is_witness()
    }

    /// Reports the exit of a member. This takes effect before the next poll, so that a pre-vote
    /// in the same turn is not rejected.
    pub(crate) fn on_member_exited(&mut self, now: Timestamp, id: NodeId) {
        self.instance.control().note_peer_exited(now, id);
    }

    /// Whether the latest or the committed membership has a member on `host`.
    pub(crate) fn has_member_on(&self, host: HostId) -> bool {
        let committed = self.committed.iter().map(|(_, membership)| membership);
        committed.chain([&self.membership]).any(|it| placement::member_on(it, host).is_some())
    }

    /// Whether no membership change is in progress.
    pub(crate) fn is_settled(&self) -> bool {
        let status = self.instance.core().status();
        status.membership_at.index <= status.commit_index && !status.membership.is_joint()
    }

    fn leader_host(&self) -> Option<HostId> {
        self.host_of(self.instance.soft_state().leader?)
    }

    pub(crate) fn placement(&self) -> Placement {
        let is_learner = |member: &Member| matches!(member.role, MemberRole::Learner { .. });
        let hosts = |is_selected: &dyn Fn(&Member) -> bool| {
            let members = self.membership.members.iter().filter(|it| is_selected(it));
            let mut hosts: Vec<_> = members.filter_map(placement::host_of).collect();
            hosts.sort_unstable();
            hosts
        };
        Placement {
            voters: hosts(&|it| !it.is_witness() && !is_learner(it)),
            learners: hosts(&|it| !it.is_witness() && is_learner(it)),
            witnesses: hosts(&Member::is_witness),
            leader: self.leader_host(),
        }
    }

    /// Repeats the latest [`HostEvent::LeaderChanged`] if it named a leader.
    pub(crate) fn known_leader_event(&self) -> Option<HostEvent> {
        let (leader, term) = self.reported_leader?;
        Some(HostEvent::LeaderChanged { group: self.id, leader: Some(leader), term })
    }

    fn report_leader(&mut self, subscribers: &mut Subscribers) {
        let (leader, term) = (self.leader_host(), self.instance.soft_state().term);
        let current = leader.map(|host| (host, term));
        if std::mem::replace(&mut self.reported_leader, current) != current {
            subscribers.emit(&HostEvent::LeaderChanged { group: self.id, leader, term });
        }
    }

    /// Checks the sender of a message. Returns `false` if its host has lost its data directory.
    pub(crate) fn admit(
        &mut self,
        now: Timestamp,
        from: NodeId,
        host: HostId,
        store: StoreId,
    ) -> bool {
        // Replicas are created only for committed members, so the sender knows its host better than
        // an uncommitted membership does.
        if self.host_of(from) != Some(host) {
            self.set_route(from, host);
        }
        let Some(member) = self.membership.member(from) else { return true };
        if member.store == Some(store) || placement::host_of(member) != Some(host) {
            return true;
        }
        if member.store.is_none() {
            self.instance.handle(now, Input::PeerStore { id: from, store });
        }
        member.store.is_none()
    }

    pub(crate) fn on_message(
        &mut self,
        now: Timestamp,
        from: NodeId,
        message: Message,
        context: &mut Context,
    ) {
        self.quiescence.on_message(now, &message.body);
        let Some(account) = self.account_for(&message.body, context) else { return };
        match message.body {
            Body::Propose(proposals) => {
                self.on_proposals(now, (from, message.term), proposals, &context.memory);
            }
            Body::RequestVote(request) if request.kind == VoteKind::PreVote => {
                self.on_pre_vote(now, from, message, &mut context.peers);
            }
            _ => self.instance.handle(now, Input::Message { from, message }),
        }
        context.memory.update(&mut self.memory, self.instance.memory_bytes(), account);
    }

    /// Returns `None` for entries that must be dropped for lack of memory. The leader resends them.
    fn account_for(&self, body: &Body, context: &Context) -> Option<Account> {
        let Body::AppendEntries(append) = body else { return Some(Account::Shared) };
        // Elections and membership changes must not depend on memory.
        let is_command = |it: &Payload| matches!(it, Payload::Command(_) | Payload::Session(_));
        let commands = append.entries.iter().filter(|entry| is_command(&entry.payload));
        match commands.map(Entry::byte_len).sum() {
            0 => Some(Account::Shared),
            _ if self.hold != Hold::None && !self.must_shrink_with(append, context) => None,
            bytes => context.memory.admit_entries(&self.memory, bytes),
        }
    }

    /// Whether a held replica needs these entries, because only a smaller state can be snapshotted,
    /// or because a deletion must free space on the disk.
    fn must_shrink_with(&self, append: &AppendEntries, context: &Context) -> bool {
        if !context.is_full && !self.instance.lacks_snapshot_space(Index(u64::MAX)) {
            return false;
        }
        let needs_no_space = self.instance.needs_no_space();
        let frees_space = |entry: &Entry| space::frees_space(&entry.payload, needs_no_space);
        // A deletion can be in a later message, which the leader sends only after this one. Entries
        // wait for it in memory, so a replica accepts them only if the quorum may depend on it.
        let is_other = |voter| voter != self.node && self.is_reachable(voter, &context.peers);
        append.entries.iter().any(frees_space)
            || append.commit <= self.instance.core().status().durable_index
            || !self.membership.has_quorum(is_other)
    }

    /// Handles forwarded proposals. Those that exceed the allowance are rejected with `Busy`.
    fn on_proposals(
        &mut self,
        now: Timestamp,
        (from, term): (NodeId, Term),
        mut proposals: Vec<Proposal>,
        memory: &MemoryBudget,
    ) {
        let mut allowance = memory.allowance(&self.memory);
        let count = proposals.iter().take_while(|it| allowance.take(it.command.len())).count();
        let rejected = proposals.split_off(count);
        let event =
            |it| Input::Message { from, message: Message { term, body: Body::Propose(it) } };
        self.instance.handle(now, event(proposals));
        if !rejected.is_empty() {
            self.instance.control().throttle(true);
            self.instance.handle(now, event(rejected));
            self.instance.control().throttle(false);
        }
    }

    fn set_route(&mut self, node: NodeId, host: HostId) {
        self.routes.retain(|(id, _)| *id != node);
        self.routes.push((node, host));
        let is_former = |(id, _): &(NodeId, HostId)| self.membership.member(*id).is_none();
        if self.membership.members.len() + FORMER_ROUTES_MAX < self.routes.len()
            && let Some(oldest) = self.routes.iter().position(is_former)
        {
            self.routes.remove(oldest);
        }
    }

    fn set_members(&mut self, membership: Arc<Membership>) {
        self.membership = membership;
        for member in &Arc::clone(&self.membership).members {
            if let Some(host) = placement::host_of(member) {
                self.set_route(member.id, host);
            }
        }
    }

    pub(crate) fn turn(&mut self, waker: &Waker, context: &mut Context) -> Next {
        let span = self.files.span().clone();
        let _entered = span.enter();
        if self.memory.is_in_transit() {
            self.instance.release_memory();
            let bytes = self.instance.memory_bytes();
            context.memory.update(&mut self.memory, bytes, Account::Shared);
        }
        self.instance.set_allowance(context.memory.allowance(&self.memory));
        self.instance.control().set_write_window(context.admission.write_window());
        let is_full =
            context.is_full || context.admission.is_exhausted() || self.hold == Hold::Lasting;
        let now = self.instance.poll(waker, is_full, &mut context.outputs);
        context.admission.charge(&context.outputs.log);
        let has_sent_append = self.dispatch(now, context);
        self.report_leader(&mut context.subscribers);
        self.check_retirement();
        if context.is_stalled && self.is_leader() {
            self.instance.control().step_down(now);
        }
        self.update_quiescence(now, has_sent_append, context);
        // This may accept one more request, so it comes before the charge.
        let next = self.instance.next(waker);
        self.charge(context);
        match next {
            Next::Wait(_) if self.commit_updates.needs_turn() => Next::Again,
            next => next,
        }
    }

    /// Passes the outputs to the shared resources. Returns whether they include an append request.
    fn dispatch(&mut self, now: Timestamp, context: &mut Context) -> bool {
        let Context { outputs, peers, transfers, snapshot_slots, log, .. } = context;
        if let Some(membership) = outputs.membership.take() {
            peers.add_member_stores(&membership);
            self.set_members(membership);
        }
        if std::mem::take(&mut outputs.needs_snapshot_slot) {
            snapshot_slots.request(self.id);
        }
        log.extend(outputs.log.drain(..).map(|job| LogRequest::Job(self.id, job)));
        let is_responding = self.instance.is_responding();
        let mut has_sent_append = false;
        let mut send = |group: &mut Self, envelope: Envelope| {
            has_sent_append |= matches!(envelope.message.body, Body::AppendEntries(_));
            group.send(now, envelope, peers);
        };
        for envelope in outputs.messages.drain(..) {
            if let Some(envelope) = self.commit_updates.filter(envelope, is_responding) {
                send(self, envelope);
            }
        }
        for update in self.commit_updates.release(is_responding) {
            send(self, update);
        }
        if !outputs.hashes.is_empty() {
            let hashes = std::mem::take(&mut outputs.hashes);
            for (to, host) in self.others().filter(|(id, _)| !self.membership.is_witness(*id)) {
                peers.send_control(host, self.route_to(to), GroupMessage::Hashes(hashes.clone()));
            }
        }
        for (to, extension) in outputs.extensions.drain(..) {
            let Some(host) = self.host_of(to) else { continue };
            peers.send_control(host, self.route_to(to), GroupMessage::Extension(extension));
        }
        for order in outputs.transfers.drain(..) {
            match order {
                TransferOrder::Send(transfer) => {
                    let (route, host) = (self.route_to(transfer.to), self.host_of(transfer.to));
                    transfers.send(now, route, host, transfer, self.files.clone());
                }
                TransferOrder::Cancel(to, session) => transfers.cancel(self.route_to(to), session),
            }
        }
        has_sent_append
    }

    /// Sends a message, or drops it if its connection is down or full. Raft resends what it needs.
    fn send(&mut self, now: Timestamp, Envelope { to, message }: Envelope, peers: &mut Peers) {
        let dropped = match self.host_of(to) {
            Some(host) => peers.send_raft(host, self.route_to(to), message),
            None => Some(message),
        };
        let Some(message) = dropped else { return };
        if message.body.purpose() == Purpose::Propose {
            self.instance.handle(now, Input::NotSent(Envelope { to, message }));
        }
        self.instance.handle(now, Input::PeerUnreachable { id: to });
    }

    /// Stops the replica once its removal or the group's deletion is committed.
    fn check_retirement(&mut self) {
        if let Some(committed) = self.instance.committed_membership()
            && self.founding_next_id <= committed.1.next_id
        {
            self.committed = Some(committed);
        }
        let Some((_, committed)) = &self.committed else { return };
        if placement::is_deleted(committed) {
            self.instance.fail(Fault::Deleted);
        } else if committed.has_removed(self.node) && !self.is_leader() {
            self.instance.fail(Fault::Removed);
        }
    }

    /// Updates the host's totals. A group loses its cache while the host is over its memory budget.
    fn charge(&mut self, context: &mut Context) {
        if context.memory.must_evict(&self.memory, self.instance.memory_bytes()) {
            self.instance.release_memory();
        }
        let core = self.instance.core();
        context.memory.update(&mut self.memory, self.instance.memory_bytes(), Account::Shared);
        let (quiescent, leaders) = (core.is_quiescent().into(), self.is_leader().into());
        let replaying = (self.instance.is_replaying() && self.reported_leader.is_some()).into();
        let redundancy = core.redundancy();
        let usage = Usage {
            running: 1,
            quiescent,
            leaders,
            witnesses: core.is_witness().into(),
            degraded: redundancy.is_degraded.into(),
            single_copy_entries: redundancy.single_copy_entries,
            replaying,
        };
        context.totals.update(&mut self.usage, usage);
    }

    /// Releases the group's shared resources before it stops.
    pub(crate) fn leave(&mut self, context: &mut Context) {
        context.totals.update(&mut self.usage, Usage::default());
        context.memory.update(&mut self.memory, 0, Account::Shared);
        context.transfers.remove_group(self.id);
        self.wake_followers(&mut context.peers);
    }
}
