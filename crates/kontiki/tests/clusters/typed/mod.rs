//! Typed applications: exactly-once execution, snapshots and mixed versions.

mod founding;
mod learners;
mod round_trips;
mod states;
mod values;

use std::{collections::BTreeMap, time::Duration};

use kontiki::{
    Application, ChannelTransport, Compaction, Context, ExecuteError, NumberedCommand,
    ProposeError, Raft, Rejection, Retry, Typed,
    session::SessionLimits,
    storage::MemoryLog,
    testing::{Cluster, Release},
    with_causes,
};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::support::{by_majority, quick};

#[derive(Default, Serialize, Deserialize)]
struct Old {
    sum: u64,
}

#[derive(Serialize, Deserialize)]
enum OldCommand {
    Add { step: u64 },
}

impl Application for Old {
    type Command = OldCommand;
    type Response = Result<u64, String>;

    fn apply(&mut self, OldCommand::Add { step }: OldCommand, _: &Context) -> Self::Response {
        self.sum = self.sum.checked_add(step).ok_or("overflow")?;
        Ok(self.sum)
    }
}

/// The next release. Unless it is `DECLARED`, it forgets `version_of`.
#[derive(Default, Serialize, Deserialize)]
struct New<const DECLARED: bool> {
    #[serde(default)]
    resets: u64,
    sum: u64,
    /// The version at which the latest command ran on this node.
    #[serde(skip)]
    last_version: u32,
}

#[derive(Serialize, Deserialize)]
enum NewCommand {
    Reset,
    Add {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        times: Option<u64>,
        step: u64,
    },
}

impl<const DECLARED: bool> Application for New<DECLARED> {
    type Command = NewCommand;
    type Response = Result<u64, String>;
    const VERSION: u32 = 2;

    fn apply(&mut self, command: NewCommand, context: &Context) -> Self::Response {
        self.last_version = context.version;
        match command {
            NewCommand::Reset => (self.sum, self.resets) = (0, self.resets + 1),
            NewCommand::Add { times, step } => self.sum += step * times.unwrap_or(1),
        }
        Ok(self.sum)
    }

    fn version_of(command: &NewCommand) -> u32 {
        if !DECLARED || matches!(command, NewCommand::Add { times: None, .. }) { 1 } else { 2 }
    }
}

const ONE: OldCommand = OldCommand::Add { step: 1 };

#[derive(Default)]
struct Mixed {
    network: ChannelTransport,
    logs: [MemoryLog; 3],
}

impl Mixed {
    fn builder<A: Application + Default>(&self, id: usize) -> kontiki::Builder<Typed<A>> {
        Raft::builder(id as u64, Typed::default())
            .bootstrap([(1, "n1"), (2, "n2"), (3, "n3")])
            .log_store(self.logs[id - 1].clone())
            .transport(self.network.clone())
            .tune(quick)
            .tune(by_majority)
    }

    async fn start<A: Application + Default>(&self, id: usize) -> Raft<Typed<A>> {
        self.builder(id).start().await.unwrap()
    }
}

#[tokio::test]
async fn commands_apply_exactly_once_across_leader_failures() {
    let mut cluster = Cluster::configured(
        3,
        |_| Typed::<Old>::default(),
        |builder| builder.request_timeout(Duration::from_millis(300)),
    )
    .await;
    let mut sums = Vec::new();
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let (client, mut callers) = (cluster.node(leader % 3 + 1), JoinSet::new());
        for _ in 0..200 {
            let client = client.clone();
            callers.spawn(async move { [client.execute(ONE).await, client.execute(ONE).await] });
        }
        let before = sums.len() as u64;
        client.wait_until(move |state| before < state.sum).await.unwrap();
        cluster.restart(leader).await;
        sums.extend(callers.join_all().await.into_iter().flatten().map(|it| it.unwrap().unwrap()));
        client.snapshot_now().await.unwrap();
    }
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=1200));
    let overflow = cluster.node(1).execute(OldCommand::Add { step: u64::MAX }).await.unwrap();
    assert_eq!(overflow, Err("overflow".to_owned()));
}

#[tokio::test]
async fn a_prepared_command_keeps_its_response_across_a_snapshot_and_a_restart() {
    let mut cluster = Cluster::new(1, Typed::<Old>::default).await;
    let stored = cluster.node(1).prepare(ONE).await.unwrap().to_bytes();
    for sum in [10, 21] {
        assert_eq!(cluster.node(1).execute(OldCommand::Add { step: 10 }).await.unwrap(), Ok(sum));
        let command = NumberedCommand::from_bytes(stored.clone()).unwrap();
        assert_eq!(cluster.node(1).execute_prepared(&command).await.unwrap(), Ok(11));
        cluster.node(1).snapshot_now().await.unwrap();
        cluster.restart(1).await;
    }
    assert_eq!(cluster.node(1).execute(ONE).await.unwrap(), Ok(22));
}

#[tokio::test]
async fn an_evicted_session_is_replaced() {
    let limits = SessionLimits { session_count_max: 1, ..SessionLimits::default() };
    let cluster =
        Cluster::configured(2, |_| Typed::<Old>::default(), move |it| it.session_limits(limits))
            .await;
    for sum in 1..=4 {
        assert_eq!(cluster.node(sum % 2 + 1).execute(ONE).await.unwrap(), Ok(sum));
    }
}

