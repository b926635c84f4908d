//! Tests a complete node step by step, without threads or clocks. Its disk completes writes
//! immediately.

use std::{io::ErrorKind, sync::Arc, sync::mpsc, time::Duration};

use kontiki::{
    Config, EntryId, Index, Membership, NodeId, ReadError, ReadMode, Recovered, Rejection, Role,
    clock::Timestamp,
    storage::SnapshotMeta,
    unstable::{
        Answer, ApplyEvent, ApplyJob, LogEvent, LogJob, Node, NodeAction, NodeSettings, Position,
        Reply, RequestId, Start,
    },
};
use kontiki_raft::{Input, RaftCore};

use crate::support::List;

const SETTINGS: NodeSettings = NodeSettings {
    request_timeout: Duration::from_secs(5),
    can_save: true,
    snapshot_after_bytes: u64::MAX,
};

/// The only node of a cluster.
struct SingleNode {
    node: Node<List, &'static str>,
    now: Timestamp,
}

impl SingleNode {
    /// Creates a node and makes it the leader.
    fn new() -> Self {
        let now = Timestamp(1_000_000);
        let membership = Arc::new(Membership::of_voters([(NodeId(1), "n1")]));
        let recovered = Recovered {
            memberships: vec![(EntryId::ZERO, Arc::clone(&membership))],
            is_pristine: true,
            ..Recovered::default()
        };
        let mut config = Config::new(NodeId(1), 7);
        config.pending_reads_max = 1;
        let core = RaftCore::new(config, recovered, now).unwrap();
        let position =
            Position { applied: EntryId::ZERO, membership: Some(membership), has_state: true };
        let start = Start { position, is_in_memory: true, newest: None };
        let mut single = Self { node: Node::new(core, start, SETTINGS, now), now };
        while single.node.status().soft_state.role != Role::Leader {
            single.now = single.now.max(single.node.next_deadline().unwrap());
            single.poll();
        }
        let applied = single.node.status().commit_index;
        single.apply(applied, Vec::new());
        single
    }

    fn propose(&mut self) -> RequestId {
        self.node.propose("client", "a".into(), false, None, self.now + SETTINGS.request_timeout)
    }

    /// Polls the node, and returns all actions other than log jobs.
    fn poll(&mut self) -> Vec<NodeAction<List, &'static str>> {
        let mut others = Vec::new();
        while self.node.next_deadline().is_some_and(|at| at <= self.now) {
            let mut actions = Vec::new();
            self.node.poll(self.now, &mut actions);
            for action in actions {
                match action {
                    NodeAction::Log(LogJob::Write(write)) => {
                        let event = LogEvent::Persisted { ticket: write.ticket, last: None };
                        self.node.on_log(self.now, event);
                    }
                    action => others.push(action),
                }
            }
        }
        others
    }

    fn apply(&mut self, upto: Index, responses: Vec<(RequestId, EntryId, Reply<usize>)>) {
        let (durable, bytes) = (Index(0), 0);
        self.node.on_apply(self.now, ApplyEvent::Applied { upto, durable, bytes, responses });
    }
}

/// The state machine responds after the request has timed out.
#[test]
fn a_request_completes_once_even_if_the_state_machine_is_late() {
    let mut single = SingleNode::new();
    let id = single.propose();
    let actions = single.poll();
    let is_handed = |action: &NodeAction<_, _>| {
        matches!(action, NodeAction::Apply(ApplyJob::Apply { waiters, .. })
            if waiters.iter().any(|(_, waiter)| *waiter == id))
    };
    assert!(actions.iter().any(is_handed));
    let at = single.node.status().last;

    single.now = single.now + SETTINGS.request_timeout;
    let answers = single.poll();
    let is_unknown = |action: &NodeAction<_, _>| {
        matches!(action, NodeAction::Answer { waiter: "client", answer: Answer::Unknown { at: Some(told) }, .. }
            if *told == at)
    };
    assert!(answers.iter().any(is_unknown));
    single.apply(at.index, vec![(id, at, Reply::Response(1))]);
    let is_answer = |action: &NodeAction<_, _>| matches!(action, NodeAction::Respond { .. });
    assert!(!single.poll().iter().any(is_answer), "the request has already completed");
}

