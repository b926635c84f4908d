//! Clients that write and read, and operators that create, move, restart and delete groups.

use std::{cell::Cell, rc::Rc, time::Duration};

use kontiki::{
    Applied, GroupError, Host, ProposeError, Raft, ReadError, ReadMode, clock::Timestamp,
    groups::GroupId,
};

use super::{
    Hosts, IN_MEMORY, Ledger, PERSISTENT, batches, checker::SharedChecker,
    environment::Environment, hosts::Handles, scenario::Settings,
};
use crate::{Dice, Draws, Stream, kernel::lock};

/// The most groups that the operators create.
pub(super) const GROUPS_MAX: u64 = 24;

#[derive(Clone)]
pub(super) struct Client {
    pub(super) environment: Environment,
    pub(super) handles: Handles,
    pub(super) checker: SharedChecker,
    pub(super) draws: Draws,
    dice: Dice,
    host_count: u64,
    witness_percent: u64,
    /// The number of group IDs in use.
    groups: Rc<Cell<u64>>,
    last_command: Rc<Cell<u64>>,
    last_client: Rc<Cell<u64>>,
    pause_millis_max: u64,
    until: Timestamp,
}

/// Starts the clients and operators that run until the transient faults end. Returns an idle client.
pub(super) fn spawn(hosts: &mut Hosts, settings: &Settings) -> Client {
    let dice = Dice::new(settings.seed);
    let template = Client {
        environment: hosts.environment.clone(),
        handles: Rc::clone(&hosts.handles),
        checker: hosts.checker.clone(),
        draws: Draws::new(dice, Stream::Client, 0),
        dice,
        host_count: settings.hosts,
        witness_percent: settings.witness_percent,
        groups: Rc::default(),
        last_command: Rc::default(),
        last_client: Rc::default(),
        pause_millis_max: 0,
        until: hosts.environment.now() + Duration::from_micros(settings.fault_micros),
    };
    hosts.spawn(template.fork().create_initial(settings.groups));
    for number in 0..settings.clients + settings.operators {
        let mut client = template.fork();
        // Long pauses let groups quiesce.
        client.pause_millis_max = client.draws.log_uniform(100..=8_000);
        match number < settings.clients {
            true => hosts.spawn(client.run(settings.command_bytes)),
            false => hosts.spawn(client.operate()),
        }
    }
    for _ in 0..settings.batch_clients {
        let client = Client { pause_millis_max: 1_500, ..template.fork() };
        hosts.spawn(batches::run(client, settings.command_bytes));
    }
    template
}

impl Client {
    /// Returns a copy with its own random numbers.
    pub(super) fn fork(&self) -> Self {
        self.last_client.set(self.last_client.get() + 1);
        Self {
            draws: Draws::new(self.dice, Stream::Client, self.last_client.get()),
            ..self.clone()
        }
    }

    pub(super) fn group_count(&self) -> u64 {
        self.groups.get()
    }

    /// Returns an unused group ID.
    pub(super) fn next_group(&self) -> GroupId {
        self.groups.set(self.groups.get() + 1);
        GroupId(self.groups.get())
    }

    /// Returns `false` once the workload has ended.
    pub(super) async fn pause(&mut self) -> bool {
        let pause = Duration::from_millis(self.draws.log_uniform(1..=self.pause_millis_max));
        self.environment.sleep(pause).await;
        self.environment.now() < self.until
    }

    fn any_host(&mut self) -> Option<Host> {
        self.handles.borrow().get(&self.draws.within(1..=self.host_count)).cloned()
    }

    pub(super) fn any_replica(
        &mut self,
    ) -> Option<(Host, GroupId, Result<Raft<Ledger>, GroupError>)> {
        let (host, group) = (self.any_host()?, GroupId(self.draws.within(0..=self.groups.get())));
        let raft = host.group(group);
        Some((host, group, raft))
    }

    pub(super) fn count(&self, event: &'static str, has_occurred: bool) {
        if has_occurred {
            lock(&self.checker).count(event);
        }
    }

    async fn run(mut self, command_bytes_max: u64) {
        while self.pause().await {
            let Some((_, group, Ok(raft))) = self.any_replica() else { continue };
            if self.draws.percent(65) {
                let count = self.draws.log_uniform(1..=6);
                let sizes: Vec<u64> =
                    (0..count).map(|_| self.draws.log_uniform(8..=command_bytes_max)).collect();
                self.write(&raft, group, &sizes).await;
            } else {
                let mode = *self.draws.pick(&[ReadMode::ReadIndex, ReadMode::Lease]);
                drop(self.read(&raft, group, mode).await);
            }
        }
    }

