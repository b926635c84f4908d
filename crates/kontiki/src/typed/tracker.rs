//! Follows the cluster's version through the applied entries, and feeds the negotiation.

use std::{sync::Arc, time::SystemTime};

use kontiki_raft::{Bytes, EntryId, Index, Membership, NodeId, Term};
use tokio::sync::watch;

use super::{
    FIRST_VERSION, Protocol, TypedMachine, TypedResponse,
    encoding::Founder,
    execute::Client,
    initial::InitialState,
    stamp::Stamp,
    versions::{Negotiation, Process, Stage, negotiate},
};
use crate::{Builder, api::feature_levels::LevelStatement, machine::snapshots::SessionCodec};

/// A typed state machine's side of the [negotiation](super::versions).
#[derive(Debug)]
#[expect(unnameable_types, reason = "it seals `TypedMachine`")]
pub struct VersionTracker {
    /// The cluster's version, which is replicated.
    pub(crate) version: u32,
    pub(crate) negotiation: watch::Sender<Negotiation>,
    /// The stage of `negotiation`, without its lock. `None` until the node has started.
    pub(crate) stage: Option<Stage>,
}

impl VersionTracker {
    pub(crate) fn new(offered: u32) -> Self {
        let negotiation = watch::Sender::new(Negotiation::new(offered));
        Self { version: FIRST_VERSION, negotiation, stage: None }
    }

    /// Sets the highest version that this node reports.
    pub(crate) fn hold(&self, offered: u32) {
        self.negotiation.send_modify(|it| it.hold(offered));
    }

    /// Returns the cluster's version as of the last applied entry.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns whether a command that requires `version` may be proposed now.
    #[must_use]
    pub fn admits(&self, version: u32) -> bool {
        self.negotiation.borrow().admits(version).is_ok()
    }

    /// Adds the `time` and the `seed` to an encoded command of `P`, if a node would do so now.
    #[must_use]
    pub fn stamp<P: Protocol>(&self, command: Bytes, time: SystemTime, seed: [u8; 32]) -> Bytes {
        let is_due = |since| self.negotiation.borrow().has_stamps(since);
        let is_stamped = P::TIME_AND_RANDOMNESS_SINCE.is_some_and(is_due);
        if is_stamped { Stamp::new(time, seed).attach(&command) } else { command }
    }

    /// Returns the next entry of the cluster's founding or version negotiation, and the value for
    /// `queried_in` once that entry is applied.
    #[must_use]
    pub fn negotiate(&self, me: NodeId, queried_in: Option<u64>) -> Option<(Bytes, u64)> {
        self.negotiation.borrow().next(me, Process::new(queried_in, false), &[])
    }

    /// Records the initial state before the first entry changes it. A node that has restored a
    /// snapshot does not need it.
    pub(crate) fn begin(&mut self, initial: impl FnOnce() -> Option<InitialState>) {
        if self.stage.is_none() {
            self.stage = Some(Stage::Empty);
            let initial = initial();
            self.negotiation.send_modify(|it| it.initial = initial);
        }
    }

    pub(crate) fn advance(&mut self, stage: Stage) {
        if self.stage < Some(stage) {
            self.stage = Some(stage);
            self.negotiation.send_modify(|it| it.advance(stage));
        }
    }

    pub(crate) fn on_founder(&self, founder: Founder) {
        self.negotiation.send_modify(|it| it.on_founder(founder));
    }

    pub(crate) fn on_statement(&self, at: Index, from: NodeId, statement: LevelStatement) {
        self.negotiation.send_modify(|it| it.on_statement(at, from, statement));
    }

    pub(crate) fn on_raise(&mut self, at: Index, version: u32) {
        self.version = self.version.max(version);
        self.negotiation.send_modify(|it| it.on_version(at, version));
    }

    /// Continues from a stored state whose initial version was decided.
    pub(crate) fn on_restore(&mut self, at: Index, version: u32) {
        self.version = version;
        self.stage = Some(Stage::Running);
        self.negotiation.send_modify(|it| it.on_restore(at, version));
    }

    pub(crate) fn on_members(&self, at: EntryId, membership: &Membership) {
        self.negotiation.send_modify(|it| it.on_members(at, membership));
    }
}

/// Enables client sessions, and starts the negotiation with the node.
pub(crate) fn configure<S: TypedMachine>(mut builder: Builder<S>) -> Builder<S> {
    let negotiation = &builder.machine.versions().negotiation;
    negotiation.send_modify(|it| it.me = builder.config.id);
    builder.extension = Some(Arc::new(Client::new(negotiation.subscribe(), None)));
    builder.reads_recovery_variables = true;
    builder.on_identified =
        |machine, id| machine.versions().negotiation.send_modify(|it| it.me = id);
    builder.on_start = |raft| {
        let negotiation = raft.client().negotiation.clone();
        let is_new = raft.watch().borrow().term == Term(0);
        let silent = raft.parts.silent_learners.clone();
        tokio::spawn(negotiate(raft.downgrade(), raft.identity().id, is_new, negotiation, silent));
    };
    let mut codec = SessionCodec::new();
    codec.to_cached = TypedResponse::to_cached;
    builder.sessions = Some(codec);
    builder
}
