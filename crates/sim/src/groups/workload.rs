//! Clients that write and read, and operators that create, move, restart and delete groups.

use std::{cell::Cell, rc::Rc, time::Duration};

use kontiki::{GroupError, GroupId, Host, ProposeError, Raft, ReadMode, Timestamp};

use super::{
    Hosts, IN_MEMORY, Ledger, PERSISTENT, checker::SharedChecker, environment::Environment,
    hosts::Handles,
};
use crate::{Dice, Draws, Stream, kernel::lock};

/// The most groups that a run creates.
const GROUPS_MAX: u64 = 24;

#[derive(Clone)]
struct Client {
    environment: Environment,
    handles: Handles,
    checker: SharedChecker,
    host_count: u64,
    /// The number of group IDs in use.
    groups: Rc<Cell<u64>>,
    last_command: Rc<Cell<u64>>,
    draws: Draws,
    pause_millis_max: u64,
    until: Timestamp,
}

/// Starts clients that stop after `duration`.
pub(super) fn spawn(hosts: &mut Hosts, shape: &mut Draws, duration: Duration) {
    let template = Client {
        environment: hosts.environment.clone(),
        handles: Rc::clone(&hosts.handles),
        checker: hosts.checker.clone(),
        host_count: hosts.ids().len() as u64,
        groups: Rc::default(),
        last_command: Rc::default(),
        draws: shape.clone(),
        pause_millis_max: 0,
        until: hosts.environment.now() + duration,
    };
    let dice = Dice::new(shape.bits());
    let (founded, command_bytes) =
        (shape.log_uniform(1..=GROUPS_MAX / 2), shape.log_uniform(8..=20_000));
    let (clients, operators) = (shape.within(1..=6), shape.within(1..=3));
    for number in 0..clients + operators {
        let draws = Draws::new(dice, Stream::Client, number);
        // Long pauses let groups quiesce.
        let pause_millis_max = shape.log_uniform(100..=8_000);
        let client = Client { draws, pause_millis_max, ..template.clone() };
        match number < clients {
            true => hosts.spawn(client.run(command_bytes)),
            false => hosts.spawn(client.operate(founded)),
        }
    }
}

impl Client {
    /// Returns `false` once the workload has ended.
    async fn pause(&mut self) -> bool {
        let pause = Duration::from_millis(self.draws.log_uniform(1..=self.pause_millis_max));
        self.environment.sleep(pause).await;
        self.environment.now() < self.until
    }

    fn any_host(&mut self) -> Option<Host> {
        self.handles.borrow().get(&self.draws.within(1..=self.host_count)).cloned()
    }

    fn any_replica(&mut self) -> Option<(Host, GroupId, Result<Raft<Ledger>, GroupError>)> {
        let (host, group) = (self.any_host()?, GroupId(self.draws.within(0..=self.groups.get())));
        let raft = host.group(group);
        Some((host, group, raft))
    }

    fn count(&self, event: &'static str, has_occurred: bool) {
        if has_occurred {
            lock(&self.checker).count(event);
        }
    }

    async fn run(mut self, command_bytes_max: u64) {
        while self.pause().await {
            let Some((_, group, Ok(raft))) = self.any_replica() else { continue };
            let floor = lock(&self.checker).acknowledged(group);
            if self.draws.percent(65) {
                self.write(&raft, group, command_bytes_max, floor).await;
                continue;
            }
            let mode = *self.draws.pick(&[ReadMode::ReadIndex, ReadMode::Lease]);
            if let Ok(count) = raft.read_with(mode, Ledger::count).await {
                lock(&self.checker).on_response(group, floor, count);
                self.count("reads", true);
            }
        }
    }

    async fn write(&mut self, raft: &Raft<Ledger>, group: GroupId, bytes_max: u64, floor: u64) {
        let first = self.last_command.get() + 1;
        self.last_command.set(first + self.draws.log_uniform(1..=6) - 1);
        let ids = first..=self.last_command.get();
        let commands: Vec<Vec<u8>> = (ids.clone())
            .map(|id| {
                let mut command = id.to_le_bytes().to_vec();
                // Zeros make the log mask its frames.
                command
                    .resize(usize::try_from(self.draws.log_uniform(8..=bytes_max)).unwrap_or(8), 0);
                command
            })
            .collect();
        for (id, result) in ids.zip(raft.propose_many(commands).await) {
            let mut checker = lock(&self.checker);
            match result {
                Ok(applied) => {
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
    }

    async fn operate(mut self, founded: u64) {
        loop {
            let is_founding = self.groups.get() < founded && self.environment.now() < self.until;
            if is_founding || (self.groups.get() < GROUPS_MAX && self.draws.percent(8)) {
                self.create().await;
            }
            if !is_founding && !self.pause().await {
                return;
            }
            let Some((host, group, raft)) = self.any_replica().filter(|_| !is_founding) else {
                continue;
            };
            let other = |client: &mut Self| client.draws.within(1..=client.host_count);
            match (self.draws.below(100), raft) {
                (_, Err(_)) => {
                    self.count("replicas reopened", host.open::<Ledger>(group).await.is_ok());
                }
                (0..3, _) => self.count("groups deleted", host.delete(group).await.is_ok()),
                (3..12, Ok(raft)) => drop(raft.shutdown().await),
                (12..20, Ok(raft)) => drop(raft.snapshot_now().await),
                (20..25, Ok(raft)) => drop(raft.campaign()),
                _ => {
                    let (from, to) = (other(&mut self), other(&mut self));
                    self.count("replicas moved", host.move_replica(group, from, to).await.is_ok());
                }
            }
        }
    }

    async fn create(&mut self) {
        let group = self.groups.get() + 1;
        self.groups.set(group);
        let Some(host) = self.any_host() else { return };
        let mut founders = vec![host.id().0];
        while founders.len() < 3 {
            let other = self.draws.within(1..=self.host_count);
            founders.extend((!founders.contains(&other)).then_some(other));
        }
        let kind = *self.draws.pick(&[IN_MEMORY, PERSISTENT]);
        self.count("groups created", host.create::<Ledger>(group, kind, founders).await.is_ok());
    }
}
