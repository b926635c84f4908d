//! Writes a run as JSON Lines, one event per line. See `docs/internals/trace-format.md`.

use std::{collections::BTreeSet, fmt, io, time::Duration};

use kontiki::session::SessionCommand;
use kontiki_raft::{
    Entry, Index, MemberRole, Membership, NodeId, Payload, Recovered, Term, VoteKind, WriteBatch,
};
#[cfg(feature = "store")]
use kontiki_store::LeaseCommand;
use serde_json::Value;

use super::{
    Detail, Event, Fate, Fault, How, Kind, Listener, Note, Run, RunName, Sink, Summary, Undelivered,
};
use crate::workload::{
    command::{Action, command_of},
    envelope::ENVELOPE_EXEMPT_WITHOUT_SPACE,
};

/// The format version. It changes when the meaning of a field changes, but not for new fields or
/// events.
const VERSION: u64 = 1;

/// Longer command values are truncated.
const VALUE_CHARS_MAX: usize = 120;

/// A [`Listener`] that writes runs in JSON Lines format. See `docs/internals/trace-format.md`.
#[derive(Debug)]
pub struct JsonTrace<W> {
    pub(crate) out: Sink<W>,
    lines: JsonLines,
}

impl<W: io::Write> JsonTrace<W> {
    /// Creates a listener that streams the trace to `out`.
    pub fn new(out: W) -> Self {
        Self { out: Sink::new(out), lines: JsonLines::default() }
    }

    /// Flushes the output.
    ///
    /// # Errors
    ///
    /// Returns the first write error.
    pub fn finish(&mut self) -> io::Result<()> {
        self.out.finish()
    }

    fn write(&mut self) {
        self.out.write(&self.lines.text);
        self.lines.text.clear();
    }
}

impl<W: io::Write> Listener for JsonTrace<W> {
    fn begin(&mut self, run: &RunName) {
        self.lines.begin(run);
        self.write();
    }

    fn event(&mut self, event: &Event<'_>) {
        self.lines.event(event);
        self.write();
    }

    fn end(&mut self, at: Duration, failure: Option<&str>) {
        self.lines.end(at, failure);
        self.write();
        self.out.flush();
    }
}

/// Formats events as JSON lines. `<` is escaped, so they can be embedded in HTML.
#[derive(Debug, Default)]
pub(crate) struct JsonLines {
    /// The output since the buffer was last cleared.
    pub(crate) text: String,
    /// Entries whose content was already written.
    written_entries: BTreeSet<(Index, Term)>,
}

impl Listener for JsonLines {
    fn begin(&mut self, run: &RunName) {
        self.written_entries.clear();
        Line::new(&mut self.text)
            .text("run", &run.name)
            .field("version", VERSION)
            .field("seed", run.seed)
            .field("nodes", run.nodes)
            .text("replay", &run.replay)
            .end();
    }

    fn event(&mut self, event: &Event<'_>) {
        if let Detail::Write(batch) = event.detail {
            for entry in &batch.entries {
                if self.written_entries.insert((entry.id.index, entry.id.term)) {
                    let line = Line::event(&mut self.text, event.at, "entry");
                    line.text("id", entry.id).text("holds", content(entry)).end();
                }
            }
        }
        let line = Line::event(&mut self.text, event.at, name(event.note));
        describe(line, event).end();
    }

    fn end(&mut self, at: Duration, failure: Option<&str>) {
        match failure {
            None => Line::event(&mut self.text, at, "end").end(),
            Some(what) => Line::event(&mut self.text, at, "failure").text("what", what).end(),
        }
    }
}

/// A JSON object on one line. Fields keep their insertion order.
struct Line<'a> {
    out: &'a mut String,
    fields: Vec<(&'static str, Value)>,
}

impl<'a> Line<'a> {
    const fn new(out: &'a mut String) -> Self {
        Self { out, fields: Vec::new() }
    }

    fn event(out: &'a mut String, at: Duration, name: &str) -> Self {
        let nanos = u64::try_from(at.as_nanos()).unwrap_or(u64::MAX);
        Self::new(out).field("at", nanos).field("event", name)
    }

    fn field(mut self, key: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push((key, value.into()));
        self
    }

    fn node(self, key: &'static str, id: impl Into<Option<NodeId>>) -> Self {
        self.field(key, id.into().map(NodeId::get))
    }

    fn list(self, key: &'static str, values: impl IntoIterator<Item: Into<Value>>) -> Self {
        self.field(key, Value::from_iter(values))
    }

    fn text(self, key: &'static str, value: impl fmt::Display) -> Self {
        self.field(key, value.to_string())
    }

