//! A run as lines of JSON, one event each: `docs/trace-format.md` describes them.

use std::{collections::BTreeSet, fmt, io, time::Duration};

use kontiki::SessionCommand;
use kontiki_raft::{
    Entry, Index, MemberRole, Membership, NodeId, Payload, Recovered, Term, VoteKind, WriteBatch,
};
use kontiki_store::LeaseCommand;

use super::{
    Detail, Event, Fate, Fault, How, Kind, Listener, Note, Run, RunName, Summary, Undelivered,
};
use crate::{check::model::command_of, workload::command::Action};

/// Changes with the meaning of a field. New fields and events do not change it.
const VERSION: u64 = 1;

/// Longer values of commands are cut.
const VALUE_CHARS_MAX: usize = 120;

/// Writes runs as lines of JSON.
#[derive(Debug)]
pub struct JsonTrace<W> {
    out: W,
    lines: JsonLines,
    result: io::Result<()>,
}

impl<W: io::Write> JsonTrace<W> {
    /// Writes to `out`, a little at a time.
    pub fn new(out: W) -> Self {
        Self { out, lines: JsonLines::default(), result: Ok(()) }
    }

    /// Whether all was written.
    ///
    /// # Errors
    ///
    /// The first error there was.
    pub fn finish(&mut self) -> io::Result<()> {
        std::mem::replace(&mut self.result, Ok(())).and_then(|()| self.out.flush())
    }

    fn write(&mut self) {
        if self.result.is_ok() {
            self.result = self.out.write_all(self.lines.text.as_bytes());
        }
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
        // Nothing may come after this: a panic ends the process.
        if self.result.is_ok() {
            self.result = self.out.flush();
        }
    }
}

/// Puts events into lines of JSON. In them `<` is written as an escape, so that they can stand in
/// a page as they are.
#[derive(Debug, Default)]
pub(crate) struct JsonLines {
    /// What was written since this was last cleared.
    pub(crate) text: String,
    /// Entries whose content was told.
    told: BTreeSet<(Index, Term)>,
}

impl JsonLines {
    pub(crate) fn begin(&mut self, run: &RunName) {
        self.told.clear();
        Line::new(&mut self.text)
            .text("run", &run.name)
            .number("version", VERSION)
            .number("seed", run.seed)
            .number("nodes", run.nodes)
            .text("replay", &run.replay)
            .end();
    }

    pub(crate) fn event(&mut self, event: &Event<'_>) {
        if let Detail::Write(batch) = event.detail {
            for entry in &batch.entries {
                if self.told.insert((entry.id.index, entry.id.term)) {
                    let line = Line::event(&mut self.text, event.at, "entry");
                    line.plain("id", entry.id).text("holds", &content(entry)).end();
                }
            }
        }
        let line = Line::event(&mut self.text, event.at, name(event.note));
        describe(line, event).end();
    }

    pub(crate) fn end(&mut self, at: Duration, failure: Option<&str>) {
        match failure {
            None => Line::event(&mut self.text, at, "end").end(),
            Some(what) => Line::event(&mut self.text, at, "failure").text("what", what).end(),
        }
    }
}

/// An object on one line.
struct Line<'a> {
    out: &'a mut String,
}

impl<'a> Line<'a> {
    fn new(out: &'a mut String) -> Self {
        out.push('{');
        Self { out }
    }

    fn event(out: &'a mut String, at: Duration, name: &str) -> Self {
        let nanos = u64::try_from(at.as_nanos()).unwrap_or(u64::MAX);
        Self::new(out).number("at", nanos).text("event", name)
    }

    fn key(&mut self, key: &str) {
        if !self.out.ends_with('{') {
            self.out.push(',');
        }
        self.push(format_args!("\"{key}\":"));
    }

    fn push(&mut self, what: fmt::Arguments<'_>) {
        fmt::Write::write_fmt(self.out, what).expect("a string takes what is written");
    }

    fn number(mut self, key: &str, value: u64) -> Self {
        self.key(key);
        self.push(format_args!("{value}"));
        self
    }

    fn signed(mut self, key: &str, value: i64) -> Self {
        self.key(key);
        self.push(format_args!("{value}"));
        self
    }

    fn node(self, key: &str, id: NodeId) -> Self {
        self.number(key, id.get())
    }

    fn maybe_node(mut self, key: &str, id: Option<NodeId>) -> Self {
        match id {
            Some(id) => self.node(key, id),
            None => {
                self.key(key);
                self.out.push_str("null");
                self
            }
        }
    }

