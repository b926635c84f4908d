//! The nodes, their network and their clients. Each tick polls all of them in a fixed order.

use std::{
    collections::BTreeMap,
    future::pending,
    io,
    path::PathBuf,
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use kontiki::{
    Config, Index, NodeId, Raft,
    clock::Timestamp,
    db::Database as _,
    remote::{Client, Connection, RequestOf, ResponseOf},
    storage::{MemoryDisk, SnapshotTransfer},
};
use kontiki_log::Receiving;
use kontiki_raft::Input;
use kontiki_sim::{Dice, Draws, Stream};
use kontiki_sqlite::Sqlite;
use tempfile::TempDir;
use tokio::time::sleep;

use super::node::{App, Machine, Packet, Process, Release, Scripted};

const TICK: Duration = Duration::from_millis(10);

/// Anything that takes longer has stopped making progress.
const TIME_LIMIT: Duration = Duration::from_secs(5 * 60);

pub(super) struct World<A: App = Scripted> {
    pub(super) rng: Draws,
    pub(super) size: u64,
    pub(super) now: Timestamp,
    pub(super) processes: BTreeMap<u64, Process<A>>,
    pub(super) releases: BTreeMap<u64, Release>,
    /// The node that is partitioned from its peers, but not from clients.
    pub(super) isolated: Option<u64>,
    /// The node whose state machine does not run.
    pub(super) stalled: Option<u64>,
    /// The entry that each of these nodes cannot apply.
    pub(super) stuck_at: BTreeMap<u64, Index>,
    /// The limit with which nodes start.
    pub(super) apply_before: Option<Index>,
    /// The nodes whose files a scenario has edited. No other copy may differ.
    pub(super) edited: Vec<u64>,
    pub(super) loses_snapshots: bool,
    pub(super) loss_percent: u64,
    pub(super) snapshots: u64,
    pub(super) clients: Vec<Pin<Box<dyn Future<Output = ()>>>>,
    has_short_log: bool,
    disks: BTreeMap<u64, MemoryDisk>,
    packets: Vec<(Timestamp, u64, Packet)>,
    servers: Arc<Mutex<Servers<A>>>,
    dir: TempDir,
}

struct Servers<A: App> {
    running: BTreeMap<u64, Raft<Machine<A>>>,
    rng: Draws,
}

/// A client's connection, which loses some responses.
pub(super) struct Link<A: App = Scripted>(u64, Arc<Mutex<Servers<A>>>);

impl<A: App> Connection<A> for Link<A>
where
    RequestOf<A>: Clone + Sync,
{
    type Error = io::Error;

    async fn call(&self, request: &RequestOf<A>) -> io::Result<ResponseOf<A>> {
        let raft = self.1.lock().unwrap().running.get(&self.0).cloned();
        let response = raft.ok_or(io::ErrorKind::ConnectionRefused)?.serve(request.clone()).await;
        let fate = self.1.lock().unwrap().rng.below(100);
        match fate {
            0 => pending().await,
            1 | 2 => Err(io::ErrorKind::ConnectionReset.into()),
            _ => Ok(response),
        }
    }
}

impl<A: App> World<A> {
    /// No node is running yet.
    pub(super) fn new(seed: u64, size: u64, release: &Release) -> Self {
        let [mut rng, links] = [0, 1].map(|key| Draws::new(Dice::new(seed), Stream::Scenario, key));
        Self {
            has_short_log: rng.percent(50),
            rng,
            size,
            now: Timestamp(0),
            processes: BTreeMap::new(),
            releases: (1..=size).map(|id| (id, release.clone())).collect(),
            isolated: None,
            stalled: None,
            stuck_at: BTreeMap::new(),
            apply_before: None,
            edited: Vec::new(),
            loses_snapshots: false,
            loss_percent: 0,
            snapshots: 0,
            clients: Vec::new(),
            disks: (1..=size).map(|id| (id, MemoryDisk::volatile())).collect(),
            packets: Vec::new(),
            servers: Arc::new(Mutex::new(Servers { running: BTreeMap::new(), rng: links })),
            dir: tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap(),
        }
    }

    pub(super) fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string()).join("db")
    }

    pub(super) fn any_node(&mut self) -> u64 {
        self.rng.within(1..=self.size)
    }

    pub(super) fn raft(&self, id: u64) -> Raft<Machine<A>> {
        self.processes[&id].node.raft().clone()
    }

    pub(super) fn client(&mut self) -> Client<A, Link<A>>
    where
        Link<A>: Connection<A>,
    {
        let first = self.any_node();
        let links = (0..self.size)
            .map(|step| Link((first + step) % self.size + 1, Arc::clone(&self.servers)));
        Client::new(links).with_timeout(TIME_LIMIT)
    }

    pub(super) fn stop(&mut self, id: u64) {
        self.servers.lock().unwrap().running.remove(&id);
        self.processes.remove(&id);
        self.packets
            .retain(|(_, from, packet)| *from != id || !matches!(packet, Packet::Snapshot(_)));
        self.poll_clients(); // they drop the views of that process
    }

    pub(super) fn restart(&mut self, id: u64) {
        self.stop(id);
        let mut config = Config::new(NodeId(id), self.rng.bits());
        if self.has_short_log {
            config.log_keep_bytes = 0;
            config.log_bytes_max = 1;
        }
        let process = Process::start(
            config,
            self.size,
            &self.disks[&id],
            &self.path(id),
            &self.releases[&id],
            self.apply_before,
            self.now,
        );
        self.processes.insert(id, process);
        self.servers.lock().unwrap().running.insert(id, self.raft(id));
    }

    /// Ends all faults of the network and the processes.
    pub(super) fn heal(&mut self) {
        self.isolated = None;
        self.stalled = None;
        self.loss_percent = 0;
        for id in 1..=self.size {
            if !self.processes.contains_key(&id) {
                self.restart(id);
            }
        }
    }

    pub(super) async fn run_for(&mut self, time: Duration) {
        self.run("a pause", sleep(time)).await;
    }

    pub(super) async fn run<T>(&mut self, what: &str, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let mut result = None;
        self.run_until(what, |_| {
            if let Poll::Ready(value) =
                future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                result = Some(value);
            }
            result.is_some()
        })
        .await;
        result.unwrap()
    }

    pub(super) async fn run_until(&mut self, what: &str, mut is_done: impl FnMut(&Self) -> bool) {
        let deadline = self.now + TIME_LIMIT;
        while !is_done(self) {
            let states = self
                .processes
                .values()
                .map(|process| (process.machine().status(), process.node.status()));
            assert!(self.now < deadline, "no progress in {what}: {:?}", states.collect::<Vec<_>>());
            self.tick();
            // The paused clock advances once the nodes' tasks have run.
            sleep(TICK).await;
            self.now = self.now + TICK;
        }
    }

    /// Waits until all copies are intact and equal, and returns their contents.
    pub(super) async fn converge(&mut self) -> Vec<String> {
        let raft = self.raft(1);
        self.run("the comparison", async {
            while !raft.compare_databases().await.is_ok_and(|found| found.is_equal()) {
                sleep(Duration::from_secs(1)).await;
            }
        })
        .await;
        let mut dumps = Vec::new();
        for id in 1..=self.size {
            self.run("a query", self.raft(id).query(A::probe())).await.unwrap();
            dumps.push(Sqlite::dump(&self.processes[&id].machine().view().unwrap()).unwrap());
        }
        assert!(
            !self.clients.is_empty() || dumps.iter().all(|dump| *dump == dumps[0]),
            "{dumps:?}"
        );
        dumps.remove(0)
    }

    fn poll_clients(&mut self) {
        self.clients.retain_mut(|client| {
            client.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
        });
    }

    fn tick(&mut self) {
        self.poll_clients();
        let now = self.now;
        for (_, from, packet) in
            self.packets.extract_if(.., |(at, ..)| *at <= now).collect::<Vec<_>>()
        {
            self.deliver(from, packet);
        }
        for (&id, process) in &mut self.processes {
            let applies = self.stalled != Some(id) && self.rng.percent(80);
            process.turn(now, applies, self.stuck_at.get(&id).copied());
            if self.rng.percent(2) {
                drop(process.machine().sync()); // the next commit reports a failure
            }
            for packet in process.outbox.drain(..) {
                let is_slow =
                    self.rng.percent(self.loss_percent) || matches!(packet, Packet::Snapshot(_));
                let delay = if is_slow { self.rng.millis(0..=500) } else { Duration::ZERO };
                self.packets.push((now + delay, id, packet));
            }
            let mut differences = process.machine().status().differences;
            differences.retain(|difference| !self.edited.contains(&difference.node.get()));
            assert_eq!(differences, [], "a false alarm, or divergence");
        }
    }

    /// Returns the recipient, unless the packet is lost.
    fn reach(&mut self, from: u64, to: NodeId) -> Option<&mut Process<A>> {
        let is_lost = self.isolated.is_some_and(|id| id == from || id == to.get())
            || self.rng.percent(self.loss_percent);
        self.processes.get_mut(&to.get()).filter(|_| !is_lost && from != to.get())
    }

    fn deliver(&mut self, sender: u64, packet: Packet) -> Option<()> {
        let now = self.now;
        let from = NodeId(sender);
        match packet {
            Packet::Message(envelope) => {
                self.reach(sender, envelope.to)?
                    .node
                    .handle(now, Input::Message { from, message: envelope.message });
            }
            Packet::Extension(to, extension) => {
                self.reach(sender, to)?.node.handle(now, Input::Extension { from, extension });
            }
            Packet::Hashes(hashes) => {
                for to in 1..=self.size {
                    if let Some(process) = self.reach(sender, NodeId(to)) {
                        process.node.on_hashes(now, from, hashes.clone());
                    }
                }
            }
            Packet::Snapshot(transfer @ SnapshotTransfer { to, session, last, .. }) => {
                let sent = self.transfer(sender, &transfer).map(|()| last);
                self.processes
                    .get_mut(&sender)?
                    .node
                    .handle(now, Input::SnapshotSent { to, session, sent });
            }
        }
        Some(())
    }

    fn transfer(&mut self, from: u64, transfer: &SnapshotTransfer) -> Option<()> {
        let now = self.now;
        let source = self.processes[&from].snapshots.source(transfer.last).ok();
        let source = source.filter(|_| !self.loses_snapshots)?;
        let receiver = self.reach(from, transfer.to)?;
        if let Receiving::Wanted(mut file) = receiver.snapshots.receive(source.info()).unwrap() {
            for number in file.next_chunk()..source.info().chunk_count {
                file.put(number, &source.chunk(number).unwrap()).unwrap();
            }
            file.finish().unwrap();
        }
        let meta = source.info().meta.clone();
        receiver.node.handle(now, Input::SnapshotReceived { from: NodeId(from), meta });
        self.snapshots += 1;
        Some(())
    }
}
