//! A follower takes in what its leader appends (§5.3).
//!
//! The reply that claims entries waits for the disk (thesis §3.8). It is not a message that
//! lies about until then: the follower remembers up to where its log agrees with the leader's,
//! and what it may say follows from that and from what is durable at the moment of saying. So
//! several acknowledgements become one, and one for entries that were cut away meanwhile cannot
//! exist (pitfall B7, CCF #5674).

use crate::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, EntryId, Index, NodeId, Payload,
    RaftCore, Round, Session, Term,
    core::{NUMBER_MAX, State},
    node::Node,
};

/// What a follower knows of its leader.
#[derive(Clone, Debug, Default)]
pub(crate) struct Following {
    pub(crate) leader: Option<NodeId>,
    /// The connection to the leader broke and it has not been heard of since. What would be
    /// passed on to it now would be lost, and its outcome unknown.
    pub(crate) is_leader_unreachable: bool,
    session: Session,
    /// The newest round seen in this session.
    round: Round,
    /// The log agrees with this leader's up to here.
    received: Index,
    /// The last durable match that the leader was told.
    told: Index,
    /// The leader waits for an answer that need not wait for the disk.
    owes_reply: bool,
}

/// How an append relates to the log.
enum Merged {
    /// The logs agree up to here.
    Agreed(Index),
    /// They do not at `prev`; they may here.
    Conflict(EntryId),
    /// No leader of this term could have sent it: it has another entry than what is committed here.
    Impossible { committed: EntryId, theirs: EntryId },
}

/// Evidence that the leader's log conflicts with a locally committed entry.
///
/// Every leader has all committed entries (§5.4.3). A conflict therefore means that more than a
/// minority of the nodes lost acknowledged data and elected a leader without it. The protocol
/// cannot determine which history clients depend on.
#[doc(alias = "divergence")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contradiction {
    /// The leader.
    pub leader: NodeId,
    /// The locally committed entry.
    pub committed: EntryId,
    /// The leader's entry at the same index.
    pub theirs: EntryId,
}

impl Following {
    pub(crate) fn of(leader: Option<NodeId>) -> Self {
        Self { leader, ..Self::default() }
    }

    /// The log agrees with the leader's up to here.
    pub(crate) fn note_received(&mut self, upto: Index) {
        self.received = self.received.max(upto);
    }

    pub(crate) fn received(&self) -> Index {
        self.received
    }

    /// The leader waits for an answer, or has reason to be glad of one.
    pub(crate) fn owe_reply(&mut self) {
        self.owes_reply = true;
    }
}

impl RaftCore {
    /// Follows the sender, if it can be the leader of this term. There is one leader a term
    /// (§5.2), so a second one is a liar, and is not listened to (pitfall D15).
    pub(crate) fn on_append_entries(&mut self, from: NodeId, append: AppendEntries) {
        if !is_well_formed(&append, self.node.term) {
            return;
        }
        if self.node.is_throttled
            && self.node.writes.oldest().is_some()
            && !append.entries.is_empty()
        {
            return;
        }
        let has_leader = match &self.state {
            State::Follower(following) => following.leader.is_some(),
            State::PreCandidate(_) | State::Candidate(_) => false,
            State::Leader(_) | State::Stopped => true,
        };
        if !has_leader {
            self.become_follower(self.node.term, Some(from));
        }
        if let State::Follower(following) = &mut self.state
            && following.leader == Some(from)
        {
            following.on_append_entries(&mut self.node, from, append);
        }
    }

    /// Returns the conflict between a leader's log and a locally committed entry, if one was
    /// detected. The core rejects that leader's entries. The host should stop, because this node's
    /// state has diverged from the cluster.
    #[must_use]
    pub fn contradiction(&self) -> Option<Contradiction> {
        self.node.contradiction
    }
}

impl Following {
    fn on_append_entries(&mut self, node: &mut Node, from: NodeId, append: AppendEntries) {
        node.pledge_loyalty(node.now);
        self.is_leader_unreachable = false;
        if append.session < self.session {
            return; // sent before the leader started anew with us
        }
        if self.session < append.session {
            self.session = append.session;
            self.round = Round::default();
        }
        self.round = self.round.max(append.round);

        node.note_readmission(append.readmission);
        node.note_lost(append.readmission, append.prev);
        let prev = append.prev;
        let (is_empty, is_answered) =
            (append.entries.is_empty(), append.round != Round::UNANSWERED);
        let (commit, held_by_all) = (append.commit, append.held_by_all);
        match self.merge(node, append) {
            Merged::Agreed(upto) => {
                // What the disk has to take first is answered when it has.
                let is_durable = upto <= node.writes.durable_index();
                self.owes_reply |= is_answered && (is_empty || is_durable);
                self.on_agreed(node, upto, commit, held_by_all);
            }
            Merged::Conflict(hint) => self.reply(node, from, AppendResult::Conflict { prev, hint }),
            Merged::Impossible { committed, theirs } => {
                node.contradiction = Some(Contradiction { leader: from, committed, theirs });
            }
        }
    }