    fn end(self) {
        let fields: Vec<_> =
            self.fields.iter().map(|(key, value)| format!("\"{key}\":{value}")).collect();
        // Traces are embedded in HTML, where `<` could close the script element.
        let escaped = fields
            .join(",")
            .replace('<', "\\u003c")
            .replace('\u{2028}', "\\u2028")
            .replace('\u{2029}', "\\u2029");
        self.out.extend(["{", &escaped, "}\n"]);
    }
}

const fn name(note: &Note) -> &'static str {
    match note {
        Note::Sent { .. } => "send",
        Note::Delivered(_) => "receive",
        Note::Undelivered { .. } => "lose",
        Note::Opened { .. } => "open",
        Note::Wrote { .. } => "write",
        Note::Durable { .. } => "durable",
        Note::WriteFailed { .. } => "write_failed",
        Note::Applied { .. } => "apply",
        Note::Committed { .. } => "commit",
        Note::Became { .. } => "role",
        Note::Purged { .. } => "purge",
        Note::Membership { .. } => "membership",
        Note::Full { .. } => "disk_full",
        Note::SnapshotMade { .. } => "snapshot",
        Note::SnapshotOffered { .. } => "snapshot_offer",
        Note::SnapshotReceived { .. } => "snapshot_receive",
        Note::Restored { .. } => "restore",
        Note::Lost { .. } => "disk_unusable",
        Note::Asked { .. } => "ask",
        Note::Answered { .. } => "answer",
        Note::Watches { .. } => "watch",
        Note::Told { .. } => "notify",
        Note::Fault(fault) => match fault {
            Fault::Crash(_) => "power_loss",
            Fault::Stop(_) => "kill",
            Fault::Start(_) => "start",
            Fault::Pause(_) => "pause",
            Fault::Resume(_) => "resume",
            Fault::Rot(_) => "bit_flip",
            Fault::SetBack(_) => "set_back",
            Fault::Cut { .. } => "cut",
            Fault::Heal { .. } => "heal",
            Fault::Narrow { .. } => "narrow",
            Fault::Slow { .. } => "slow",
        },
        Note::Remark(_) | Note::Rpc { .. } | Note::Annotation(_) => "remark",
    }
}

fn describe<'a>(line: Line<'a>, event: &Event<'_>) -> Line<'a> {
    match event.note {
        Note::Sent { message, fate } => {
            let line = message_fields(line, message);
            match fate {
                Fate::Travels => line,
                Fate::Lost => line.text("fate", "lost"),
                Fate::Twice => line.text("fate", "twice"),
            }
        }
        Note::Delivered(Summary { number, from, to, .. }) => {
            line.field("message", *number).node("from", *from).node("to", *to)
        }
        Note::Undelivered { from, to, number, why } => {
            let why = reason(*why);
            line.field("message", *number).node("from", *from).node("to", *to).text("why", why)
        }
        Note::Opened { node, .. } => match event.detail {
            Detail::Open(found) => opened(line.node("node", *node), found),
            _ => line.node("node", *node),
        },
        Note::Wrote { node, .. } => match event.detail {
            Detail::Write(batch) => written(line.node("node", *node), batch),
            _ => line.node("node", *node),
        },
        Note::Durable { node, last } => line.node("node", *node).text("last", last),
        Note::Applied { node, upto } | Note::Committed { node, upto } => {
            line.node("node", *node).field("index", upto.get())
        }
        Note::Became { node, role, term, leader } => line
            .node("node", *node)
            .text("role", role)
            .field("term", term.get())
            .node("leader", *leader),
        Note::Purged { node, upto } => line.node("node", *node).text("upto", upto),
        Note::Membership { node, at, voters: [incoming, outgoing] } => line
            .node("node", *node)
            .text("entry", at)
            .list("voters", bits(*incoming))
            .list("outgoing", bits(*outgoing)),
        Note::Full { node } | Note::Lost { node } | Note::WriteFailed { node } => {
            line.node("node", *node)
        }
        Note::SnapshotMade { node, last } | Note::Restored { node, last } => {
            line.node("node", *node).text("last", last)
        }
        Note::SnapshotOffered { node, to, last } => {
            line.node("node", *node).node("to", *to).text("last", last)
        }
        Note::SnapshotReceived { node, from, last } => {
            line.node("node", *node).node("from", *from).text("last", last)
        }
        Note::Asked { node, request, is_read } => {
            let kind = if *is_read { "read" } else { "write" };
            line.node("node", *node).field("request", *request).text("kind", kind)
        }
        Note::Answered { node, request, how } => {
            answer_fields(line.node("node", *node).field("request", *request), how)
        }
        Note::Watches { node, client, from } => {
            line.node("node", *node).field("client", *client).field("from_revision", *from)
        }
        Note::Told { node, client, upto } => {
            line.node("node", *node).field("client", *client).field("upto_revision", *upto)
        }
        Note::Fault(fault) => fault_fields(line, fault),
        Note::Rpc { .. } | Note::Annotation(_) => line.text("text", event.note),
        Note::Remark(text) => line.text("text", text),
    }
}

