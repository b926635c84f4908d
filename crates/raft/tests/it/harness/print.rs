//! Single-line formatting of values for script output.

use std::collections::BTreeMap;

use kontiki_raft::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, Bytes, Change, ChangeSet, Entry,
    EntryId, Extension, ExtensionItem, MemberRole, Membership, Message, NodeId, Payload, Promotion,
    ProposalId, ReadMode, Readmission, RequestVote, RequestVoteReply, VoteKind,
};

use super::command::Link;

/// `1@1 2@2`, and `3..5@2` for three or more of a term in a row.
pub(crate) fn ids<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> String {
    let mut runs: Vec<(EntryId, EntryId)> = Vec::new();
    for entry in entries {
        match runs.last_mut() {
            Some((_, last))
                if last.term == entry.id.term && last.index.next() == entry.id.index =>
            {
                *last = entry.id;
            }
            Some(_) | None => runs.push((entry.id, entry.id)),
        }
    }
    let texts: Vec<String> = runs
        .into_iter()
        .map(|(first, last)| match last.index.get() - first.index.get() {
            0 => first.to_string(),
            1 => format!("{first} {last}"),
            _ => format!("{}..{last}", first.index),
        })
        .collect();
    texts.join(" ")
}

/// `3@2=a`, or `2@2` for an entry without a command.
pub(crate) fn entry(entry: &Entry) -> String {
    match &entry.payload {
        payload if payload.is_stripped() => format!("{}=stripped", entry.id),
        Payload::Command(bytes) | Payload::Session(bytes) => {
            format!("{}={}", entry.id, command(bytes))
        }
        Payload::Blank => entry.id.to_string(),
        Payload::Membership(members) => format!("{}={}", entry.id, membership(members)),
    }
}

/// Formats a membership. In `{n1 n2 n3 +n4 ++n5}`, `+` marks a learner, and `++` a learner with
/// automatic promotion. `{n1 n2 n4 & n1 n2 n3}` is joint, with the outgoing voters last.
pub(crate) fn membership(membership: &Membership) -> String {
    let mut words: Vec<String> = membership.voters().map(|id| id.to_string()).collect();
    for member in &membership.members {
        let id = member.id;
        match member.role {
            MemberRole::Learner { promotion: Promotion::ByHand } => words.push(format!("+{id}")),
            MemberRole::Learner { promotion: Promotion::WhenCaughtUp } => {
                words.push(format!("++{id}"));
            }
            MemberRole::Learner { promotion: Promotion::Replacing(old) } => {
                words.push(format!("++{id} for {old}"));
            }
            _ => {}
        }
    }
    if membership.is_joint() {
        words.push("&".to_owned());
        words.extend(membership.outgoing.iter().map(NodeId::to_string));
    }
    format!("{{{}}}", words.join(" "))
}

/// Formats a change in script syntax.
fn change(change: &ChangeSet) -> String {
    let step = |step: &Change| match step {
        Change::AddLearner { address, auto_promote: false, .. } => format!("add={address}"),
        Change::AddLearner { address, auto_promote: true, .. } => format!("join={address}"),
        Change::Promote(id) => format!("promote={id}"),
        Change::Demote(id) => format!("demote={id}"),
        Change::Remove(id) => format!("remove={id}"),
        Change::Replace { old, address, .. } => format!("replace={old} by={address}"),
        Change::Update { id, .. } => format!("update={id}"),
    };
    change.changes.iter().map(step).collect::<Vec<_>>().join(" ")
}

/// The command, or its size when it is long.
pub(crate) fn command(bytes: &Bytes) -> String {
    if 16 < bytes.len() {
        return format!("{}-bytes", bytes.len());
    }
    String::from_utf8_lossy(bytes).into_owned()
}

/// Stable names for wire IDs, which start at a random value in each incarnation.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// Batches of reads, by the order in which they were seen.
    batches: Vec<u64>,
    /// Forwarded proposals, by their commands.
    proposals: BTreeMap<ProposalId, String>,
}

impl Names {
    /// Formats a message with its sender, term and receiver.
    pub(crate) fn show(&mut self, link: Link, message: &Message) -> String {
        format!("{}/{} -> {} {}", link.from, message.term, link.to, self.body(&message.body))
    }

    /// Formats an extension, unless it is a health report.
    pub(crate) fn show_extension(&mut self, link: Link, extension: &Extension) -> Option<String> {
        let items = extension.items.iter().map(|item| self.item(item));
        let items = items.collect::<Option<Vec<_>>>()?.join(", ");
        Some(format!("{}/{} -> {} {items}", link.from, extension.term, link.to))
    }

