//! Translates the events of one group into the notes that trace listeners understand.
//!
//! A trace shows the group's nodes. Events of hosts and of other groups appear as annotations.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kontiki::{
    groups::GroupId,
    unstable::{LogEvent, LogJob, Observation},
};
use kontiki_raft::{
    Apply, Envelope, Index, Input, NodeId, Recovered, SoftState, Status, WriteBatch,
};

use crate::{
    Recorder,
    report::trace::{Detail, Fate, Fault, Note, Summary},
};

/// The number of messages without a recorded arrival that are remembered.
const IN_FLIGHT_MAX: usize = 512;

/// Buffers notes, because nodes must be `Send` and listeners are not.
#[derive(Debug, Default)]
pub(super) struct Trace {
    /// The traced group. Without one, nothing is recorded.
    pub(super) focus: Option<GroupId>,
    notes: Vec<(Note, Option<Attachment>)>,
    /// The latest node of the group on each host.
    nodes: BTreeMap<u64, NodeId>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Messages with their numbers. The summaries have the number 0.
    in_flight: VecDeque<(Summary, u64)>,
    messages: u64,
}

#[derive(Debug)]
enum Attachment {
    Write(WriteBatch),
    Open(Recovered),
}

impl Trace {
    pub(super) fn add(&mut self, group: GroupId, note: Note) {
        if self.focus == Some(group) {
            self.push(note);
        }
    }

    fn push(&mut self, note: Note) {
        self.notes.push((note, None));
    }

    pub(super) fn annotate(&mut self, text: &str) {
        if self.focus.is_some() {
            self.push(Note::Annotation(text.to_owned()));
        }
    }

    /// Passes the buffered notes to `recorder`. `cut` holds the partitioned links between hosts.
    pub(super) fn flush(
        &mut self,
        now: Duration,
        cut: &BTreeSet<(u64, u64)>,
        recorder: &mut Recorder,
    ) {
        let between =
            |(from, to): &(u64, u64)| Some((*self.nodes.get(from)?, *self.nodes.get(to)?));
        let cut: BTreeSet<_> = cut.iter().filter_map(between).filter(|(a, b)| a != b).collect();
        let healed = self.cut.difference(&cut).map(|&(from, to)| Fault::Heal { from, to });
        let new = cut.difference(&self.cut).map(|&(from, to)| Fault::Cut { from, to });
        self.notes.extend(healed.chain(new).map(|fault| (Note::Fault(fault), None)));
        self.cut = cut;
        recorder.at(now);
        for (note, attachment) in self.notes.drain(..) {
            let detail = match &attachment {
                Some(Attachment::Write(batch)) => Detail::Write(batch),
                Some(Attachment::Open(recovered)) => Detail::Open(recovered),
                None => Detail::None,
            };
            recorder.note_with(note, detail);
        }
    }

    pub(super) fn on_open(
        &mut self,
        (host, group): (u64, GroupId),
        node: NodeId,
        found: &Recovered,
    ) {
        if self.focus == Some(group) {
            if self.nodes.insert(host, node) != Some(node) {
                self.annotate(&format!("{node} is the replica of {group} on host {host}"));
            }
            self.notes.push((Note::opened(node, found), Some(Attachment::Open(found.clone()))));
        }
    }

    pub(super) fn on_process_end(&mut self, host: u64, has_lost_power: bool) {
        if let Some(&node) = self.nodes.get(&host) {
            self.push(Note::Fault(if has_lost_power {
                Fault::Crash(node)
            } else {
                Fault::Stop(node)
            }));
        }
    }

    /// `before` holds the previous soft state, commit index and applied index.
    pub(super) fn on_status(
        &mut self,
        group: GroupId,
        before: Option<(SoftState, Index, Index)>,
        status: &Status<'_>,
    ) {
        let node = status.id;
        if before.is_none_or(|(state, ..)| state != status.soft_state) {
            self.add(group, Note::became(node, status.soft_state));
        }
        if before.is_none_or(|(_, commit, _)| commit < status.commit_index) {
            self.add(group, Note::Committed { node, upto: status.commit_index });
        }
        if before.is_some_and(|(.., applied)| applied < status.applied_index) {
            self.add(group, Note::Applied { node, upto: status.applied_index });
        }
    }

    pub(super) fn observe(&mut self, group: GroupId, node: NodeId, observation: &Observation<'_>) {
        if self.focus != Some(group) {
            return;
        }
        let note = match observation {
            Observation::Submitted(LogJob::Write(write), _) => {
                let batch = Attachment::Write(write.batch.clone());
                return self.notes.push((Note::wrote(node, &write.batch), Some(batch)));
            }
            Observation::Logged(LogEvent::Purged { upto }) => Note::Purged { node, upto: *upto },
            Observation::Sent(envelope) => {
                self.messages += 1;
                self.in_flight.truncate(IN_FLIGHT_MAX);
                self.in_flight.push_front((Summary::new(0, node, envelope), self.messages));
                let message = Summary::new(self.messages, node, envelope);
                Note::Sent { message, fate: Fate::Travels }
            }
            // Frames carry no message numbers, so this assumes that the latest equal message arrives.
            Observation::Input(Input::Message { from, message }) => {
                let envelope = Envelope { to: node, message: message.clone() };
                let summary = Summary::new(0, *from, &envelope);
                let position = self.in_flight.iter().position(|(sent, _)| *sent == summary);
                let Some((_, number)) = position.and_then(|at| self.in_flight.remove(at)) else {
                    return;
                };
                Note::Delivered(Summary::new(number, *from, &envelope))
            }
            Observation::Input(Input::StorageSpace { is_full: true }) => Note::Full { node },
            Observation::Input(Input::SnapshotReceived { from, meta }) => {
                Note::SnapshotReceived { node, from: *from, last: meta.last }
            }
            Observation::SendingSnapshot(transfer) => {
                Note::SnapshotOffered { node, to: transfer.to, last: transfer.last }
            }
            Observation::Applying(Apply::Snapshot(meta)) => {
                Note::Restored { node, last: meta.last }
            }
            Observation::Stopped(fault) => {
                self.annotate(&format!("{node} stops: {fault}"));
                Note::Fault(Fault::Stop(node))
            }
            _ => return,
        };
        self.push(note);
    }
}