const fn reason(why: Undelivered) -> &'static str {
    match why {
        Undelivered::Down => "down",
        Undelivered::Cut => "cut",
        Undelivered::Stranger => "stranger",
    }
}

fn fault_fields<'a>(line: Line<'a>, fault: &Fault) -> Line<'a> {
    match fault {
        Fault::Crash(node)
        | Fault::Stop(node)
        | Fault::Start(node)
        | Fault::Pause(node)
        | Fault::Resume(node)
        | Fault::Rot(node)
        | Fault::SetBack(node) => line.node("node", *node),
        Fault::Cut { from, to }
        | Fault::Heal { from, to }
        | Fault::Narrow { from, to }
        | Fault::Slow { from, to } => line.node("from", *from).node("to", *to),
    }
}

fn answer_fields<'a>(line: Line<'a>, how: &How) -> Line<'a> {
    match how {
        How::Applied(at) => line.text("outcome", "applied").text("entry", at),
        How::ReadReady(index) => line.text("outcome", "read").field("index", index.get()),
        How::Rejected => line.text("outcome", "rejected"),
        How::Superseded => line.text("outcome", "superseded"),
        How::Unknown => line.text("outcome", "unknown"),
    }
}

fn message_fields<'a>(line: Line<'a>, message: &Summary) -> Line<'a> {
    let Summary { number, from, to, term, kind } = message;
    let line = line.field("message", *number).node("from", *from).node("to", *to);
    let line = line.field("term", term.get()).text("type", type_name(kind));
    let vote = |kind: &VoteKind| match kind {
        VoteKind::PreVote => "pre-vote",
        VoteKind::Vote => "vote",
        VoteKind::Transfer => "transfer",
    };
    match kind {
        Kind::RequestVote { kind, for_term, last } => {
            line.text("kind", vote(kind)).field("for", for_term.get()).text("last", last)
        }
        Kind::RequestVoteReply { kind, for_term, granted } => line
            .text("kind", vote(kind))
            .field("for", for_term.get())
            .text("vote", if *granted { "granted" } else { "refused" }),
        Kind::AppendEntries { prev, entries, commit } => {
            let line = line.text("prev", prev);
            let line = match entries {
                None => line,
                Some(Run { first, last }) if first == last => line.text("entries", first),
                Some(Run { first, last }) => line.text("entries", format_args!("{first}..{last}")),
            };
            line.field("commit", commit.get())
        }
        Kind::Match(index) => line.field("match", index.get()),
        Kind::Conflict { prev, hint } => line.text("conflict", prev).text("hint", hint),
        Kind::TimeoutNow { last } => line.text("last", last),
        Kind::Propose { count } | Kind::ProposeReply { count } => {
            line.field("count", u64::try_from(*count).unwrap_or(u64::MAX))
        }
        Kind::ReadIndex { batch } => line.field("batch", *batch),
        Kind::ReadIndexReply { batch, index } => {
            let line = line.field("batch", *batch);
            match index {
                Some(index) => line.field("index", index.get()),
                None => line.text("index", "refused"),
            }
        }
    }
}

const fn type_name(kind: &Kind) -> &'static str {
    match kind {
        Kind::RequestVote { .. } => "RequestVote",
        Kind::RequestVoteReply { .. } => "RequestVoteReply",
        Kind::AppendEntries { .. } => "AppendEntries",
        Kind::Match(_) | Kind::Conflict { .. } => "AppendEntriesReply",
        Kind::TimeoutNow { .. } => "TimeoutNow",
        Kind::Propose { .. } => "Propose",
        Kind::ProposeReply { .. } => "ProposeReply",
        Kind::ReadIndex { .. } => "ReadIndex",
        Kind::ReadIndexReply { .. } => "ReadIndexReply",
    }
}

