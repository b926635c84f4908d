//! Records a run: a digest of all events, and the most recent events for failure reports.
//!
//! Every event and action becomes a [`Note`]. Two runs are identical if the digests of their notes
//! and times are equal. Only the last few notes are kept, and they are formatted on failure. A
//! [`Listener`] receives each note immediately, which is how traces and diagrams are produced.

mod json;
mod listener;
mod shiviz;
mod sink;

use std::{
    collections::VecDeque,
    fmt,
    hash::{Hash, Hasher},
    time::Duration,
};

use kontiki_raft::{
    AppendResult, Body, Entry, EntryId, Envelope, HardState, Index, NodeId, Recovered, Role,
    SoftState, Term, VoteKind, WriteBatch,
};

pub use json::JsonTrace;
pub use listener::{Event, Listener, Listeners, RunName, TextTrace, fail_on_panic};
pub use shiviz::{SHIVIZ_EXPRESSION, ShivizLog};

pub(crate) use json::JsonLines;
pub(crate) use listener::{Detail, report_run};
pub(crate) use sink::Sink;

use crate::kernel::splitmix;

/// The number of recent events in a failure report.
const NOTES_KEPT: usize = 48;

/// Keeps the most recent events of a run and computes a hash of all events.
#[derive(Default)]
pub struct Recorder {
    now: Duration,
    notes: VecDeque<(Duration, Note)>,
    digest: Digest,
    count: u64,
    listener: Option<Listeners>,
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Recorder");
        shown.field("now", &self.now).field("count", &self.count).finish_non_exhaustive()
    }
}

impl Recorder {
    /// Creates a recorder that also passes each event to `listeners` immediately, so that traces
    /// survive an abort.
    #[doc(alias = "with_listeners")]
    #[must_use]
    pub fn telling(listeners: Listeners) -> Self {
        Self { listener: Some(listeners), ..Self::default() }
    }

    pub(crate) fn at(&mut self, now: Duration) {
        self.now = now;
    }

    pub(crate) fn note(&mut self, note: Note) {
        self.note_with(note, Detail::None);
    }

    /// Records a note with details that only listeners receive.
    pub(crate) fn note_with(&mut self, note: Note, detail: Detail<'_>) {
        self.digest.word(u64::try_from(self.now.as_nanos()).unwrap_or(u64::MAX));
        note.hash(&mut self.digest);
        self.count += 1;
        if let Some(listener) = &mut self.listener {
            listener.event(&Event { at: self.now, note: &note, detail });
        }
        if self.notes.len() == NOTES_KEPT {
            self.notes.pop_front();
        }
        self.notes.push_back((self.now, note));
    }

    /// Adds the bytes of a message or a disk to the digest.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.digest.write(bytes);
    }

    /// Returns a hash of all events so far.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest.0
    }

    /// Returns the number of events and actions so far.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the virtual time of the last event.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Returns the most recent events, each formatted as one line.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.notes.iter().map(|(at, note)| line(*at, note)).collect()
    }
}

fn line(at: Duration, note: &Note) -> String {
    format!("{:>11.6} s  {note}", at.as_secs_f64())
}

/// A non-cryptographic 64-bit digest that detects differences between two runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Digest(pub(crate) u64);

impl Digest {
    pub(crate) fn word(&mut self, word: u64) {
        self.0 = splitmix(self.0.rotate_left(5) ^ word);
    }
}

// The integer methods are overridden because the defaults use native byte order, and a digest must
// be the same on every platform.
impl Hasher for Digest {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.word(u64::from_le_bytes(*word));
        }
        let mut tail = [0; 8];
        tail[..rest.len()].copy_from_slice(rest);
        self.word(u64::from_le_bytes(tail));
        self.word(u64::try_from(bytes.len()).unwrap_or(u64::MAX));
    }
    fn write_u8(&mut self, value: u8) {
        self.word(value.into());
    }
    fn write_u32(&mut self, value: u32) {
        self.word(value.into());
    }
    fn write_u64(&mut self, value: u64) {
        self.word(value);
    }
    fn write_usize(&mut self, value: usize) {
        self.word(u64::try_from(value).unwrap_or(u64::MAX));
    }
    fn write_i64(&mut self, value: i64) {
        self.word(u64::from_le_bytes(value.to_le_bytes()));
    }
    fn write_isize(&mut self, value: isize) {
        self.word(u64::from_le_bytes(i64::try_from(value).unwrap_or(i64::MAX).to_le_bytes()));
    }
}