    /// Adds what is new. Cuts the log only at the first entry that conflicts: a late or
    /// repeated message must not take back what a newer one has brought (pitfall M15).
    fn merge(&mut self, node: &mut Node, append: AppendEntries) -> Merged {
        let AppendEntries { prev, entries, .. } = append;
        match node.log.id_at(prev.index) {
            Some(known) if known == prev => {}
            // Purged, so it was committed, so every later leader has it (§5.4.3).
            None if prev.index < node.log.start().index => {}
            Some(committed) if prev.index <= node.commit_index => {
                return Merged::Impossible { committed, theirs: prev };
            }
            Some(_) | None => return Merged::Conflict(node.log.last_not_after(prev)),
        }

        let upto = entries.last().map_or(prev.index, |entry| entry.id.index);
        for entry in entries {
            let index = entry.id.index;
            let known = node.log.id_at(index);
            if known == Some(entry.id) || index < node.log.start().index {
                continue;
            }
            if let Some(known) = known {
                // What the log starts after is committed, too.
                if index <= node.commit_index {
                    return Merged::Impossible { committed: known, theirs: entry.id };
                }
                node.cut_log(index);
                self.forget_received(index);
            }
            node.take_entry(entry);
        }
        Merged::Agreed(upto)
    }

    /// The log was cut at `from`. An honest leader never contradicts what it sent in the same
    /// term; of another one we must not believe both (pitfall D15).
    pub(crate) fn forget_received(&mut self, from: Index) {
        self.received = self.received.min(from.prev());
        self.told = self.told.min(from.prev());
    }

    fn on_agreed(&mut self, node: &mut Node, upto: Index, commit: Index, held_by_all: Index) {
        self.received = self.received.max(upto);
        // Beyond `received` our entries may be those of another leader (Figure 2: the minimum
        // of the leader's commit and the last new entry).
        let commit = commit.min(self.received);
        node.commit_index = node.commit_index.max(commit);
        node.held_by_all = node.held_by_all.max(held_by_all.min(node.commit_index));
    }

    /// Tells the leader what is durable here, if it waits for an answer or there is news.
    ///
    /// Deviation: in Figure 2 each request is answered by `success`. One answer with an index
    /// speaks for all requests before it.
    pub(crate) fn maybe_reply_to_leader(&mut self, node: &mut Node) {
        let Some(leader) = self.leader else { return };
        let matched = self.received.min(node.writes.durable_index());
        if !self.owes_reply && matched <= self.told {
            return;
        }
        self.owes_reply = false;
        self.told = matched;
        self.reply(node, leader, AppendResult::Match(matched));
    }

    fn reply(&self, node: &mut Node, leader: NodeId, result: AppendResult) {
        let &Self { session, round, received, .. } = self;
        let report = node.report();
        let reply = AppendEntriesReply { session, round, received, result, report };
        node.send(leader, Body::AppendEntriesReply(reply));
    }
}

impl Node {
    /// Lets a leader of an earlier term hear of ours. Nothing is claimed.
    pub(crate) fn reject_append(&mut self, from: NodeId, append: &AppendEntries) {
        let reply = AppendEntriesReply {
            session: append.session,
            round: append.round,
            received: Index::ZERO,
            result: AppendResult::Match(Index::ZERO),
            report: self.report(),
        };
        self.send(from, Body::AppendEntriesReply(reply));
    }
}

/// Whether a leader of `term` could have sent it: consecutive entries whose terms ascend and
/// are not of the future, and memberships that could decide something. The bytes came from
/// outside.
fn is_well_formed(append: &AppendEntries, term: Term) -> bool {
    let mut last = append.prev;
    append.entries.iter().all(|entry| {
        let follows = last.index.get().checked_add(1) == Some(entry.id.index.get())
            && last.term <= entry.id.term
            && is_payload_sound(&entry.payload);
        last = entry.id;
        follows
    }) && last.term <= term
        && last.index.get() < NUMBER_MAX
}

fn is_payload_sound(payload: &Payload) -> bool {
    match payload {
        Payload::Membership(membership) => membership.is_sound(),
        Payload::Blank | Payload::Command(_) | Payload::Session(_) => true,
    }
}
