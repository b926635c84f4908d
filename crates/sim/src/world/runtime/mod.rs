//! Runs a node's production driver, in place of the event loop, worker threads and sockets.
//!
//! This module delivers the driver's inputs, checks what each turn submits to its resources, and
//! schedules the results with simulated delays.

pub(crate) mod apply;
pub(crate) mod backups;
pub(crate) mod calls;
mod compare;
mod deadlines;
mod extensions;
#[cfg(feature = "store")]
pub(crate) mod kv;
mod log_writer;
mod members;
mod restore;
pub(crate) mod snapshots;
mod start;

use std::time::Duration;

use kontiki::{
    Fault,
    unstable::{ApplyJob, LogJob, remove_fallback, remove_snapshots_upto},
};
use kontiki_raft::{Body, Bytes, Envelope, Input, LogWrite, Message, NodeId, Purpose, Role};

use crate::{
    kernel::{Stream, nanos},
    report::trace::{Detail, Fate, Note, Summary, Undelivered},
    stepped::Output,
    workload::command::command_of,
    world::{
        Checked, World,
        connections::Passage,
        encode,
        machine::SimMachine,
        network::Arrivals,
        node::{NO_MESSAGE, Node, NodeEvent, Process},
        place,
    },
};

impl World {
    pub(crate) fn node(&self, id: NodeId) -> &Node {
        &self.nodes[place(id)]
    }

    pub(crate) fn node_mut(&mut self, id: NodeId) -> &mut Node {
        &mut self.nodes[place(id)]
    }

    pub(crate) fn process(&mut self, id: NodeId) -> Checked<&mut Process> {
        self.nodes[place(id)].process.as_mut().ok_or_else(|| format!("{id} is down"))
    }

    pub(crate) fn incarnation(&self, id: NodeId) -> u64 {
        self.node(id).process.as_ref().map_or(0, |process| process.incarnation)
    }

    /// Returns a fresh RNG key for this node.
    pub(crate) fn count(&mut self, id: NodeId) -> u64 {
        let node = self.node_mut(id);
        node.other_count += 1;
        node.other_count
    }

    /// Delivers an event. It is queued if the node is paused, and dropped if its process has ended.
    pub(crate) fn dispatch(&mut self, id: NodeId, what: NodeEvent) -> Checked {
        let incarnation = self.incarnation(id);
        if incarnation == 0 {
            if let NodeEvent::Arrives { from, number, .. } = what {
                self.note_undelivered(from, id, number, Undelivered::Down);
            }
            return Ok(());
        }
        if what.incarnation().is_some_and(|meant| meant != incarnation) {
            return Ok(());
        }
        if let Some(held) = &mut self.node_mut(id).held {
            held.push(what);
            return Ok(());
        }
        self.take(id, what)?;
        self.finish(id)?;
        self.check_overdue()
    }

    /// Delivers all events queued during a pause, and then polls the node once.
    pub(crate) fn dispatch_all(&mut self, id: NodeId, held: Vec<NodeEvent>) -> Checked {
        let incarnation = self.incarnation(id);
        for what in held {
            if what.incarnation().is_none_or(|meant| meant == incarnation) {
                self.take(id, what)?;
            }
        }
        self.finish(id)
    }