/// One event of a run.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Note {
    Sent {
        message: Summary,
        fate: Fate,
    },
    Delivered(Summary),
    Undelivered {
        from: NodeId,
        to: NodeId,
        number: u64,
        why: Undelivered,
    },
    Opened {
        node: NodeId,
        last: EntryId,
        term: Term,
        vote: Option<NodeId>,
    },
    Wrote {
        node: NodeId,
        entries: Option<Run>,
        term_and_vote: Option<(Term, Option<NodeId>)>,
    },
    Durable {
        node: NodeId,
        last: EntryId,
    },
    WriteFailed {
        node: NodeId,
    },
    Applied {
        node: NodeId,
        upto: Index,
    },
    Committed {
        node: NodeId,
        upto: Index,
    },
    Became {
        node: NodeId,
        role: Role,
        term: Term,
        leader: Option<NodeId>,
    },
    Purged {
        node: NodeId,
        upto: EntryId,
    },
    Membership {
        node: NodeId,
        at: EntryId,
        voters: [u64; 2],
    },
    Full {
        node: NodeId,
    },
    SnapshotMade {
        node: NodeId,
        last: EntryId,
    },
    SnapshotOffered {
        node: NodeId,
        to: NodeId,
        last: EntryId,
    },
    SnapshotReceived {
        node: NodeId,
        from: NodeId,
        last: EntryId,
    },
    Restored {
        node: NodeId,
        last: EntryId,
    },
    Lost {
        node: NodeId,
    },
    Asked {
        node: NodeId,
        request: u64,
        is_read: bool,
    },
    Answered {
        node: NodeId,
        request: u64,
        how: How,
    },
    #[cfg_attr(not(feature = "store"), expect(dead_code, reason = "only a store has watchers"))]
    Watches {
        node: NodeId,
        client: u64,
        from: i64,
    },
    #[cfg_attr(not(feature = "store"), expect(dead_code, reason = "only a store has watchers"))]
    Told {
        node: NodeId,
        client: u64,
        upto: i64,
    },
    Fault(Fault),
    /// An annotation from a script.
    Remark(&'static str),
    /// An annotation from a user's application.
    Annotation(String),
    /// A client of the server has sent or received a message, or an RPC has ended.
    #[cfg_attr(not(feature = "server"), expect(dead_code, reason = "only the server has RPCs"))]
    Rpc {
        node: NodeId,
        id: usize,
        method: &'static str,
        event: &'static str,
        digest: u64,
    },
}

/// Consecutive entries, named by the first and the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Run {
    pub(crate) first: EntryId,
    pub(crate) last: EntryId,
}

/// What the network did with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fate {
    Travels,
    Lost,
    Twice,
}

/// Why a message in flight was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Undelivered {
    /// The destination process is not running.
    Down,
    /// The link was cut after the message was sent.
    Cut,
    /// The sender's data directory is not the one recorded in the membership.
    Stranger,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum How {
    Applied(EntryId),
    ReadReady(Index),
    Rejected,
    Superseded,
    Unknown,
}

/// An injected fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fault {
    Crash(NodeId),
    Stop(NodeId),
    Start(NodeId),
    Pause(NodeId),
    Rot(NodeId),
    Resume(NodeId),
    Cut { from: NodeId, to: NodeId },
    Heal { from: NodeId, to: NodeId },
    Narrow { from: NodeId, to: NodeId },
    Slow { from: NodeId, to: NodeId },
    SetBack(NodeId),
}

/// A message without its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Summary {
    /// Unique within a run. Duplicates share their number.
    number: u64,
    from: NodeId,
    to: NodeId,
    term: Term,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    RequestVote { kind: VoteKind, for_term: Term, last: EntryId },
    RequestVoteReply { kind: VoteKind, for_term: Term, granted: bool },
    AppendEntries { prev: EntryId, entries: Option<Run>, commit: Index },
    Match(Index),
    Conflict { prev: EntryId, hint: EntryId },
    TimeoutNow { last: EntryId },
    Propose { count: usize },
    ProposeReply { count: usize },
    ReadIndex { batch: u64 },
    ReadIndexReply { batch: u64, index: Option<Index> },
}