    fn list<T: fmt::Display>(mut self, key: &str, values: impl IntoIterator<Item = T>) -> Self {
        self.key(key);
        self.out.push('[');
        for (at, value) in values.into_iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            self.push(format_args!("{comma}{value}"));
        }
        self.out.push(']');
        self
    }

    /// A string in which nothing has to be escaped.
    fn plain(mut self, key: &str, value: impl fmt::Display) -> Self {
        self.key(key);
        self.push(format_args!("\"{value}\""));
        self
    }

    fn text(mut self, key: &str, value: &str) -> Self {
        self.key(key);
        self.out.push('"');
        for c in value.chars() {
            match c {
                '"' | '\\' => self.out.extend(['\\', c]),
                // `<` could end the element of a page in which the line stands.
                '<' | '\u{2028}' | '\u{2029}' | '\0'..='\x1f' => {
                    self.push(format_args!("\\u{:04x}", u32::from(c)));
                }
                _ => self.out.push(c),
            }
        }
        self.out.push('"');
        self
    }

    fn end(self) {
        self.out.push_str("}\n");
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
        Note::Remark(_) => "remark",
    }
}

fn describe<'a>(line: Line<'a>, event: &Event<'_>) -> Line<'a> {
    match event.note {
        Note::Sent { message, fate } => {
            let line = message_fields(line, message);
            match fate {
                Fate::Travels => line,
                Fate::Lost => line.plain("fate", "lost"),
                Fate::Twice => line.plain("fate", "twice"),
            }
        }
        Note::Delivered(Summary { number, from, to, .. }) => {
            line.number("message", *number).node("from", *from).node("to", *to)
        }
        Note::Undelivered { from, to, number, why } => {
            let why = reason(*why);
            line.number("message", *number).node("from", *from).node("to", *to).plain("why", why)
        }
        Note::Opened { node, .. } => match event.detail {
            Detail::Open(found) => opened(line.node("node", *node), found),
            _ => line.node("node", *node),
        },
        Note::Wrote { node, .. } => match event.detail {
            Detail::Write(batch) => written(line.node("node", *node), batch),
            _ => line.node("node", *node),
        },
        Note::Durable { node, last } => line.node("node", *node).plain("last", last),
        Note::Applied { node, upto } | Note::Committed { node, upto } => {
            line.node("node", *node).number("index", upto.get())
        }
        Note::Became { node, role, term, leader } => line
            .node("node", *node)
            .plain("role", role)
            .number("term", term.get())
            .maybe_node("leader", *leader),
        Note::Purged { node, upto } => line.node("node", *node).plain("upto", upto),
        Note::Membership { node, at, voters: [incoming, outgoing] } => line
            .node("node", *node)
            .plain("entry", at)
            .list("voters", bits(*incoming))
            .list("outgoing", bits(*outgoing)),
        Note::Full { node } | Note::Lost { node } | Note::WriteFailed { node } => {
            line.node("node", *node)
        }
        Note::SnapshotMade { node, last } | Note::Restored { node, last } => {
            line.node("node", *node).plain("last", last)
        }
        Note::SnapshotOffered { node, to, last } => {
            line.node("node", *node).node("to", *to).plain("last", last)
        }
        Note::SnapshotReceived { node, from, last } => {
            line.node("node", *node).node("from", *from).plain("last", last)
        }
        Note::Asked { node, request, is_read } => {
            let kind = if *is_read { "read" } else { "write" };
            line.node("node", *node).number("request", *request).plain("kind", kind)
        }
        Note::Answered { node, request, how } => {
            answer_fields(line.node("node", *node).number("request", *request), how)
        }
        Note::Watches { node, client, from } => {
            line.node("node", *node).number("client", *client).signed("from_revision", *from)
        }
        Note::Told { node, client, upto } => {
            line.node("node", *node).number("client", *client).signed("upto_revision", *upto)
        }
        Note::Fault(fault) => fault_fields(line, fault),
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
        How::Applied(at) => line.plain("outcome", "applied").plain("entry", at),
        How::ReadReady(index) => line.plain("outcome", "read").number("index", index.get()),
        How::Rejected => line.plain("outcome", "rejected"),
        How::Superseded => line.plain("outcome", "superseded"),
        How::Unknown => line.plain("outcome", "unknown"),
    }
}

