//! Handles events from the worker threads and the transport.

use std::{io, time::Instant};

use kontiki_raft::{Body, Input, Message, NodeId, Rejection, SnapshotMeta, Timestamp};

use super::{Driver, WorkerEvent};
use crate::{
    Fault, Fence, ProposeError, StateMachine,
    error::with_causes,
    node_logic::{
        ApplyEvent, LogEvent, RequestId, WrittenSnapshot,
        lifecycle::history::{self, Comparison},
    },
    runtime::request::Request,
    transport::{Delivery, Notice},
};

impl<S: StateMachine> Driver<S> {
    pub(crate) fn on_internal(&mut self, now: Timestamp, event: WorkerEvent<S::Response>) {
        match event {
            WorkerEvent::Log(event) => self.on_log(now, event),
            WorkerEvent::Stored(event) => self.node.on_stored(now, event),
            WorkerEvent::Apply(event, done) => self.on_apply(now, event, done),
            WorkerEvent::Snapshot(result) => {
                if let Ok(WrittenSnapshot { meta, is_view: true }) = &result {
                    self.node.on_snapshot_view(meta.last.index);
                }
                let result = result.map(|written| written.meta);
                self.note_snapshot(result.as_ref());
                self.node.on_snapshot(now, result);
            }
            WorkerEvent::Panicked { part } => self.node.fail(Fault::Panicked { part }),
        }
    }

    fn on_log(&mut self, now: Timestamp, event: LogEvent) {
        let id = self.identity.id;
        match &event {
            LogEvent::Persisted { last: Some(last), .. } => {
                self.record(|meters| meters.on_persisted(now, *last));
            }
            LogEvent::Space { is_full: true } => {
                tracing::error!(
                    %id,
                    "disk is full, or the state machine has reached a limit; rejecting writes \
                     that need space until space is freed",
                );
            }
            LogEvent::Space { is_full: false } => {
                tracing::info!(
                    %id, "space is available again",
                );
            }
            _ => {}
        }
        self.node.on_log(now, event);
    }

    fn on_apply(&mut self, now: Timestamp, event: ApplyEvent<S::Response>, done: Instant) {
        match &event {
            ApplyEvent::Applied { upto, responses, .. } => {
                let before = done.elapsed();
                self.record(|meters| meters.on_applied(now, *upto, before));
                for (id, ..) in responses.iter().filter(|(id, ..)| *id != RequestId::UNCLAIMED) {
                    self.record(|meters| meters.on_answered(now, *id, before));
                }
            }
            ApplyEvent::Restored { meta, .. } => {
                tracing::info!(
                    id = %self.identity.id, index = %meta.last.index, "snapshot installed",
                );
                self.record(|meters| meters.on_restored());
            }
            ApplyEvent::NotFrozen(error) => self.note_snapshot(Err(error)),
            ApplyEvent::Durable(_)
            | ApplyEvent::SnapshotSize(_)
            | ApplyEvent::SessionMaintenance(_)
            | ApplyEvent::Hashed(_)
            | ApplyEvent::StateLost(_)
            | ApplyEvent::Skipped(_)
            | ApplyEvent::Failed(_) => {}
        }
        self.node.on_apply(now, event);
    }

    /// Logs and counts the result of writing a snapshot.
    fn note_snapshot(&mut self, result: Result<&SnapshotMeta, &io::Error>) {
        let id = self.identity.id;
        match result {
            Ok(meta) => tracing::info!(
                %id, index = %meta.last.index, "snapshot created",
            ),
            Err(error) => {
                tracing::error!(
                    %id, error = with_causes(error), "cannot create snapshot",
                );
            }
        }
        self.record(|meters| meters.on_snapshot_made(result.is_ok()));
    }

    pub(crate) fn on_message(&mut self, now: Timestamp, delivery: Delivery) {
        let Delivery { from, message, .. } = delivery;
        match self.check_leader(from, &message) {
            Comparison::Compatible => {}
            Comparison::Stale(cause) => return self.fence(cause),
            Comparison::Conflict => return self.dispute.raise(now, from),
        }
        self.commit_delay.on_message(now, from, &message);
        self.node.handle(now, Input::Message { from, message });
    }

    /// Checks a new leader before the core follows it. The logs of a rolled-back sole voter and its cluster
    /// can have different entries with equal IDs, which the core would take for a match.
    fn check_leader(&self, from: NodeId, message: &Message) -> Comparison {
        let is_new_leader = matches!(message.body, Body::AppendEntries(_))
            && self.node.soft_state().leader != Some(from);
        // The groups of a host cannot record a fence.
        if !is_new_leader || self.is_multi_group {
            return Comparison::Compatible;
        }
        history::on_other_leader(&self.node.status(), from, message.term)
    }

    fn fence(&mut self, cause: Fence) {
        let commit_index = self.node.status().commit_index;
        self.node.fail(Fault::Fenced { cause, commit_index });
    }

    /// Handles a custom transport's report that a peer has rejected this node.
    fn on_refused(&mut self, now: Timestamp, fault: Fault) {
        if let Fault::StoreChanged { peer, .. } = fault
            && !self.responses.is_conclusive(now, &self.node.status(), peer)
        {
            return self.dispute.raise(now, peer);
        }
        self.node.fail(fault);
    }

    pub(crate) fn on_notice(&mut self, now: Timestamp, notice: Notice) {
        let input = match notice {
            Notice::Fault(fault) => return self.node.fail(fault),
            Notice::Refused(fault) => return self.on_refused(now, fault),
            Notice::Fenced(cause) => return self.fence(cause),
            Notice::Disputed(peer) => return self.dispute.raise(now, peer),
            Notice::Enroll(enrollment, reply) => {
                let status = self.node.status();
                let Some(change) = enrollment.change(&status) else {
                    let changed = Rejection::MembershipChanged { now: status.membership_at };
                    return drop(reply.send(Err(ProposeError::Rejected(changed))));
                };
                let request = Request::ChangeMembership { change, promoted_within: None, reply };
                return self.on_request(now, request);
            }
            Notice::Hashes { from, hashes } => return self.node.on_hashes(from, hashes),
            Notice::Extension { from, extension } => Input::Extension { from, extension },
            Notice::SnapshotRefused(id) => return self.node.on_snapshot_refused(id),
            Notice::Exited(id) => Input::PeerExited { id },
            Notice::Unreachable(id) => Input::PeerUnreachable { id },
            Notice::NotSent(envelope) => Input::NotSent(envelope),
            Notice::SnapshotReceived { from, meta } => {
                let id = self.identity.id;
                tracing::info!(
                    %id, %from, index = %meta.last.index, "snapshot received",
                );
                self.record(|meters| meters.on_snapshot_received(from));
                Input::SnapshotReceived { from, meta }
            }
            Notice::SnapshotSent { to, session, sent } => {
                let (id, at) = (self.identity.id, sent.map(tracing::field::display));
                tracing::info!(
                    %id, %to, at, "snapshot transfer ended",
                );
                self.record(|meters| meters.on_snapshot_sent(to, sent.is_some()));
                Input::SnapshotSent { to, session, sent }
            }
            Notice::PeerStore { id, store } => Input::PeerStore { id, store },
        };
        self.node.handle(now, input);
    }
}
