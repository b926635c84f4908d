//! The leader's round-trip time estimate. A round is its send time, and the reply echoes it.

use std::{sync::Arc, time::Duration};

use kontiki_raft::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, Config, Effects, EntryId, Envelope,
    Input, Membership, Message, NodeId, Outbound, RaftCore, Recovered, Report, RequestVoteReply,
    Timestamp,
};

const PEER: NodeId = NodeId(2);

/// Node `n1`. The test acts as `n2`.
struct Node {
    core: RaftCore,
    now: Timestamp,
}

impl Node {
    fn new() -> Self {
        let membership = Membership::of_voters([(NodeId(1), "a"), (PEER, "b")]);
        let recovered = Recovered {
            memberships: vec![(EntryId::ZERO, Arc::new(membership))],
            is_pristine: true,
            ..Recovered::default()
        };
        let now = Timestamp(1);
        let core =
            RaftCore::new(Config::new(NodeId(1), 1), recovered, now).expect("the state is valid");
        Self { core, now }
    }

    fn wait(&mut self, time: Duration) {
        self.now = self.now + time;
    }

    fn receive(&mut self, body: Body) {
        let message = Message { term: self.core.status().term(), body };
        self.core.step(self.now, Input::Message { from: PEER, message });
    }

    /// Returns all messages that the node sends, completing its writes immediately.
    fn drain_messages(&mut self) -> Vec<Body> {
        let (mut effects, mut sent) = (Effects::default(), Vec::new());
        loop {
            self.core.poll(self.now, &mut effects);
            sent.extend(effects.messages.drain(..).filter_map(|outbound| match outbound {
                Outbound::Send(Envelope { message, .. }) => Some(message.body),
                Outbound::SendStored { .. } => None,
            }));
            match effects.write.take() {
                Some(write) => self.core.step(self.now, Input::Persisted(write.ticket)),
                None => return sent,
            }
        }
    }

    fn elect(&mut self) -> AppendEntries {
        self.wait(Duration::from_secs(5));
        self.core.step(self.now, Input::Timeout);
        loop {
            let sent = self.drain_messages();
            match sent.into_iter().next() {
                Some(Body::RequestVote(request)) => {
                    let (kind, for_term) = (request.kind, request.for_term);
                    let reply = RequestVoteReply { kind, for_term, granted: true };
                    self.receive(Body::RequestVoteReply(reply));
                }
                Some(Body::AppendEntries(append)) => return append,
                other => panic!("unexpected message in an election: {other:?}"),
            }
        }
    }

    fn acknowledge(&mut self, append: &AppendEntries) {
        let last = append.entries.iter().last().map_or(append.prev, |entry| entry.id).index;
        let result = AppendResult::Match(last);
        let (session, round, report) = (append.session, append.round, Report::default());
        let reply = AppendEntriesReply { session, round, received: last, result, report };
        self.receive(Body::AppendEntriesReply(reply));
    }

    /// Advances to the next heartbeat and returns it.
    fn heartbeat(&mut self) -> AppendEntries {
        self.wait(Duration::from_millis(100));
        self.core.step(self.now, Input::Timeout);
        let append = self.drain_messages().into_iter().find_map(|body| match body {
            Body::AppendEntries(append) => Some(append),
            _ => None,
        });
        append.expect("a heartbeat is due")
    }

    /// Rounded to milliseconds, because simultaneous rounds differ by a nanosecond.
    fn round_trip(&self) -> Option<u128> {
        let took = self.core.status().progress[0].round_trip;
        took.map(|took| (took + Duration::from_micros(500)).as_millis())
    }
}

#[test]
fn round_trip_time_is_sampled_once_per_round_and_smoothed() {
    let mut node = Node::new();
    let first = node.elect();
    assert_eq!(node.round_trip(), None);
    node.wait(Duration::from_millis(40));
    node.acknowledge(&first);
    assert_eq!(node.round_trip(), Some(40));

    // A second reply to the same round, after a disk write or by duplication, is not a sample.
    node.wait(Duration::from_millis(500));
    node.acknowledge(&first);
    assert_eq!(node.round_trip(), Some(40));

    // A new sample has a weight of one eighth.
    let second = node.heartbeat();
    node.wait(Duration::from_millis(120));
    node.acknowledge(&second);
    assert_eq!(node.round_trip(), Some(50));
}