    fn take(&mut self, id: NodeId, what: NodeEvent) -> Checked {
        match what {
            NodeEvent::Arrives { from, store, bytes, number } => {
                if !self.network.delivers(from, id) {
                    self.note_undelivered(from, id, number, Undelivered::Cut);
                    return Ok(());
                }
                let incarnations = [self.incarnation(from), self.incarnation(id)];
                match self.network.connections.pass(self.now, from, id, incarnations) {
                    Passage::Delivered => {}
                    Passage::DelayedUntil(at) => {
                        self.schedule(at, id, NodeEvent::Arrives { from, store, bytes, number });
                        return Ok(());
                    }
                    Passage::Dropped => {
                        self.note_undelivered(from, id, number, Undelivered::Cut);
                        return Ok(());
                    }
                }
                if !self.meet(id, from, store)? {
                    self.note_undelivered(from, id, number, Undelivered::Stranger);
                    return Ok(());
                }
                self.deliver(id, from, number, bytes)
            }
            NodeEvent::Event { event, .. } => self.handle(id, event),
            NodeEvent::PeerExited { peer, .. } => self.on_peer_exited(id, peer),
            NodeEvent::Asked { number, asked, .. } => self.on_asked(id, number, asked),
            NodeEvent::Timer { .. } => {
                let now = self.now;
                self.process(id)?.timer.take_if(|timer| *timer <= now);
                Ok(())
            }
            NodeEvent::Synced { .. } => self.step_log(id),
            NodeEvent::Applied { .. } => self.on_applied(id),
            NodeEvent::StoredRead { read, .. } => self.on_stored_read(id, *read),
            NodeEvent::FillSpare { .. } => self.on_fill_spare(id),
            NodeEvent::RetryWrite { .. } => {
                self.process(id)?.is_retrying_write = false;
                self.maybe_step_log(id)
            }
            NodeEvent::IdleLog { .. } => {
                self.process(id)?.awaits_idle_log = false;
                self.maybe_record_log_end(id)
            }
            NodeEvent::StoreFlush { .. } => self.on_store_flush(id),
            NodeEvent::RetryRestore { .. } => self.on_retry_restore(id),
            NodeEvent::ExpiryCheck { .. } => self.on_expiry_check(id),
            NodeEvent::SnapshotMade { .. } => self.on_snapshot_made(id),
            NodeEvent::BulkSilence { connection, deliveries, .. } => {
                self.on_bulk_silence(id, connection, deliveries)
            }
            NodeEvent::BulkWritten { connection, .. } => self.on_bulk_written(id, connection),
            NodeEvent::Bulk { from, bulk } => self.on_bulk(id, from, *bulk),
        }
    }

    /// Decodes a frame that has reached `id`, and passes it to the node.
    fn deliver(&mut self, id: NodeId, from: NodeId, number: u64, bytes: Bytes) -> Checked {
        self.recorder.borrow_mut().bytes(&bytes);
        if let Ok(hashes) = kontiki::codec::decode_hashes(bytes.clone()) {
            let now = self.now;
            let process = self.process(id)?;
            process.node.on_hashes(process.clock.at(now), from, hashes);
            return Ok(());
        }
        if let Ok(extension) = kontiki::codec::decode_extension(bytes.clone()) {
            let now = self.now;
            let process = self.process(id)?;
            process.node.handle(process.clock.at(now), Input::Extension { from, extension });
            return Ok(());
        }
        let message = kontiki::codec::decode(bytes)
            .map_err(|error| format!("{id} cannot decode a message from {from}: {error}"))?;
        let envelope = Envelope { to: id, message };
        self.note(Note::Delivered(Summary::new(number, from, &envelope)));
        self.handle_message(id, from, envelope.message)
    }