    pub(super) async fn read(
        &self,
        raft: &Raft<Ledger>,
        group: GroupId,
        mode: ReadMode,
    ) -> Result<(), ReadError> {
        let floor = lock(&self.checker).acknowledged(group);
        let count = raft.read_with(mode, Ledger::count).await?;
        lock(&self.checker).on_response(group, floor, count);
        self.count("reads", true);
        Ok(())
    }

    /// Proposes commands of the given sizes. Returns the last error, if any.
    pub(super) async fn write(
        &self,
        raft: &Raft<Ledger>,
        group: GroupId,
        sizes: &[u64],
    ) -> Option<ProposeError> {
        let floor = lock(&self.checker).acknowledged(group);
        let (ids, commands): (Vec<_>, Vec<_>) =
            sizes.iter().map(|&size| self.command(size)).unzip();
        let results = raft.propose_many(commands).await;
        let counts = results.iter().flatten().map(|applied| applied.response);
        lock(&self.checker)
            .require(counts.is_sorted(), || format!("{group} has reordered {ids:?}"));
        let mut last_error = None;
        for (id, result) in ids.into_iter().zip(results) {
            self.check_result(group, floor, id, &result);
            last_error = result.err().or(last_error);
        }
        last_error
    }

    /// Returns a new command and its ID.
    pub(super) fn command(&self, size: u64) -> (u64, Vec<u8>) {
        self.last_command.set(self.last_command.get() + 1);
        let id = self.last_command.get();
        let mut command = id.to_le_bytes().to_vec();
        // Zeros make the log mask its frames.
        command.resize(usize::try_from(size).unwrap_or(8), 0);
        (id, command)
    }

    /// Checks the result of command `id`, which was proposed after `floor` was acknowledged.
    pub(super) fn check_result(
        &self,
        group: GroupId,
        floor: u64,
        id: u64,
        result: &Result<Applied<u64>, ProposeError>,
    ) {
        let mut checker = lock(&self.checker);
        match result {
            Ok(applied) => {
                checker.on_acknowledged(id, applied.response);
                checker.on_response(group, floor + 1, applied.response);
                checker.count("acknowledged writes");
            }
            Err(ProposeError::Rejected(_) | ProposeError::Superseded { .. }) => {
                checker.on_rejected(id);
                checker.count("rejected writes");
            }
            Err(_) => checker.count("writes with an unknown outcome"),
        }
    }

    async fn create_initial(mut self, count: u64) {
        while self.groups.get() < count && self.environment.now() <= self.until {
            self.create().await;
        }
    }

    async fn operate(mut self) {
        while self.pause().await {
            if self.groups.get() < GROUPS_MAX && self.draws.percent(8) {
                self.create().await;
            }
            let Some((host, group, raft)) = self.any_replica() else { continue };
            let other = |client: &mut Self| client.draws.within(1..=client.host_count);
            match (self.draws.below(100), raft) {
                (_, Err(_)) => {
                    self.count("replicas reopened", host.open::<Ledger>(group).await.is_ok());
                }
                (0..3, _) => self.count("groups deleted", host.delete(group).await.is_ok()),
                (3..12, Ok(raft)) => drop(raft.shutdown().await),
                (12..20, Ok(raft)) => drop(raft.snapshot_now().await),
                (20..25, Ok(raft)) => drop(raft.campaign()),
                (25..35, _) if 0 < self.witness_percent => {
                    let to = other(&mut self);
                    self.count("witnesses added", host.add_witness(group, to).await.is_ok());
                }
                _ => {
                    let (from, to) = (other(&mut self), other(&mut self));
                    self.count("replicas moved", host.move_replica(group, from, to).await.is_ok());
                }
            }
        }
    }

    async fn create(&mut self) {
        let group = self.next_group();
        let Some(host) = self.any_host() else { return };
        let mut founders = vec![host.id().0];
        while founders.len() < 3 {
            let other = self.draws.within(1..=self.host_count);
            founders.extend((!founders.contains(&other)).then_some(other));
        }
        let kind = *self.draws.pick(&[IN_MEMORY, PERSISTENT]);
        if 0 < self.witness_percent && self.draws.percent(self.witness_percent) {
            let witness = founders.remove(2);
            let created = host.create_with_witness::<Ledger>(group, kind, founders, witness).await;
            return self.count("groups created with a witness", created.is_ok());
        }
        self.count("groups created", host.create::<Ledger>(group, kind, founders).await.is_ok());
    }
}