fn message_fields<'a>(line: Line<'a>, message: &Summary) -> Line<'a> {
    let Summary { number, from, to, term, kind } = message;
    let line = line.number("message", *number).node("from", *from).node("to", *to);
    let line = line.number("term", term.get()).plain("type", type_name(kind));
    let vote = |kind: &VoteKind| match kind {
        VoteKind::PreVote => "pre-vote",
        VoteKind::Vote => "vote",
        VoteKind::Transfer => "transfer",
    };
    match kind {
        Kind::RequestVote { kind, for_term, last } => {
            line.plain("kind", vote(kind)).number("for", for_term.get()).plain("last", last)
        }
        Kind::RequestVoteReply { kind, for_term, granted } => line
            .plain("kind", vote(kind))
            .number("for", for_term.get())
            .plain("vote", if *granted { "granted" } else { "refused" }),
        Kind::AppendEntries { prev, entries, commit } => {
            let line = line.plain("prev", prev);
            let line = match entries {
                None => line,
                Some(Run { first, last }) if first == last => line.plain("entries", first),
                Some(Run { first, last }) => line.plain("entries", format_args!("{first}..{last}")),
            };
            line.number("commit", commit.get())
        }
        Kind::Match(index) => line.number("match", index.get()),
        Kind::Conflict { prev, hint } => line.plain("conflict", prev).plain("hint", hint),
        Kind::TimeoutNow { last } => line.plain("last", last),
        Kind::Propose { count } | Kind::ProposeReply { count } => {
            line.number("count", u64::try_from(*count).unwrap_or(u64::MAX))
        }
        Kind::ReadIndex { batch } => line.number("batch", *batch),
        Kind::ReadIndexReply { batch, index } => {
            let line = line.number("batch", *batch);
            match index {
                Some(index) => line.number("index", index.get()),
                None => line.plain("index", "refused"),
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

/// What a write does to the log, in this order: drop it, put entries in, note term and vote.
fn written<'a>(mut line: Line<'a>, batch: &WriteBatch) -> Line<'a> {
    if let Some(snapshot) = &batch.reset_to {
        line = line.plain("reset_to", snapshot.last);
    }
    if let Some(first) = batch.entries.first() {
        let terms = batch.entries.iter().map(|entry| entry.id.term);
        line = line.number("first", first.id.index.get()).list("terms", terms);
    }
    if let Some(state) = batch.hard_state {
        line = line.number("term", state.term.get()).maybe_node("vote", state.voted_for);
    }
    line
}

fn opened<'a>(line: Line<'a>, found: &Recovered) -> Line<'a> {
    let runs = found.term_runs.iter().map(|first| format!("\"{first}\""));
    let line = line
        .plain("start", found.log_start)
        .list("runs", runs)
        .plain("last", found.last)
        .number("term", found.hard_state.term.get())
        .maybe_node("vote", found.hard_state.voted_for)
        .number("commit", found.hard_state.commit.get())
        .number("applied", found.applied.get());
    match &found.damaged {
        Some(range) => line.list("damaged", [range.start(), range.end()]),
        None => line,
    }
}

fn bits(set: u64) -> impl Iterator<Item = u64> {
    (0..64).filter(move |id| (set >> id) & 1 == 1)
}

/// What an entry holds, for a person.
fn content(entry: &Entry) -> String {
    match &entry.payload {
        Payload::Blank => "blank".to_owned(),
        Payload::Membership(membership) => members(membership),
        Payload::Command(_) | Payload::Session(_) => {
            if let Some(command) = command_of(entry) {
                return format!("#{} {}", command.request, action(&command.action));
            }
            match &entry.payload {
                Payload::Session(content) => match SessionCommand::decode(content) {
                    Some(SessionCommand::Open) => "open a session".to_owned(),
                    _ => "close a session".to_owned(),
                },
                _ => "a command".to_owned(),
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
        text.push_str(&format!(", and those before:{outgoing}"));
    }
    text
}

fn action(action: &Action) -> String {
    match action {
        Action::Note { value, .. } => format!("note {value}"),
        Action::Put { key, value } => format!("put {key} = {}", shown(value)),
        Action::Append { key, value } => format!("append to {key}: {}", shown(value)),
        Action::Delete { key } => format!("delete {key}"),
        Action::Compact { keep } => format!("compact, keep {keep}"),
        Action::PutWithLease { key, value, lease } => {
            format!("put {key} = {} with lease {lease}", shown(value))
        }
        Action::Lock { key, lease, .. } => format!("lock {key} with lease {lease}"),
        Action::Lease(LeaseCommand::Grant { id, ttl }) => format!("grant lease {id} for {ttl} s"),
        Action::Lease(LeaseCommand::Revoke { id }) => format!("revoke lease {id}"),
        Action::Lease(LeaseCommand::Renew { ids }) => format!("renew leases {ids:?}"),
        Action::Lease(LeaseCommand::Expire { leases }) => {
            let ids: Vec<i64> = leases.iter().map(|(id, _)| *id).collect();
            format!("end leases {ids:?}")
        }
        Action::Lease(_) => "something with leases".to_owned(),
    }
}

/// Values are text or, from most clients here, a number of eight bytes with more bytes behind it.
fn shown(value: &[u8]) -> String {
    let text = str::from_utf8(value).ok().filter(|text| !text.contains('\0'));
    match (text, value.split_first_chunk()) {
        (Some(text), _) if text.chars().nth(VALUE_CHARS_MAX).is_none() => text.to_owned(),
        (Some(text), _) => text.chars().take(VALUE_CHARS_MAX).chain(['…']).collect(),
        (None, Some((number, _))) => u64::from_le_bytes(*number).to_string(),
        (None, None) => format!("{} bytes", value.len()),
    }
}