impl Summary {
    pub(crate) fn new(number: u64, from: NodeId, envelope: &Envelope) -> Self {
        let kind = match &envelope.message.body {
            Body::RequestVote(vote) => {
                Kind::RequestVote { kind: vote.kind, for_term: vote.for_term, last: vote.last }
            }
            Body::RequestVoteReply(reply) => Kind::RequestVoteReply {
                kind: reply.kind,
                for_term: reply.for_term,
                granted: reply.granted,
            },
            Body::AppendEntries(append) => Kind::AppendEntries {
                prev: append.prev,
                entries: Run::of(&append.entries),
                commit: append.commit,
            },
            Body::AppendEntriesReply(reply) => match reply.result {
                AppendResult::Match(index) => Kind::Match(index),
                AppendResult::Conflict { prev, hint } => Kind::Conflict { prev, hint },
            },
            Body::TimeoutNow { last } => Kind::TimeoutNow { last: *last },
            Body::Propose(proposals) => Kind::Propose { count: proposals.len() },
            Body::ChangeMembership { .. } => Kind::Propose { count: 1 },
            Body::ProposeReply(outcomes) => Kind::ProposeReply { count: outcomes.len() },
            Body::ReadIndex { batch } => Kind::ReadIndex { batch: *batch },
            Body::ReadIndexReply { batch, result } => {
                Kind::ReadIndexReply { batch: *batch, index: result.as_ref().ok().copied() }
            }
        };
        Self { number, from, to: envelope.to, term: envelope.message.term, kind }
    }
}

impl Run {
    pub(crate) fn of(entries: &[Entry]) -> Option<Self> {
        Some(Self { first: entries.first()?.id, last: entries.last()?.id })
    }
}

impl Note {
    pub(crate) fn wrote(node: NodeId, batch: &WriteBatch) -> Self {
        let term_and_vote = batch.hard_state.map(|state| (state.term, state.voted_for));
        Self::Wrote { node, entries: Run::of(&batch.entries), term_and_vote }
    }

    pub(crate) fn opened(node: NodeId, found: &Recovered) -> Self {
        let HardState { term, voted_for: vote, .. } = found.hard_state;
        Self::Opened { node, last: found.last, term, vote }
    }

    pub(crate) fn became(node: NodeId, state: SoftState) -> Self {
        Self::Became { node, role: state.role, term: state.term, leader: state.leader }
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "[{}]", self.first)
        } else {
            write!(f, "[{} .. {}]", self.first, self.last)
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} -> {} {}", self.from, self.term, self.to, self.kind)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RequestVote { kind, for_term, last } => {
                write!(f, "RequestVote {kind:?} for={for_term} last={last}")
            }
            Self::RequestVoteReply { kind, for_term, granted } => {
                let verdict = if *granted { "granted" } else { "refused" };
                write!(f, "RequestVoteReply {kind:?} for={for_term} {verdict}")
            }
            Self::AppendEntries { prev, entries: None, commit } => {
                write!(f, "AppendEntries prev={prev} commit={commit}")
            }
            Self::AppendEntries { prev, entries: Some(run), commit } => {
                write!(f, "AppendEntries prev={prev} {run} commit={commit}")
            }
            Self::Match(index) => write!(f, "AppendEntriesReply match={index}"),
            Self::Conflict { prev, hint } => {
                write!(f, "AppendEntriesReply conflict prev={prev} hint={hint}")
            }
            Self::TimeoutNow { last } => write!(f, "TimeoutNow last={last}"),
            Self::Propose { count } => write!(f, "Propose count={count}"),
            Self::ProposeReply { count } => write!(f, "ProposeReply count={count}"),
            Self::ReadIndex { batch } => write!(f, "ReadIndex batch={batch}"),
            Self::ReadIndexReply { batch, index: Some(index) } => {
                write!(f, "ReadIndexReply batch={batch} index={index}")
            }
            Self::ReadIndexReply { batch, index: None } => {
                write!(f, "ReadIndexReply batch={batch} refused")
            }
        }
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent { message, fate: Fate::Travels } => write!(f, "{message}"),
            Self::Sent { message, fate: Fate::Lost } => write!(f, "{message}  (lost)"),
            Self::Sent { message, fate: Fate::Twice } => write!(f, "{message}  (duplicated)"),
            Self::Delivered(message) => write!(f, "    delivered: {message}"),
            Self::Undelivered { from, to, why, .. } => {
                write!(f, "    dropped: {from} -> {to}: {why}")
            }
            Self::Opened { node, last, term, vote } => {
                let vote = vote.map_or_else(|| "none".to_owned(), |vote| vote.to_string());
                write!(f, "{node} opens its log: last={last} term={term} vote={vote}")
            }
            Self::Wrote { node, entries, term_and_vote } => {
                write!(f, "{node} write")?;
                if let Some(run) = entries {
                    write!(f, " {run}")?;
                }
                match term_and_vote {
                    Some((term, Some(vote))) => write!(f, " term={term} vote={vote}"),
                    Some((term, None)) => write!(f, " term={term} vote=none"),
                    None => Ok(()),
                }
            }
            Self::Durable { node, last } => write!(f, "{node} durable last={last}"),
            Self::WriteFailed { node } => write!(f, "{node} write failed"),
            Self::Applied { node, upto } => write!(f, "{node} applied={upto}"),
            Self::Committed { node, upto } => write!(f, "{node} commit={upto}"),
            Self::Became { node, role, term, leader: Some(leader) } => {
                write!(f, "{node}/{term} {role}, leader {leader}")
            }
            Self::Became { node, role, term, leader: None } => write!(f, "{node}/{term} {role}"),
            Self::Purged { node, upto } => write!(f, "{node} purged upto={upto}"),
            Self::Membership { node, at, voters: [incoming, outgoing] } => {
                write!(f, "{node} uses membership {at}: voters {}", Bits(*incoming))?;
                if *outgoing == 0 {
                    Ok(())
                } else {
                    write!(f, ", outgoing voters {}", Bits(*outgoing))
                }
            }
            Self::Full { node } => write!(f, "{node} runs out of disk space"),
            Self::SnapshotMade { node, last } => write!(f, "{node} creates snapshot {last}"),
            Self::SnapshotOffered { node, to, last } => {
                write!(f, "{node} offers snapshot {last} to {to}")
            }
            Self::SnapshotReceived { node, from, last } => {
                write!(f, "{node} receives snapshot {last} from {from}")
            }
            Self::Restored { node, last } => write!(f, "{node} restores snapshot {last}"),
            Self::Lost { node } => write!(f, "{node} cannot start: disk is corrupt"),
            Self::Asked { node, request, is_read: true } => write!(f, "read #{request} at {node}"),
            Self::Asked { node, request, is_read: false } => {
                write!(f, "proposal #{request} at {node}")
            }
            Self::Answered { node, request, how } => {
                write!(f, "{node} responds to #{request}: {how}")
            }
            Self::Watches { node, client, from } => {
                write!(f, "{node} starts watcher {client} at revision {from}")
            }
            Self::Told { node, client, upto } => {
                write!(f, "{node} notifies watcher {client} up to revision {upto}")
            }
            Self::Fault(fault) => write!(f, "{fault}"),
            Self::Rpc { node, id, method, event, .. } => {
                write!(f, "RPC {id}, {method} on {node}: {event}")
            }
            Self::Annotation(text) => f.write_str(text),
            Self::Remark(text) => write!(f, "# {text}"),
        }
    }
}

