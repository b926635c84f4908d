//! The leader may step down while its driver is reading uncached entries for a follower.

use std::{sync::Arc, time::Duration};

use kontiki_raft::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, Config, Effects, EntryId, Envelope,
    HardState, Index, Input, Membership, Message, NodeId, Outbound, RaftCore, Recovered, Report,
    RequestVoteReply, Role, Round, Session, Term, Timestamp, VoteKind,
};

/// Returns one of three nodes, with entries 1 to 4 of term 1, and the time one second after its
/// start.
fn node() -> (RaftCore, Timestamp) {
    let voters = [1, 2, 3].map(|id| (NodeId(id), id.to_string()));
    let recovered = Recovered {
        hard_state: HardState { term: Term(1), voted_for: None, commit: Index(1) },
        term_runs: vec![EntryId::new(1, 1)],
        last: EntryId::new(4, 1),
        memberships: vec![(EntryId::ZERO, Arc::new(Membership::of_voters(voters)))],
        ..Recovered::default()
    };
    let core = RaftCore::new(Config::new(NodeId(1), 1), recovered, Timestamp(0));
    (core.expect("the state is valid"), Timestamp(0) + Duration::from_secs(1))
}

/// Processes an input with an instant disk, and returns the messages sent.
fn step(core: &mut RaftCore, now: Timestamp, input: Input) -> Vec<Outbound> {
    let (mut effects, mut messages) = (Effects::default(), Vec::new());
    core.step(now, input);
    loop {
        core.poll(now, &mut effects);
        messages.append(&mut effects.messages);
        let Some(write) = effects.write.take() else { return messages };
        core.step(now, Input::Persisted(write.ticket));
    }
}

/// Elects the node with n2's vote.
fn elect(core: &mut RaftCore, now: Timestamp) {
    let term = core.status().term();
    step(core, now, Input::Campaign);
    for (kind, at) in [(VoteKind::PreVote, term), (VoteKind::Vote, term.next())] {
        let reply = RequestVoteReply { kind, for_term: term.next(), granted: true };
        let message = Message { term: at, body: Body::RequestVoteReply(reply) };
        step(core, now, Input::Message { from: NodeId(2), message });
    }
    assert_eq!(core.status().soft_state.role, Role::Leader);
}

/// n3 lacks entry 2, and the driver is asked to read it.
fn trigger_read(core: &mut RaftCore, now: Timestamp) -> Envelope {
    let reply = AppendEntriesReply {
        session: Session(2),
        round: Round(now.0),
        received: Index(1),
        result: AppendResult::Conflict { prev: EntryId::new(4, 1), hint: EntryId::new(1, 1) },
        report: Report::default(),
    };
    let message = Message { term: core.status().term(), body: Body::AppendEntriesReply(reply) };
    let messages = step(core, now, Input::Message { from: NodeId(3), message });
    let read = messages.into_iter().find_map(|outbound| match outbound {
        Outbound::SendStored { envelope, .. } => Some(envelope),
        Outbound::Send(_) => None,
    });
    read.expect("entry 2 is on the disk only")
}

#[test]
fn entries_read_for_an_earlier_term_are_not_sent() {
    let (mut core, now) = node();
    elect(&mut core, now);
    let Envelope { message, .. } = trigger_read(&mut core, now);
    assert!(core.status().may_send_stored(&message));

    // n2 becomes the leader of the next term, and may overwrite the entries being read.
    let append = AppendEntries {
        session: Session(1),
        round: Round(1),
        prev: EntryId::ZERO,
        commit: Index::ZERO,
        held_by_all: Index::ZERO,
        readmission: None,
        entries: Vec::new(),
    };
    let heartbeat = Message { term: Term(3), body: Body::AppendEntries(append) };
    step(&mut core, now, Input::Message { from: NodeId(2), message: heartbeat });
    assert!(!core.status().may_send_stored(&message));

    // Being reelected does not make the old read valid.
    elect(&mut core, now + Duration::from_secs(3));
    assert!(!core.status().may_send_stored(&message));
}