/// With a limit of one read, the next read is rejected until the first is served.
#[test]
fn queued_reads_are_bounded() {
    let mut single = SingleNode::new();
    let (tell, told) = mpsc::channel();
    let read = |single: &mut SingleNode| {
        let tell = tell.clone();
        let serve = move |machine: Result<&List, ReadError>| {
            tell.send(machine.map(|list| list.0.len())).unwrap();
        };
        single.node.read(single.now, ReadMode::ReadIndex, Box::new(serve));
        let is_read =
            |action: &mut NodeAction<_, _>| matches!(action, NodeAction::Apply(ApplyJob::Read(_)));
        single.poll().extract_if(.., is_read).next()
    };
    let first = read(&mut single).unwrap();
    assert!(read(&mut single).is_none());
    assert!(matches!(told.try_recv(), Ok(Err(ReadError::Rejected(Rejection::Busy)))));
    let NodeAction::Apply(ApplyJob::Read(serve)) = first else { panic!("expected a read job") };
    serve(Ok(&List::default()));
    assert!(matches!(told.try_recv(), Ok(Ok(0))));
    assert!(read(&mut single).is_some());
}

/// A snapshot arrives from a leader, and the node reaches its last entry by applying the log. The
/// node can then use it like one of its own.
#[test]
fn a_received_snapshot_is_reused_once_the_log_reaches_it() {
    let mut single = SingleNode::new();
    let membership = Arc::new(single.node.status().membership.clone());
    single.propose();
    single.poll();
    let meta = SnapshotMeta { last: single.node.status().last, membership };
    let input = Input::SnapshotReceived { from: NodeId(2), meta: meta.clone() };
    single.node.handle(single.now, input);
    single.apply(meta.last.index, Vec::new());
    single.node.save("operator");
    let is_it = |action: &NodeAction<_, _>| {
        matches!(action, NodeAction::SnapshotMade { waiter: "operator", result: Ok(made) }
            if *made == meta)
    };
    assert!(single.poll().iter().any(is_it), "no new snapshot is created");
}

/// The log still continues from the older snapshot, but the next one needs its space.
#[test]
fn a_full_disk_gives_up_the_fallback_snapshot_if_the_next_does_not_fit() {
    let mut single = SingleNode::new();
    let mut snapshot = |is_full: bool, fits: bool| {
        single.now = single.now + Duration::from_secs(30);
        single.node.on_log(single.now, LogEvent::Space { is_full: false });
        single.propose();
        single.poll();
        let status = single.node.status();
        let (last, membership) = (status.last, Arc::new(status.membership.clone()));
        single.apply(last.index, Vec::new());
        single.node.save("operator");
        single.node.on_log(single.now, LogEvent::Space { is_full });
        let written = fits.then_some(SnapshotMeta { last, membership });
        single.node.on_snapshot(single.now, written.ok_or(ErrorKind::StorageFull.into()));
        let removed = single.poll().into_iter().find_map(|action| match action {
            NodeAction::RemoveFallback(newest) => Some(newest),
            _ => None,
        });
        (last.index, removed)
    };
    let (fallback, _) = snapshot(false, true);
    assert_eq!(snapshot(true, true), (fallback.next(), None));
    assert_eq!(snapshot(false, false).1, None);
    assert_eq!(snapshot(true, false).1, Some(fallback.next()));
    assert_eq!(snapshot(true, false).1, None, "the verification may still be running");
    assert_eq!(snapshot(true, false).1, Some(fallback.next()), "it may have failed");
    let (newest, _) = snapshot(true, true);
    assert_eq!(snapshot(true, false).1, Some(newest));
}