/// Describes a write: reset, entries, then term and vote.
fn written<'a>(mut line: Line<'a>, batch: &WriteBatch) -> Line<'a> {
    if let Some(snapshot) = &batch.reset_to {
        line = line.text("reset_to", snapshot.last);
    }
    if let Some(first) = batch.entries.first() {
        let terms = batch.entries.iter().map(|entry| entry.id.term.get());
        line = line.field("first", first.id.index.get()).list("terms", terms);
    }
    if let Some(state) = batch.hard_state {
        line = line.field("term", state.term.get()).node("vote", state.voted_for);
    }
    line
}

fn opened<'a>(line: Line<'a>, found: &Recovered) -> Line<'a> {
    let runs = found.term_runs.iter().map(ToString::to_string);
    let line = line
        .text("start", found.log_start)
        .list("runs", runs)
        .text("last", found.last)
        .field("term", found.hard_state.term.get())
        .node("vote", found.hard_state.voted_for)
        .field("commit", found.hard_state.commit.get())
        .field("applied", found.applied.get());
    match &found.damaged {
        Some(range) => line.list("damaged", [range.start().get(), range.end().get()]),
        None => line,
    }
}

fn bits(set: u64) -> impl Iterator<Item = u64> {
    (0..64).filter(move |id| (set >> id) & 1 == 1)
}

/// A readable description of an entry.
fn content(entry: &Entry) -> String {
    match &entry.payload {
        Payload::Blank => "no-op".to_owned(),
        Payload::Membership(membership) => members(membership),
        Payload::Command(_) | Payload::Session(_) => {
            if let Some(command) = command_of(entry) {
                return format!("#{} {}", command.request, action(&command.action));
            }
            match &entry.payload {
                Payload::Session(content) => match SessionCommand::decode(content) {
                    // An entry that also sets the limits is no `SessionCommand`.
                    Some(SessionCommand::Open) | None => "open session".to_owned(),
                    _ => "close session".to_owned(),
                },
                _ => "command".to_owned(),
            }
        }
    }
}

fn members(membership: &Membership) -> String {
    let named = |is_it: fn(&MemberRole) -> bool| {
        let members = membership.members.iter().filter(|member| is_it(&member.role));
        members.map(|member| format!(" {}", member.id)).collect::<String>()
    };
    let mut text = format!("voters{}", named(|role| *role == MemberRole::Voter));
    let learners = named(|role| matches!(role, MemberRole::Learner { .. }));
    if !learners.is_empty() {
        text.push_str(&format!(", learners{learners}"));
    }
    if membership.is_joint() {
        let outgoing = membership.outgoing.iter().map(|id| format!(" {id}")).collect::<String>();
        text.push_str(&format!(", outgoing voters{outgoing}"));
    }
    text
}

fn action(action: &Action) -> String {
    match action {
        Action::Note { value: ENVELOPE_EXEMPT_WITHOUT_SPACE.., .. } => "command".to_owned(),
        Action::Note { value, .. } => format!("note {value}"),
        Action::Put { key, value } => format!("put {key} = {}", shown(value)),
        Action::Append { key, value } => format!("append to {key}: {}", shown(value)),
        Action::Delete { key } => format!("delete {key}"),
        Action::Compact { keep } => format!("compact, keep {keep}"),
        Action::PutWithLease { key, value, lease } => {
            format!("put {key} = {} with lease {lease}", shown(value))
        }
        Action::Lock { key, lease, .. } => format!("lock {key} with lease {lease}"),
        #[cfg(feature = "store")]
        Action::Lease(command) => lease_command(command),
    }
}

#[cfg(feature = "store")]
fn lease_command(command: &LeaseCommand) -> String {
    match command {
        LeaseCommand::Grant { id, ttl } => format!("grant lease {id} for {ttl} s"),
        LeaseCommand::Revoke { id } => format!("revoke lease {id}"),
        LeaseCommand::Renew { ids } => format!("renew leases {ids:?}"),
        LeaseCommand::Expire { leases } => {
            let ids: Vec<i64> = leases.iter().map(|(id, _)| *id).collect();
            format!("expire leases {ids:?}")
        }
        _ => "lease command".to_owned(),
    }
}

/// Formats a value. It is either text or, for most simulated clients, an 8-byte number followed by
/// other bytes.
fn shown(value: &[u8]) -> String {
    let text = str::from_utf8(value).ok().filter(|text| !text.contains('\0'));
    match (text, value.split_first_chunk()) {
        (Some(text), _) if text.chars().nth(VALUE_CHARS_MAX).is_none() => text.to_owned(),
        (Some(text), _) => text.chars().take(VALUE_CHARS_MAX).chain(['…']).collect(),
        (None, Some((number, _))) => u64::from_le_bytes(*number).to_string(),
        (None, None) => format!("{} bytes", value.len()),
    }
}
