//! Hosts with many groups: scripted scenarios and random runs.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod balancing;
mod failover;
mod isolation;
mod lifecycle;
mod limits;
mod log;
mod log_reserve;
mod log_space;
mod quiescence;
mod recovery;
mod resources;
mod restore;
mod scenarios;
mod topology;
mod usable_copies;
mod wide_area;
mod witnesses;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use kontiki::{
    GroupError, Host, ProposeError, Raft, Role,
    groups::{HostBuilder, HostStatus},
};
use kontiki_sim::groups::{self, Hosts, IN_MEMORY, Ledger};

struct Cluster {
    hosts: Hosts,
}

impl Cluster {
    fn new(count: u64) -> Self {
        Self::with(1, count, |builder| builder)
    }

    fn with(
        seed: u64,
        count: u64,
        configure: impl Fn(HostBuilder) -> HostBuilder + 'static,
    ) -> Self {
        let mut hosts = Hosts::new(seed, count, configure);
        (1..=count).for_each(|host| hosts.start(host));
        Self { hosts }
    }

    /// Three hosts with the quiescent groups `1..=count`.
    fn idle(count: u64) -> Self {
        let mut cluster = Self::new(3);
        cluster.create_all(count);
        cluster
    }

    fn create_all(&mut self, count: u64) {
        (1..=count).for_each(|group| self.create(1, group, IN_MEMORY, [1, 2, 3]).unwrap());
        self.run(3_000);
    }

    #[track_caller]
    fn run(&mut self, millis: u64) {
        self.hosts.run_for(Duration::from_millis(millis)).unwrap_or_else(|it| panic!("{it}"));
    }

    #[track_caller]
    fn wait<T: 'static>(&mut self, future: impl Future<Output = T> + 'static) -> T {
        self.hosts.block_on(future).unwrap_or_else(|failure| panic!("{failure}"))
    }

    fn host(&self, id: u64) -> Host {
        self.hosts.host(id).unwrap()
    }

    fn try_raft(&self, host: u64, group: u64) -> Result<Raft<Ledger>, GroupError> {
        self.host(host).group(group)
    }

    #[track_caller]
    fn raft(&self, host: u64, group: u64) -> Raft<Ledger> {
        self.try_raft(host, group).unwrap()
    }

    fn create<const N: usize>(
        &mut self,
        host: u64,
        group: u64,
        kind: &'static str,
        founders: [u64; N],
    ) -> Result<(), GroupError> {
        let host = self.host(host);
        self.wait(async move { host.create::<Ledger>(group, kind, founders).await.map(drop) })
    }

    fn delete(&mut self, host: u64, group: u64) -> Result<(), GroupError> {
        let host = self.host(host);
        self.wait(async move { host.delete(group).await })
    }

    fn move_replica(
        &mut self,
        host: u64,
        group: u64,
        from: u64,
        to: u64,
    ) -> Result<(), GroupError> {
        let host = self.host(host);
        self.wait(async move { host.move_replica(group, from, to).await })
    }

    /// Returns the group's number of commands.
    fn write_bytes(&mut self, host: u64, group: u64, bytes: usize) -> Result<u64, ProposeError> {
        let raft = self.raft(host, group);
        self.wait(async move { raft.propose(command(bytes)).await.map(|it| it.response) })
    }

    #[track_caller]
    fn write(&mut self, host: u64, group: u64) -> u64 {
        self.write_bytes(host, group, 8).unwrap()
    }

    /// Reads a replica's number of commands without waking it.
    #[track_caller]
    fn count(&mut self, host: u64, group: u64) -> u64 {
        let raft = self.raft(host, group);
        self.wait(async move { raft.read_stale(Ledger::count).await }).unwrap()
    }

    fn status(&mut self, host: u64) -> HostStatus {
        let host = self.host(host);
        self.wait(async move { host.status().await }).unwrap()
    }

    fn awake(&mut self, host: u64) -> usize {
        let status = self.status(host);
        status.running_groups - status.quiescent_groups
    }

    /// The hosts that consider themselves leaders of `group`. This wakes no replica.
    fn leaders(&self, group: u64) -> Vec<u64> {
        let leads = |id: &u64| {
            let raft = self.hosts.host(*id).and_then(|host| host.group::<Ledger>(group).ok());
            raft.is_some_and(|raft| raft.watch().borrow().role == Role::Leader)
        };
        self.hosts.ids().into_iter().filter(leads).collect()
    }

    #[track_caller]
    fn leader(&self, group: u64) -> u64 {
        let leaders = self.leaders(group);
        assert_eq!(leaders.len(), 1, "leaders of group {group}: {leaders:?}");
        leaders[0]
    }

    fn isolate(&mut self, host: u64) {
        for other in self.hosts.ids() {
            self.hosts.links.cut.extend([(host, other), (other, host)]);
        }
    }
}

/// A command with a unique ID.
fn command(bytes: usize) -> Vec<u8> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let mut command = NEXT.fetch_add(1, Ordering::Relaxed).to_le_bytes().to_vec();
    command.resize(bytes, 7);
    command
}

/// The next of three hosts.
fn after(host: u64) -> u64 {
    host % 3 + 1
}

#[test]
fn random_runs_pass_and_are_deterministic() {
    for seed in 1..=4 {
        let coverage = groups::run(seed).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        assert!(coverage.contains_key("elections"), "seed {seed}: {coverage:?}");
        if seed <= 2 {
            assert_eq!(groups::run(seed).unwrap(), coverage);
        }
    }
}