    pub(crate) fn handle(&mut self, id: NodeId, event: Input) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        process.node.handle(process.clock.at(now), event);
        Ok(())
    }

    /// Checks that a node adopts a higher term (§5.1). Only vote requests may be ignored, under
    /// leader stickiness (thesis §4.2.3), and the requests that a non-member forwards.
    fn handle_message(&mut self, id: NodeId, from: NodeId, message: Message) -> Checked {
        let term = message.term;
        let is_vote = matches!(message.body, Body::RequestVote(_));
        let is_forwarded = matches!(message.body.purpose(), Purpose::Propose | Purpose::Ask);
        let is_foreign =
            is_forwarded && self.process(id)?.node.status().membership.member(from).is_none();
        self.handle(id, Input::Message { from, message })?;
        let state = self.process(id)?.node.status().soft_state;
        if !is_vote && !is_foreign && state.term < term && state.role != Role::Stopped {
            return Err(format!(
                "{id} stayed in term {} after a message from term {term}",
                state.term
            ));
        }
        Ok(())
    }

    /// Runs a turn of the driver, checks and schedules its outputs, and sets its timer.
    pub(crate) fn finish(&mut self, id: NodeId) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        // The checkers see the whole turn before any of it takes effect.
        let mut outputs = Vec::new();
        process.node.turn(process.clock.at(now), &mut |output| outputs.push(output));
        // Record writes before running the checks, so that the trace shows the offending one.
        for output in &outputs {
            match output {
                Output::Log(LogJob::Write(LogWrite { batch, .. })) => {
                    let state = self.process(id)?.node.status().soft_state;
                    let leads = (state.role == Role::Leader).then_some(state.term);
                    let note = Note::wrote(id, batch);
                    self.recorder.borrow_mut().note_with(note, Detail::Write(batch));
                    self.invariants.on_write(id, batch, leads)?;
                    self.assert_appended_in_time(id, &batch.entries, leads)?;
                    if let Some(term) = leads {
                        self.assert_uncommitted_bytes(id, term, &batch.entries)?;
                    }
                }
                Output::SoftState(state) => self.note(Note::became(id, *state)),
                _ => {}
            }
        }
        self.observe(id)?;
        for output in outputs {
            self.on_output(id, output)?;
        }
        self.poll_backup(id)?;
        self.assert_answered(id)?;
        self.assert_deadlines(id)?;
        self.assert_no_conflict(id)?;
        self.set_timer(id)
    }

    fn observe(&mut self, id: NodeId) -> Checked {
        let process = self.nodes[place(id)].process.as_ref();
        let Some(process) = process else { return Ok(()) };
        let (now, status) = (self.now, process.node.status());
        let lease = status.lease_until.map(|until| process.clock.when(until));
        let commits = self.invariants.is_ahead(&status);
        if commits {
            self.note(Note::Committed { node: id, upto: status.commit_index });
        }
        self.invariants.observe(&status)?;
        self.invariants.observe_redundancy(&status, &process.node.core().redundancy())?;
        self.observe_lease(id, lease.filter(|&until| now < until))?;
        if commits { self.record_commits() } else { Ok(()) }
    }

    /// Passes the newly committed entries to the models.
    pub(super) fn record_commits(&mut self) -> Checked {
        for entry in self.invariants.take_newly_committed() {
            self.commit_times.push(self.now);
            self.model.commit(&entry)?;
            if let Some(application) = &self.application {
                application.on_commit(&entry)?;
            }
            if let Some(command) = command_of(&entry) {
                self.requests.on_committed(command.request, entry.id)?;
                self.committed_commands.push(command.request);
            }
        }
        Ok(())
    }

    fn set_timer(&mut self, id: NodeId) -> Checked {
        let (now, lateness) = (self.now, nanos(self.setup.timer_lateness));
        let count = self.count(id);
        let late = match lateness {
            0 => 0,
            _ => self.dice.below(lateness, Stream::Timer, id.get(), count),
        };
        let process = self.process(id)?;
        let Some(deadline) = process.node.next_deadline() else { return Ok(()) };
        let when = process.clock.when(deadline).max(now);
        // An existing timer rechecks the deadline when it fires.
        if process.timer.is_none_or(|timer| when < timer) {
            process.timer = Some(when);
            let incarnation = process.incarnation;
            self.schedule(when + late, id, NodeEvent::Timer { incarnation });
        }
        Ok(())
    }

    fn check_overdue(&self) -> Checked {
        let now = self.now();
        self.requests.overdue(now, |id| {
            let node = self.node(id);
            node.held.is_some() || now < node.resumed + Duration::from_secs(3)
        })
    }

    // ------------------------------------------------------------------------- outputs

    fn on_output(&mut self, id: NodeId, output: Output<SimMachine>) -> Checked {
        match output {
            Output::Send(envelope) => self.send(id, &envelope),
            Output::ReadStored(read) => {
                let delay = self.stored_read_delay(id);
                let (incarnation, read) = (self.incarnation(id), Box::new(read));
                self.schedule(self.now + delay, id, NodeEvent::StoredRead { incarnation, read });
                Ok(())
            }
            Output::Log(job) => {
                if let LogJob::Purge(upto) = &job {
                    self.process(id)?.purge_asked = upto.index;
                }
                self.submit_log(id, job)
            }
            Output::Apply(ApplyJob::Apply { .. }) if self.is_witness(id) => {
                Err(format!("witness {id} applied entries or a snapshot"))
            }
            Output::Apply(job) => {
                if let ApplyJob::Apply { what, waiters } = &job {
                    self.check_apply(id, what, waiters)?;
                }
                self.submit_apply(id, job)
            }
            Output::SendSnapshot(it) if self.invariants.is_witness_for(id, it.to) => {
                Err(format!("{id} sent a snapshot to witness {}", it.to))
            }
            Output::SendSnapshot(transfer) => self.begin_transfer(id, transfer),
            Output::CancelSnapshot(to, session) => self.cancel_transfer(id, to, session),
            Output::SendHashes(hashes) => self.send_hashes(id, &hashes),
            Output::SendExtension(to, extension) => self.send_extension(id, to, &extension),
            Output::SettleSnapshots(durable) => {
                self.process(id)?.snapshots.settle(durable);
                Ok(())
            }
            Output::RemoveSnapshots(upto) => {
                remove_snapshots_upto(&self.process(id)?.snapshots, upto);
                Ok(())
            }
            Output::RemoveFallback(newest) => {
                remove_fallback(&self.process(id)?.snapshots, newest);
                Ok(())
            }
            Output::Membership(at, membership) => self.on_membership(id, at, membership),
            Output::SoftState(_) => Ok(()), // recorded before the checks ran
            Output::Completed(changed_at) => self.on_completed(id, changed_at),
            // The process exits soon.
            Output::Stop(Fault::Log(error)) if self.process(id)?.node.workers.has_log_failed() => {
                if !self.node(id).disk.has_failed() {
                    return Err(format!(
                        "{id} reported a disk failure, but none was injected: {error}"
                    ));
                }
                self.note(Note::WriteFailed { node: id });
                Ok(())
            }
            Output::Stop(Fault::Diverged { at }) => self.check_diverged(id, at),
            Output::Stop(fault) => self.on_apply_fault(id, &fault),
        }
    }

    pub(crate) fn send(&mut self, id: NodeId, envelope: &Envelope) -> Checked {
        self.invariants.on_send(id, envelope)?;
        self.assert_forwarded_in_time(id, &envelope.message.body)?;
        if let Envelope { to, message: Message { term, body: Body::AppendEntries(append) } } =
            envelope
            && self.invariants.is_witness_for(id, *to)
        {
            self.invariants.on_append_to_witness((id, *term), *to, append)?;
        }
        let bytes = encode(&envelope.message);
        let store = self.process(id)?.store;
        let node = self.node_mut(id);
        node.counts.messages += 1;
        node.counts.bytes += u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        if self.nodes.len() <= place(envelope.to) {
            return Ok(()); // a member that is not provisioned yet
        }
        let Envelope { to, message } = envelope;
        let arrivals = self.network.send(self.now, id, *to, message, bytes.len());
        self.messages += 1;
        let number = self.messages;
        let message = Summary::new(number, id, envelope);
        let (fate, times) = match arrivals {
            Arrivals::Full => return self.reject_send(id, envelope),
            Arrivals::None => (Fate::Lost, [None, None]),
            Arrivals::Once(at) => (Fate::Travels, [Some(at), None]),
            Arrivals::Twice(first, second) => (Fate::Twice, [Some(first), Some(second)]),
        };
        self.note(Note::Sent { message, fate });
        if times == [None, None] {
            self.maybe_report_not_sent(id, envelope);
        }
        for at in times.into_iter().flatten() {
            self.schedule(
                at,
                envelope.to,
                NodeEvent::Arrives { from: id, store, bytes: bytes.clone(), number },
            );
        }
        Ok(())
    }

    fn note_undelivered(&self, from: NodeId, to: NodeId, number: u64, why: Undelivered) {
        if number != NO_MESSAGE {
            self.note(Note::Undelivered { from, to, number, why });
        }
    }

    /// A disconnected transport may report that a message was not sent.
    fn maybe_report_not_sent(&mut self, id: NodeId, envelope: &Envelope) {
        if self.setup.given_back == 0 {
            return;
        }
        let count = self.count(id);
        if self.dice.chance(self.setup.given_back, Stream::Unreachable, id.get(), count) {
            let delay = self.small_delay(id, Stream::Unreachable);
            let (incarnation, event) = (self.incarnation(id), Input::NotSent(envelope.clone()));
            self.given_back += 1;
            self.schedule(self.now + delay, id, NodeEvent::Event { incarnation, event });
        }
    }

    pub(crate) fn small_delay(&mut self, id: NodeId, stream: Stream) -> u64 {
        let count = self.count(id);
        self.dice.below(nanos(Duration::from_millis(2)), stream, id.get(), count)
    }
}
