//! Tests that numbered commands outlive the node and the process of their session. A retry on
//! another node is applied once.

use std::{io, sync::mpsc};

use kontiki::{
    Bytes, Command, EntryId, NumberedCommand, Raft, Retry, SessionError, StateMachine,
    session::{SessionCommand, SessionResponse},
};

use crate::support::{Cluster, List, eventually, leader, quick, small_log};

/// A list that blocks at the command `held` until its gate, if any, is dropped.
#[derive(Default)]
struct Gated {
    list: List,
    gate: Option<mpsc::Receiver<()>>,
}

impl StateMachine for Gated {
    type Response = usize;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> usize {
        if command.data[..] == *b"held"
            && let Some(gate) = self.gate.take()
        {
            gate.recv().expect_err("nothing is ever sent");
        }
        self.list.apply(command)
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        self.list.snapshot()
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.list.restore(at, from)
    }
}

async fn start(cluster: &Cluster, id: u64, gate: Option<mpsc::Receiver<()>>) -> Raft<Gated> {
    Raft::builder(id, Gated { gate, ..Gated::default() })
        .data_dir(cluster.data_dir(id))
        .bootstrap(cluster.members.clone())
        .log_options(small_log())
        .tune(quick)
        .sessions()
        .start()
        .await
        .unwrap()
}

async fn list_of(node: &Raft<Gated>) -> Vec<Vec<u8>> {
    node.read(|gated| gated.list.0.clone()).await.unwrap()
}

/// The session's node crashes after its peers have committed and applied the command, but before it
/// responds. Only the client's persisted copy of the command remains.
async fn retried_elsewhere(is_through_leader: bool) {
    let cluster = Cluster::new(3);
    let (mut nodes, mut gates) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let (hold, gate) = mpsc::channel::<()>();
        gates.push(Some(hold));
        nodes.push(start(&cluster, id, Some(gate)).await);
    }
    let leads = leader(&nodes).await;
    let dies = if is_through_leader { leads } else { (leads + 1) % 3 };
    let [first, second] = [(dies + 1) % 3, (dies + 2) % 3];
    (gates[first], gates[second]) = (None, None);

    let session = nodes[dies].session().await.unwrap();
    let command = session.number("held");
    let written_down = command.to_bytes();
    let node = nodes[dies].clone();
    let client = tokio::spawn(async move { node.propose_numbered(&command).await });
    for at in [first, second] {
        eventually("the peers have applied the command", || async {
            let len = nodes[at].read_stale(|gated| gated.list.0.len()).await.unwrap();
            (len == 1).then_some(())
        })
        .await;
    }
    let death = tokio::spawn(nodes[dies].clone().shutdown());
    let error = client.await.unwrap().unwrap_err();
    assert!(matches!(error, SessionError::Stopped(_)), "{error:?}");
    gates[dies] = None;
    death.await.unwrap().unwrap();
    drop(session);

    let command = NumberedCommand::from_bytes(written_down).unwrap();
    for at in [first, second, first] {
        assert_eq!(nodes[at].propose_numbered(&command).await.unwrap().response, 1);
    }
    let next = nodes[second].session().await.unwrap().propose("next").await.unwrap();
    assert_eq!(next.response, 2);
    nodes[dies] = start(&cluster, u64::try_from(dies).unwrap() + 1, None).await;
    for node in &nodes {
        assert_eq!(list_of(node).await, [b"held", b"next"]);
    }
}

#[tokio::test]
async fn a_command_is_applied_once_if_its_follower_crashes_before_responding() {
    retried_elsewhere(false).await;
}

#[tokio::test]
async fn a_command_is_applied_once_if_its_leader_crashes_before_responding() {
    retried_elsewhere(true).await;
}

/// The node crashes before it sends the command to any peer.
#[tokio::test]
async fn an_unsent_command_is_applied_once_through_another_node() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(&cluster, id, None).await);
    }
    let dies = (leader(&nodes).await + 1) % 3;
    let session = nodes[dies].session().await.unwrap();
    let command = session.number("once");
    nodes.remove(dies).shutdown().await.unwrap();
    let error = session.propose("to nobody").await.unwrap_err();
    assert!(matches!(error, SessionError::Stopped(_)), "{error:?}");

    // The session and its numbered command remain valid on another node. Two nodes retry the
    // command concurrently.
    let session = session.through(nodes[0].clone());
    let (one, other) =
        tokio::join!(nodes[0].propose_numbered(&command), nodes[1].propose_numbered(&command));
    assert_eq!((one.unwrap().response, other.unwrap().response), (1, 1));
    assert_eq!(session.propose("next").await.unwrap().response, 2);
    assert_eq!(nodes[1].propose_numbered(&command).await.unwrap().response, 1);
    assert_eq!(list_of(&nodes[1]).await, [b"once", b"next"]);
}