/// A set of nodes.
struct Bits(u64);

impl fmt::Display for Bits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut gap = "";
        for id in (0..64).filter(|id| (self.0 >> id) & 1 == 1) {
            write!(f, "{gap}n{id}")?;
            gap = " ";
        }
        Ok(())
    }
}

impl fmt::Display for Undelivered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down => "receiver is down",
            Self::Cut => "link is partitioned",
            Self::Stranger => "sender has the wrong data directory",
        })
    }
}

impl fmt::Display for How {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied(at) => write!(f, "applied as {at}"),
            Self::ReadReady(index) => write!(f, "read at {index}"),
            Self::Rejected => f.write_str("rejected"),
            Self::Superseded => f.write_str("superseded"),
            Self::Unknown => f.write_str("unknown"),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash(node) => write!(f, "--- {node} loses power"),
            Self::Stop(node) => write!(f, "--- {node} is killed"),
            Self::Start(node) => write!(f, "--- {node} starts"),
            Self::Pause(node) => write!(f, "--- {node} is paused"),
            Self::SetBack(node) => write!(f, "--- {node} has its disk rolled back"),
            Self::Rot(node) => write!(f, "--- {node} has a bit flipped on disk"),
            Self::Resume(node) => write!(f, "--- {node} resumes"),
            Self::Cut { from, to } => write!(f, "--- {from} -> {to} is partitioned"),
            Self::Heal { from, to } => write!(f, "--- {from} -> {to} is restored"),
            Self::Narrow { from, to } => write!(f, "--- {from} -> {to} drops large packets"),
            Self::Slow { from, to } => write!(f, "--- {from} -> {to} is throttled"),
        }
    }
}

/// A failed check.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The failure message.
    pub what: String,
    /// The virtual time of the failure.
    pub at: Duration,
    /// The events that immediately preceded the failure.
    pub events: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.events {
            writeln!(f, "  {line}")?;
        }
        write!(f, "at {:.6} s: {}", self.at.as_secs_f64(), self.what)
    }
}

impl std::error::Error for Failure {}
