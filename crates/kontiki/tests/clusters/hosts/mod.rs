//! Hosts with many groups, on real threads, disks and loopback sockets.

mod contexts;
mod failover;
mod isolation;
mod recovery;

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex, mpsc},
};

use kontiki::{
    Application, Command, Compaction, Context, EntryId, Fault, GroupError, Host, ProposeError,
    Raft, StartError, StateMachine, Typed, Witness,
    groups::{GroupId, HostBuilder, Machines},
    with_causes,
};
use tempfile::TempDir;
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::support::{List, eventually, free_address, quick, small_log, wiring};

pub(crate) struct Hosts {
    pub(crate) dir: TempDir,
    addresses: Vec<String>,
}

impl Hosts {
    pub(crate) fn new(count: usize) -> Self {
        let addresses = std::iter::repeat_with(free_address).take(count).collect();
        Self { dir: tempfile::tempdir().unwrap(), addresses }
    }

    /// Each host knows only those with lower IDs.
    pub(crate) fn builder(&self, id: u64) -> HostBuilder {
        wiring::host(Host::builder(id))
            .data_dir(self.dir.path().join(id.to_string()))
            .peers((1..=id).zip(&self.addresses))
            .log_options(small_log())
            .tune(quick)
            .machines("list", |_| Ok(List::default()))
            .machines("sum", |_| Ok(Typed::new(Sum(0))))
    }

    async fn start(&self, configure: impl Fn(HostBuilder) -> HostBuilder) -> Vec<Host> {
        let mut hosts = Vec::new();
        for id in 1..=self.addresses.len() as u64 {
            hosts.push(configure(self.builder(id)).start().await.unwrap());
        }
        hosts
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Sum(u64);

impl Application for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, amount: u64, _: &Context) -> u64 {
        self.0 += amount;
        self.0
    }
}

pub(crate) async fn replica<S: StateMachine>(host: &Host, group: u64) -> Raft<S> {
    eventually("the replica exists", || async { host.group(group).ok() }).await
}