/// The cluster has no record of whether the command was applied, so it rejects the command with a
/// specific error.
#[tokio::test]
async fn a_numbered_command_of_an_expired_session_is_rejected() {
    let cluster = Cluster::new(1);
    let node = start(&cluster, 1, None).await;
    let session = node.session().await.unwrap();
    let command = session.number("late");
    session.close().await.unwrap();
    let error = node.propose_numbered(&command).await.unwrap_err();
    assert!(matches!(error, SessionError::Expired), "{error:?}");
    assert_eq!(list_of(&node).await, Vec::<Vec<u8>>::new());
}

/// A numbered command can be retried for as long as it is kept. After it is dropped, the session
/// releases its response.
#[tokio::test]
async fn a_released_numbered_command_is_rejected() {
    let cluster = Cluster::new(1);
    let node = start(&cluster, 1, None).await;
    let session = node.session().await.unwrap();
    let kept = session.number("kept");
    assert_eq!((kept.session(), kept.sequence()), (session.id(), 1));
    session.propose("in between").await.unwrap();
    let written_down = kept.to_bytes();
    assert_eq!(node.propose_numbered(&kept).await.unwrap().response, 2);
    session.propose("after it").await.unwrap();
    assert_eq!(node.propose_numbered(&kept).await.unwrap().response, 2);

    drop(kept);
    session.propose("the last").await.unwrap();
    let late = NumberedCommand::from_bytes(written_down).unwrap();
    let error = node.propose_numbered(&late).await.unwrap_err();
    assert!(matches!(error, SessionError::Answered), "{error:?}");
    assert_eq!(list_of(&node).await.len(), 4);
}

#[test]
fn invalid_bytes_do_not_decode_as_a_numbered_command() {
    let open = SessionCommand::Open.encode();
    for bytes in [&b""[..], b"\x03", &[3; 24], &open, b"hello"] {
        assert!(NumberedCommand::from_bytes(bytes.to_vec()).is_none(), "{bytes:?}");
    }
}

/// A remote client assigns its own sequence numbers, and only needs a session ID.
#[tokio::test]
async fn commands_of_a_remote_client_are_applied_once() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(&cluster, id, None).await);
    }
    let session = nodes[0].session().await.unwrap().id(); // the handle is dropped at once
    for (sequence, name) in (1..).zip(["first", "second"]) {
        let command = name.into();
        let lowest_unanswered = sequence;
        let sent = SessionCommand::Command { session, sequence, lowest_unanswered, command };
        for node in &nodes {
            let received = NumberedCommand::from_bytes(sent.encode()).unwrap();
            let answer = node.propose_numbered(&received).await.unwrap().response;
            assert_eq!(u64::try_from(answer).unwrap(), sequence, "{name}");
        }
    }
    assert_eq!(list_of(&nodes[0]).await, [b"first".to_vec(), b"second".to_vec()]);
}

/// Counts commands. It cannot decode its responses, as after an incompatible release.
#[derive(Clone, Copy, Debug, Default)]
struct Undecodable(u8);

impl SessionResponse for Undecodable {
    fn to_bytes(&self) -> Bytes {
        vec![self.0].into()
    }

    fn from_bytes(_: &Bytes) -> Option<Self> {
        None
    }
}

impl StateMachine for Undecodable {
    type Response = Self;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) -> Self {
        self.0 += 1;
        *self
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(vec![self.0])
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        from.read_exact(std::slice::from_mut(&mut self.0))
    }
}

#[tokio::test]
async fn a_cached_response_that_cannot_be_decoded_fails_only_its_retry() {
    let cluster = Cluster::new(1);
    // The second start replays the first retry.
    for count in [1, 2] {
        let builder = Raft::builder(1, Undecodable::default())
            .data_dir(cluster.data_dir(1))
            .bootstrap(cluster.members.clone())
            .log_options(small_log());
        let node = builder.sessions().start().await.unwrap();
        let session = node.session().await.unwrap();
        let command = session.number("x");
        assert_eq!(node.propose_numbered(&command).await.unwrap().response.0, count);
        let error = node.propose_numbered(&command).await.unwrap_err();
        assert!(matches!(error, SessionError::ResponseUnreadable), "{error:?}");
        assert_eq!(error.retry(), Retry::No);
        node.shutdown().await.unwrap();
    }
}
