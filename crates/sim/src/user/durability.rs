//! Cuts the power of a persistent state machine, and checks what it recovers.
//!
//! Each node has a second instance for this, which gets the same batches and snapshots as the first.
//! An interrupted batch has no responses, so that instance could not serve the node's clients.

use std::sync::Arc;

use kontiki::{EntryId, Index};

use super::{
    instance::{Instance, Program, guarded},
    replay::Replay,
    sessions::{Logged, SessionMachine},
};
use crate::{Draws, SimDisk, world::Checked};

const PERCENT_OF_BATCHES: u64 = 10;

/// Snapshots are much rarer than batches.
const PERCENT_OF_RESTORES: u64 = 50;

const PERCENT_OF_RECOVERIES: u64 = 25;

/// The power fails after at most this many disk operations of a call, or when the call returns.
const OPERATIONS_MAX: u64 = 32;

/// A persistent state machine on its own disk.
pub(super) struct Durability {
    machine: SessionMachine,
    disk: SimDisk,
    /// The last entry that it was given.
    applied: EntryId,
    /// Its highest `durable_applied`. A node may have purged the log up to there.
    reported: Index,
    power_losses: u64,
}

impl Durability {
    /// Returns `None` unless the program is simulated with power losses.
    pub(super) fn new(program: &Arc<dyn Program>) -> Option<Self> {
        let disk = SimDisk::new();
        // An instance on an empty disk has opened before, when the run created its reference.
        let instance = Arc::clone(program).open(&disk)?.unwrap_or_else(|why| panic!("{why}"));
        let machine = SessionMachine::with_instance(program, instance);
        Some(Self { machine, disk, applied: EntryId::ZERO, reported: Index::ZERO, power_losses: 0 })
    }

    /// Returns the number of power losses since the previous call.
    pub(super) fn take_power_losses(&mut self) -> u64 {
        std::mem::take(&mut self.power_losses)
    }

    pub(super) fn apply(&mut self, log: &[Logged], upto: EntryId, rng: &mut Draws) -> Checked {
        let entries = between(log, self.applied.index, upto.index);
        self.applied = upto;
        self.call(log, PERCENT_OF_BATCHES, rng, |machine| machine.apply(entries, upto).map(drop))
    }

    pub(super) fn restore(
        &mut self,
        log: &[Logged],
        at: EntryId,
        snapshot: &[u8],
        rng: &mut Draws,
    ) -> Checked {
        self.applied = at;
        self.call(log, PERCENT_OF_RESTORES, rng, |machine| {
            machine.restore(at, snapshot)?;
            match durable_applied(&*machine.instance)? {
                durable if durable == at.index => Ok(()),
                durable => Err(format!(
                    "after `restore`, `durable_applied` must return the snapshot's index\n  \
                     snapshot: {at}\n  reported: {durable}"
                )),
            }
        })
    }

    /// Calls the state machine. In `percent` of the calls, the power fails during or after it.
    fn call(
        &mut self,
        log: &[Logged],
        percent: u64,
        rng: &mut Draws,
        call: impl FnOnce(&mut SessionMachine) -> Checked,
    ) -> Checked {
        let loses_power = rng.percent(percent);
        if loses_power {
            schedule_halt(&self.disk, rng);
        }
        match call(&mut self.machine) {
            Ok(()) => self.record_report()?,
            Err(_) if loses_power && self.disk.is_halted() => {}
            Err(why) => return Err(why),
        }
        if loses_power { self.recover(log, rng) } else { Ok(()) }
    }

    fn record_report(&mut self) -> Checked {
        let (durable, applied) = (durable_applied(&*self.machine.instance)?, self.applied.index);
        if applied < durable {
            return Err(format!(
                "`durable_applied` returned an index that was not applied\n  reported: {durable}\n  \
                 applied: {applied}"
            ));
        }
        self.reported = self.reported.max(durable);
        Ok(())
    }

    /// Restarts as a node does: opens the state machine, and applies the entries that it lacks.
    fn recover(&mut self, log: &[Logged], rng: &mut Draws) -> Checked {
        let program = Arc::clone(&self.machine.program);
        let open = |disk: &SimDisk| Arc::clone(&program).open(disk).expect("it is persistent");
        self.cut_power(rng);
        if rng.percent(PERCENT_OF_RECOVERIES) {
            schedule_halt(&self.disk, rng);
            let interrupted = open(&self.disk);
            self.cut_power(rng);
            discard(interrupted);
        }
        let reopened = open(&self.disk).map_err(|why| {
            format!("the state machine does not open after a power loss\n  {why}")
        })?;
        discard(std::mem::replace(&mut self.machine.instance, reopened));

        let (recovered, reported) = (durable_applied(&*self.machine.instance)?, self.reported);
        if recovered < reported {
            return Err(format!(
                "`durable_applied` returned an index that did not survive a power loss\n  \
                 reported: {reported}\n  recovered: {recovered}"
            ));
        }
        self.record_report()?;
        let mut replay = Replay::new(&program);
        replay.advance(log, recovered)?;
        self.machine.table = replay.machine.table.clone();
        self.compare(&replay, "after a power loss, the state is not that of `durable_applied`")?;
        if recovered < self.applied.index {
            self.machine.apply(between(log, recovered, self.applied.index), self.applied)?;
            replay.advance(log, self.applied.index)?;
            self.compare(&replay, "after a power loss, replaying the log gives another state")?;
        }
        self.record_report()
    }

    /// Continues on a copy of the disk, which the running instance cannot change when it is dropped.
    fn cut_power(&mut self, rng: &mut Draws) {
        self.disk = self.disk.fork();
        self.disk.crash(rng.bits());
        self.power_losses += 1;
    }

    fn compare(&self, replay: &Replay, violation: &str) -> Checked {
        let Some(difference) = self.machine.difference(&replay.machine) else { return Ok(()) };
        let recovered = durable_applied(&*self.machine.instance)?;
        Err(format!("{violation}\n  `durable_applied`: {recovered}{difference}"))
    }
}

fn durable_applied(instance: &dyn Instance) -> Checked<Index> {
    let missing = "`durable_applied` returned `None`; on an empty disk, return `Some(Index::ZERO)`";
    instance.durable_applied()?.ok_or_else(|| missing.to_owned())
}

fn schedule_halt(disk: &SimDisk, rng: &mut Draws) {
    disk.halt_after(disk.ops() + rng.log_uniform(1..=OPERATIONS_MAX) - 1);
}

/// No destructor runs in a real power loss, so one may panic at its failed disk.
fn discard<T>(instance: T) {
    drop(guarded("drop", || {
        drop(instance);
        Ok(())
    }));
}

/// Returns the entries after `after`, up to and including `upto`.
fn between(log: &[Logged], after: Index, upto: Index) -> &[Logged] {
    let end = |index| log.partition_point(|entry| entry.id.index <= index);
    &log[end(after)..end(upto)]
}