#[tokio::test]
async fn typed_groups_replicate_and_reopen_after_a_restart() {
    let cluster = Hosts::new(3);
    let hosts = cluster.start(|builder| builder).await;
    for group in 1..=20 {
        let sum: Raft<Typed<Sum>> = hosts[0].create(group, "sum", [1, 2, 3]).await.unwrap();
        assert_eq!(sum.execute(group).await.unwrap(), group);
    }
    assert!(matches!(hosts[0].group::<List>(1), Err(GroupError::WrongType(GroupId(1)))));
    assert!(matches!(hosts[0].create::<List>(21, "sum", [1]).await, Err(GroupError::WrongType(_))));
    hosts[0].delete(20).await.unwrap();
    let old = replica::<Typed<Sum>>(&hosts[0], 1).await;
    for host in hosts {
        host.shutdown().await.unwrap();
    }
    assert!(matches!(old.stopped().await, Fault::Shutdown));

    let hosts = cluster.start(|builder| builder).await;
    assert_eq!(hosts[0].groups(), (1..20).map(GroupId).collect::<Vec<_>>());
    for group in 1..20 {
        let sum = replica::<Typed<Sum>>(&hosts[2], group).await;
        assert_eq!(sum.execute(100).await.unwrap(), group + 100);
    }
    eventually("all groups are quiescent", || async {
        let status = hosts[1].status().await.unwrap();
        (status.quiescent_groups == 19 && status.running_groups == 19).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_replica_moves_with_a_snapshot_of_several_chunks() {
    let cluster = Hosts::new(4);
    let removed = Arc::new(Mutex::new(Vec::new()));
    let compaction =
        Compaction { keep_bytes: 0, slow_follower_bytes_max: 1, ..Compaction::default() };
    let configure = |builder: HostBuilder| {
        let removed = Arc::clone(&removed);
        let machines = Machines::new(|_| Ok(List::default())).on_remove(move |group| {
            let mut removed = removed.lock().unwrap();
            removed.push(group);
            if removed.len() == 1 { Err(io::Error::other("not yet")) } else { Ok(()) }
        });
        builder.compaction(compaction).machines_with("large", machines)
    };
    let hosts = cluster.start(configure).await;
    let list: Raft<List> = hosts[0].create(7, "large", [1, 2, 3]).await.unwrap();
    for item in 0..7 {
        list.propose(vec![item; 1 << 20]).await.unwrap();
    }
    for host in &hosts[..3] {
        let list = replica::<List>(host, 7).await;
        list.read_barrier().await.unwrap();
        list.snapshot_now().await.unwrap();
    }
    hosts[1].move_replica(7, 1, 4).await.unwrap();
    let moved = replica::<List>(&hosts[3], 7).await;
    assert_eq!(
        moved.read(|list| list.0.iter().map(Vec::len).sum::<usize>()).await.unwrap(),
        7 << 20
    );
    assert!(cluster.dir.path().join("4/snapshots/7-4").exists(), "the log was replayed instead");
    assert!(matches!(list.stopped().await, Fault::Removed));
    eventually("the removal is retried", || async {
        (removed.lock().unwrap().len() == 2).then_some(())
    })
    .await;
    assert!(!cluster.dir.path().join("1/snapshots/7-1").exists());
}

#[tokio::test]
async fn add_peer_connects_hosts_that_do_not_know_each_other() {
    let cluster = Hosts::new(2);
    let mut hosts = Vec::new();
    for (id, address) in (1_u64..).zip(&cluster.addresses) {
        let builder = Host::builder(id).data_dir(cluster.dir.path().join(id.to_string()));
        hosts.push(builder.peers([(id, address)]).log_options(small_log()).start().await.unwrap());
    }
    assert!(hosts[0].status().await.unwrap().peers.is_empty());
    // The host's own ID is ignored, so that all hosts can be given the same list.
    for (id, address) in (1_u64..).zip(&cluster.addresses) {
        hosts[0].add_peer(id, address);
    }
    for (host, other) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
        eventually("the other host is the only peer, and is healthy", || async {
            let peers = host.status().await.unwrap().peers;
            matches!(&peers[..], [peer] if peer.id == other.id() && peer.is_healthy).then_some(())
        })
        .await;
    }
}

/// Blocks or panics on request, and records the threads that it runs on.
struct Unreliable {
    release: Arc<Mutex<mpsc::Receiver<()>>>,
    threads: Arc<Mutex<BTreeSet<String>>>,
    is_fixed: bool,
}

impl StateMachine for Unreliable {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        self.threads.lock().unwrap().insert(format!("{:?}", std::thread::current().id()));
        match &command.data[..] {
            b"block" => drop(self.release.lock().unwrap().recv()),
            b"panic" => assert!(self.is_fixed, "the state machine has a bug"),
            _ => {}
        }
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_blocked_or_failed_state_machine_stops_only_its_group() {
    let (release, receiver) = mpsc::channel();
    let (receiver, threads) =
        (Arc::new(Mutex::new(receiver)), Arc::<Mutex<BTreeSet<_>>>::default());
    let (seen, opened) = (Arc::clone(&threads), Mutex::new(BTreeSet::new()));
    let open = move |group: GroupId| {
        let is_fixed = !opened.lock().unwrap().insert(group);
        if group == GroupId(3) && !is_fixed {
            return Err(io::Error::other("the volume is missing"));
        }
        Ok(Unreliable { release: Arc::clone(&receiver), threads: Arc::clone(&seen), is_fixed })
    };
    let cluster = Hosts::new(1);
    // The blocked proposal must outlast the test, however slow the machine is.
    let builder = cluster.builder(1).request_timeout(std::time::Duration::from_secs(600));
    let host = builder.apply_threads(2).machines("unreliable", open).start().await.unwrap();
    let create = |group: u64| host.create::<Unreliable>(group, "unreliable", [1]);
    let (blocked, failing) = (create(1).await.unwrap(), create(2).await.unwrap());
    let blocking = tokio::spawn(async move { blocked.propose("block").await });
    let result = failing.propose("panic").await;
    assert!(matches!(result, Err(ProposeError::Stopped(Fault::Panicked { .. }))), "{result:?}");
    assert!(matches!(host.group::<Unreliable>(2), Err(GroupError::Stopped { .. })));
    assert!(create(3).await.unwrap_err().to_string().contains("the volume is missing"));
    for group in 4..50 {
        create(group).await.unwrap().propose("work").await.unwrap();
    }
    for group in [2, 3] {
        host.open::<Unreliable>(group).await.unwrap().propose("work").await.unwrap();
    }
    assert!(!blocking.is_finished() && threads.lock().unwrap().len() == 2);
    release.send(()).unwrap();
    blocking.await.unwrap().unwrap();
}

#[tokio::test]
async fn hosts_ignore_foreign_protocols_and_other_deployments() {
    let cluster = Hosts::new(3);
    let first = cluster.builder(1).request_timeout(std::time::Duration::from_millis(500));
    let first = first.start().await.unwrap();
    let mut http_client = TcpStream::connect(&cluster.addresses[0]).await.unwrap();
    http_client.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    let _other = cluster.builder(2).cluster_token("other").start().await.unwrap();
    let _third = cluster.builder(3).start().await.unwrap();
    let peers = eventually("host 3 is known", || async {
        Some(first.status().await.unwrap().peers)
            .filter(|peers| peers.iter().any(|it| it.is_healthy))
    });
    let healthy: Vec<_> =
        peers.await.into_iter().filter(|it| it.is_healthy).map(|it| it.id.0).collect();
    assert_eq!(healthy, [3]);
    let created = first.create::<List>(1, "list", [1, 2]).await;
    assert!(matches!(created, Err(GroupError::Unreachable(host)) if host.0 == 2), "{created:?}");
}

#[tokio::test]
async fn invalid_settings_and_foreign_directories_are_rejected() {
    let cluster = Hosts::new(2);
    let dir = cluster.dir.path();
    let running = cluster.builder(1).start().await.unwrap();
    let node = |dir| Raft::builder(1, List::default()).data_dir(dir).log_options(small_log());
    let standalone = node(dir.join("node")).bootstrap([(1, free_address())]).start().await;
    standalone.unwrap().shutdown().await.unwrap();
    let wildcard = free_address().replace("127.0.0.1", "0.0.0.0");
    let cases = [
        (Host::builder(2).listen("127.0.0.1:0"), "requires a data directory"),
        (Host::builder(2).data_dir(dir.join("2")), "requires an address"),
        (
            Host::builder(2).data_dir(dir.join("2")).trust_network().listen("0.0.0.0:0"),
            "set `advertise`",
        ),
        (
            Host::builder(2).data_dir(dir.join("2")).trust_network().peers([(2, wildcard)]),
            "set `advertise`",
        ),
        (cluster.builder(2).peers([(3, "127.0.0.1")]), "use HOST:PORT"),
        (cluster.builder(2).advertise("0.0.0.0:7001"), "use HOST:PORT"),
        (cluster.builder(2).peers([(1, "a:1")]), "contains host 1 twice"),
        (cluster.builder(2).machines("list", |_| Ok(List::default())), "registered twice"),
        (cluster.builder(2).machines("\0witness:a", |_| Ok(List::default())), "is reserved"),
        (cluster.builder(2).machines("a", |_| Ok(Witness::default())), "needs no machines"),
        (cluster.builder(2).apply_threads(1), "at least 2"),
        (cluster.builder(2).listen(&cluster.addresses[0]), "cannot listen on"),
        (cluster.builder(2).data_dir(dir.join("1")), "another process is using"),
        (cluster.builder(2).data_dir(dir.join("node")), "directory of a standalone node"),
    ];
    let text = |error: StartError| with_causes(&error);
    for (builder, expected) in cases {
        let error = text(builder.start().await.unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
    running.shutdown().await.unwrap();
    let error = text(cluster.builder(2).data_dir(dir.join("1")).start().await.unwrap_err());
    assert!(error.contains("belongs to host 1"), "{error}");
    let error =
        text(node(dir.join("1")).bootstrap([(1, free_address())]).start().await.unwrap_err());
    assert!(error.contains("directory of a host with several groups"), "{error}");
}

#[tokio::test]
async fn dropping_a_group_handle_keeps_the_group_and_dropping_the_host_stops_it() {
    let cluster = Hosts::new(1);
    let host = cluster.builder(1).start().await.unwrap();
    drop(host.create::<List>(1, "list", [1]).await.unwrap());
    let list = host.group::<List>(1).unwrap();
    assert_eq!(list.propose("item").await.unwrap().response, 1);
    drop(host);
    assert!(matches!(list.stopped().await, Fault::Shutdown));
}

#[tokio::test]
async fn hosts_that_change_their_addresses_together_find_each_other() {
    let cluster = Hosts::new(1);
    let start = |id: u64| {
        let builder = Host::builder(id).data_dir(cluster.dir.path().join(id.to_string()));
        let peers = [(1, cluster.addresses[0].clone()), (id, free_address())];
        builder.peers(peers).log_options(small_log()).tune(quick).start()
    };
    let _first = cluster.builder(1).start().await.unwrap();
    for _ in 0..2 {
        let hosts = [start(2).await.unwrap(), start(3).await.unwrap()];
        eventually("the hosts are connected", || async {
            let peers = hosts[0].status().await.unwrap().peers;
            (peers.iter().filter(|peer| peer.is_healthy).count() == 2).then_some(())
        })
        .await;
        for host in hosts {
            host.shutdown().await.unwrap();
        }
    }
}

crate::support::wiring::also_rewired! {
    typed_groups_replicate_and_reopen_after_a_restart,
}