    fn item(&mut self, item: &ExtensionItem) -> Option<String> {
        Some(match item {
            ExtensionItem::Read(request) => {
                let batch = self.batch(request.batch);
                let lease = if request.mode == ReadMode::Lease { " lease" } else { "" };
                format!("ReadRequest batch={batch} received={}{lease}", request.received)
            }
            ExtensionItem::CanCommit => "CanCommit".to_owned(),
            ExtensionItem::Durable(index) => format!("Durable index={index}"),
            ExtensionItem::ReadAt { batch, index } => {
                format!("ReadAt batch={} index={index}", self.batch(*batch))
            }
            _ => return None,
        })
    }

    /// Formats a message body. Rounds and sessions are omitted for readability.
    fn body(&mut self, body: &Body) -> String {
        match body {
            Body::RequestVote(RequestVote { kind, for_term, last }) => {
                format!("{} for={for_term} last={last}", vote_kind(*kind))
            }
            Body::RequestVoteReply(RequestVoteReply { kind, for_term, granted }) => {
                let answer = if *granted { "granted" } else { "refused" };
                format!("{}Reply for={for_term} {answer}", vote_kind(*kind))
            }
            Body::AppendEntries(AppendEntries { prev, commit, entries, readmission, .. }) => {
                let ids = ids(entries);
                let entries = if ids.is_empty() { ids } else { format!(" [{ids}]") };
                let readmission = match readmission {
                    None => String::new(),
                    Some(Readmission { life: Readmission::LOST, upto }) => format!(" lost={upto}"),
                    Some(Readmission { upto, .. }) => format!(" readmit-at={upto}"),
                };
                format!("AppendEntries prev={prev}{entries} commit={commit}{readmission}")
            }
            Body::AppendEntriesReply(AppendEntriesReply { received, result, report, .. }) => {
                let result = match result {
                    AppendResult::Match(index) if index < received => {
                        format!("match={index} received={received}")
                    }
                    AppendResult::Match(index) => format!("match={index}"),
                    AppendResult::Conflict { prev, hint } => {
                        format!("conflict prev={prev} hint={hint}")
                    }
                };
                let full = if report.is_full { " full" } else { "" };
                let damaged = if report.damaged.is_some() { " damaged" } else { "" };
                let needs = report.needs_snapshot;
                let needs = needs.map_or(String::new(), |at| format!(" needs-snapshot={at}"));
                format!("AppendEntriesReply {result}{full}{damaged}{needs}")
            }
            Body::TimeoutNow { last } => format!("TimeoutNow last={last}"),
            Body::Propose(proposals) => {
                let named = proposals.iter().map(|p| (p.id, command(&p.command)));
                self.proposals.extend(named);
                let commands: Vec<String> = proposals.iter().map(|p| command(&p.command)).collect();
                format!("Propose [{}]", commands.join(" "))
            }
            Body::ChangeMembership { id, change: wanted } => {
                self.proposals.insert(*id, "change".to_owned());
                format!("ChangeMembership {}", change(wanted))
            }
            Body::ProposeReply(results) => {
                let results: Vec<String> = results
                    .iter()
                    .map(|(id, result)| {
                        let name = self.proposals.get(id).map_or("?", String::as_str);
                        match result {
                            Ok(at) => format!("{name} appended {at}"),
                            Err(why) => format!("{name} rejected: {why}"),
                        }
                    })
                    .collect();
                format!("ProposeReply [{}]", results.join("; "))
            }
            Body::ReadIndex { batch } => format!("ReadIndex batch={}", self.batch(*batch)),
            Body::ReadIndexReply { batch, result } => {
                let batch = self.batch(*batch);
                match result {
                    Ok(index) => format!("ReadIndexReply batch={batch} index={index}"),
                    Err(why) => format!("ReadIndexReply batch={batch} rejected: {why}"),
                }
            }
        }
    }

    fn batch(&mut self, number: u64) -> usize {
        let known = self.batches.iter().position(|&batch| batch == number);
        1 + known.unwrap_or_else(|| {
            self.batches.push(number);
            self.batches.len() - 1
        })
    }
}

fn vote_kind(kind: VoteKind) -> &'static str {
    match kind {
        VoteKind::PreVote => "PreVote",
        VoteKind::Vote => "RequestVote",
        VoteKind::Transfer => "TransferVote",
    }
}
