//! Turns a replica into the founder of its group's successor.
//!
//! ```text
//!   Running ─► Stopped ─► inspected ─► new identity ─► new membership ─► Running
//!                                      in the registry  in the log
//! ```
//!
//! A crash between the two writes leaves the new cluster ID with the old membership, which has no
//! quorum until the recovery is repeated. In the opposite order, the replica would be a quorum of
//! its own under the old cluster ID.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use kontiki_log::shared::{GroupId, HostId, ReplicaSpec};
use kontiki_raft::{
    Bytes, EntryId, ForcePlan, Member, MemberRole, NodeId, Recovered, Term, Timestamp,
};
use tokio::sync::oneshot;

use super::{Engine, Input, Reply, lifecycle::Stage};
use crate::{
    Fault, GroupError, HostEvent, StartError,
    multi::{
        Pool, RecoveryReport,
        api::machines::{Kind, OpenParts},
        log_writer::LogRequest,
        replica::{lineage, placement},
    },
    node_logic::Start,
};

/// A recovery that has not changed anything yet.
pub(super) struct Recovery {
    pub(super) hosts: Vec<HostId>,
    pub(super) report: oneshot::Sender<RecoveryReport>,
    pub(super) reply: Reply,
}

/// The durable log and state of a replica that is not running.
pub(crate) struct Survivor {
    pub(in crate::multi) recovered: Recovered,
    pub(in crate::multi) start: Start,
}

impl Engine {
    /// Stops the replica of `cluster`, which is then inspected instead of opened.
    pub(super) fn begin_recovery(
        &mut self,
        now: Timestamp,
        (group, cluster): (GroupId, u64),
        recovery: Recovery,
    ) {
        let (timeout, is_full) = (self.context.election_timeout, self.context.is_full);
        let listing = self.setup.directory.get(group);
        let error = match (listing, self.schedule(now, group)) {
            (Err(error), _) => error,
            (Ok(_), None) => GroupError::Opening(group),
            // A concurrent call may have recovered the group.
            (_, Some(it)) if it.cluster != cluster || it.has_live_leader(now, timeout) => {
                GroupError::HasQuorum(group)
            }
            _ if is_full => GroupError::NoSpace,
            (_, Some(running)) => {
                running.instance.fail(Fault::Shutdown);
                self.setup.directory.set(group, Err(GroupError::Opening(group)));
                self.context.subscribers.emit(&HostEvent::ReplicaStopped { group });
                self.entry(group).recovery = Some(Box::new(recovery));
                return;
            }
        };
        drop(recovery.reply.send(Err(error)));
    }

    /// Determines how much of the replica's state would survive a restart.
    pub(super) fn inspect(&mut self, kind: Arc<dyn Kind>, parts: OpenParts) {
        let (group, inbox) = (parts.spec.group, self.setup.inbox.clone());
        let span = parts.occupancy.span.clone();
        let inspect = move || {
            catch_unwind(AssertUnwindSafe(|| kind.inspect(parts)))
                .unwrap_or_else(|_| Err(StartError::Machine(io::Error::other("it panicked"))))
        };
        let job = move || inbox.push(Input::Inspected(group, Box::new(span.in_scope(inspect))));
        self.context.outputs.jobs.push((Pool::Open, Box::new(job)));
    }

    pub(super) fn on_inspected(&mut self, group: GroupId, result: Result<Survivor, StartError>) {
        let Some(recovery) = self.entry(group).recovery.take() else {
            let error = self.entries[&group].retirement_error();
            return self.close(group, error.unwrap_or(GroupError::Superseded(group)), None);
        };
        let error = match result {
            Ok(survivor) if survivor.start.position.has_state => {
                return self.recover(group, &survivor, *recovery);
            }
            Ok(_) => GroupError::NoState(group),
            Err(source) => GroupError::Open { group, source: Arc::new(source) },
        };
        drop(recovery.reply.send(Err(error)));
        self.load(group);
    }

    fn recover(&mut self, group: GroupId, survivor: &Survivor, recovery: Recovery) {
        let (random, identity) = (self.setup.random(), self.identity);
        let entry = self.entry(group);
        let plan = survivor.plan();
        let old = &plan.old_membership;
        let own = old.member(entry.spec.node).filter(|_| !placement::is_deleted(old));
        let founder = Member {
            id: entry.spec.node,
            role: MemberRole::Voter,
            address: placement::address_of(identity.host),
            store: Some(identity.store),
            context: own.map_or_else(Bytes::new, |member| member.context.clone()),
        };
        let marker = lineage::marker(Some(&entry.spec), old.next_id, random);
        let genesis = Arc::new(lineage::genesis(founder, marker));
        let membership = lineage::first_membership(&genesis, &recovery.hosts);
        let batch = plan.write(entry.spec.node, membership);
        let report = survivor.report(entry.spec.node, &plan);
        tracing::warn!(group = group.0, %report, "recovering a group without a quorum");
        drop(recovery.report.send(report));

        entry.cluster = placement::cluster_id(group, &entry.spec.kind, &genesis);
        entry.spec = ReplicaSpec { genesis, ..entry.spec.clone() };
        entry.stage = Stage::Loading { is_new: false };
        let request = LogRequest::Recover(entry.spec.clone(), batch);
        self.context.log.push(request);
        self.open(group, false, recovery.reply);
    }
}

impl Survivor {
    fn plan(&self) -> ForcePlan {
        // A persistent state machine stores only the index. The term in `position` is the log's.
        let applied = EntryId { index: self.start.position.applied.index, term: Term(0) };
        let applied = (!self.start.is_in_memory).then_some(applied);
        ForcePlan::new(&self.recovered, applied, self.start.newest.as_ref())
    }

    fn report(&self, node: NodeId, plan: &ForcePlan) -> RecoveryReport {
        let others = plan.old_membership.members.iter().filter(|member| member.id != node);
        let mut left_behind: Vec<HostId> = others.filter_map(placement::host_of).collect();
        left_behind.sort_unstable();
        let first_lost = plan.membership_at.index;
        let damaged = self.recovered.damaged.as_ref();
        RecoveryReport {
            last: plan.kept,
            declared_committed: plan.declared_committed,
            damaged: damaged.map(|it| first_lost..=first_lost.max(*it.end())),
            left_behind,
        }
    }
}