#[tokio::test]
async fn a_new_command_waits_for_the_last_member_which_then_cannot_be_downgraded() {
    let mixed = Mixed::default();
    let old = mixed.start::<Old>(1).await;
    let (new, _third) = (mixed.start::<New<true>>(2).await, mixed.start::<New<true>>(3).await);
    assert_eq!(new.execute(NewCommand::Add { times: None, step: 5 }).await.unwrap(), Ok(5));
    assert_eq!(old.execute(ONE).await.unwrap(), Ok(6));
    let error = new
        .clone()
        .with_timeout(Duration::from_millis(300))
        .execute(NewCommand::Reset)
        .await
        .unwrap_err();
    assert!(matches!(error, ExecuteError::Version(_)) && error.retry() == Retry::Safe, "{error}");
    assert!(error.to_string().contains("n1 has not reported"), "{error}");

    old.snapshot_now().await.unwrap();
    old.shutdown().await.unwrap();
    let (reset, upgraded) =
        tokio::join!(new.execute(NewCommand::Reset), mixed.start::<New<true>>(1));
    assert_eq!(reset.unwrap(), Ok(0));
    assert_eq!(
        upgraded.wait_for(|it| Some((it.resets, it.cluster_version()))).await.unwrap(),
        (1, 2)
    );

    upgraded.shutdown().await.unwrap();
    let fault = with_causes(&mixed.start::<Old>(1).await.stopped().await);
    assert!(fault.contains("supports only version 1; upgrade this node"), "{fault}");

    let upgraded = mixed.start::<New<true>>(1).await;
    upgraded.wait_until(|it| it.resets == 1).await.unwrap();
    upgraded.snapshot_now().await.unwrap();
    upgraded.shutdown().await.unwrap();
    let error = with_causes(&mixed.builder::<Old>(1).start().await.unwrap_err());
    assert!(error.contains("upgrade this node"), "{error}");
}

#[tokio::test]
async fn an_undeclared_command_or_field_stops_an_old_node() {
    for (command, cause) in [
        (NewCommand::Reset, "unknown variant `Reset`"),
        (NewCommand::Add { times: Some(2), step: 1 }, "unknown field `times`"),
    ] {
        let mixed = Mixed::default();
        let old = mixed.start::<Old>(1).await;
        let new = (mixed.start::<New<false>>(2).await, mixed.start::<New<false>>(3).await);
        new.0.execute(command).await.unwrap().unwrap();
        let fault = with_causes(&old.stopped().await);
        assert!(fault.contains(cause) && fault.contains("version_of"), "{fault}");
    }
}

#[tokio::test]
async fn negotiation_does_not_keep_a_dropped_node_running() {
    let node = Mixed::default().start::<New<true>>(1).await;
    let mut soft_state = node.watch();
    node.status().await.unwrap();
    drop(node);
    assert!(soft_state.wait_for(|_| false).await.is_err());
}

/// Neither its state nor its commands can be decoded when they are empty. A command replaces the
/// state with its nonzero items.
#[derive(Default, Serialize, Deserialize)]
struct Lossy {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    items: BTreeMap<(u8, u8), u8>,
}

impl Application for Lossy {
    type Command = Self;
    type Response = ();

    fn apply(&mut self, command: Self, _: &Context) {
        *self = command;
        self.items.retain(|_, value| *value != 0);
    }
}

#[tokio::test]
async fn unreadable_commands_and_snapshots_are_rejected_before_they_are_stored() {
    let cluster = Cluster::new(1, Typed::<Lossy>::default).await;
    let node = cluster.node(cluster.leader().await);
    assert!(matches!(node.execute(Lossy::default()).await, Err(ExecuteError::Invalid(_))));
    assert!(matches!(node.propose("raw").await, Err(ProposeError::Invalid(_))));
    assert!(matches!(node.propose_many(["raw"]).await[..], [Err(ProposeError::Invalid(_))]));
    assert!(node.session().await.unwrap().propose("raw").await.is_err());
    let error = node.snapshot_now().await.unwrap_err().to_string();
    assert!(error.contains("missing field `items`"), "{error}");

    let term = node.leadership().await.unwrap();
    term.execute(Lossy { items: [((1, 2), 3)].into() }).await.unwrap();
    node.snapshot_now().await.unwrap();
}

fn snapshotting_after(snapshot_after_bytes: u64) -> Release<Typed<Lossy>> {
    let compaction = Compaction { snapshot_after_bytes, ..Compaction::default() };
    Release::configured(|_| Typed::default(), move |it| it.compaction(compaction))
}

#[tokio::test]
async fn a_state_that_cannot_be_snapshotted_stops_the_log_from_growing_and_can_be_repaired() {
    let command = |value| Lossy { items: [((1, 1), value)].into() };
    let mut cluster = Cluster::new(1, Typed::<Lossy>::default).await;
    let node = cluster.restart_as(1, &snapshotting_after(500)).await.unwrap();
    let term = node.leadership().await.unwrap();
    let mut writes = 0;
    let error = loop {
        match term.execute(command(0)).await {
            Ok(()) => writes += 1,
            Err(error) => break error,
        }
        assert!(writes < 5_000, "the log grows without bound");
    };
    let is_full =
        matches!(error, ExecuteError::Propose(ProposeError::Rejected(Rejection::NoSpace)));
    assert!(is_full && node.status().await.unwrap().is_storage_full, "{error}");
    assert_eq!(node.read(|it| it.items.len()).await.unwrap(), 0);

    let node = cluster.restart_as(1, &snapshotting_after(1 << 20)).await.unwrap();
    node.execute(command(1)).await.unwrap();
    node.snapshot_now().await.unwrap();
}
