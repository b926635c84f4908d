//! Cuts the power of a persistent state machine, and checks what it recovers.
//!
//! Each node has a second instance for this, which gets the same batches and snapshots as the first.
//! An interrupted batch has no responses, so that instance could not serve the node's clients.

use std::{ops::RangeInclusive, sync::Arc};

use kontiki::{EntryId, Index};

use super::{
    instance::{Instance, Program, guarded},
    replay::Replay,
    sessions::{Logged, SessionMachine},
};
use crate::{Draws, SimDisk, world::Checked};

/// The share of batches that lose power varies between instances. A low one lets a state machine reach
/// its rare checkpoints.
const BATCH_PERCENTS: RangeInclusive<u64> = 1..=50;

/// The share of restores and snapshots that lose power. They are much rarer than batches.
const RARE_CALL_PERCENT: u64 = 50;

/// The share of batches after which a snapshot is taken.
const SNAPSHOT_PERCENT: u64 = 5;

/// The share of power losses that follow a kill and a restart.
const KILL_PERCENT: u64 = 50;

/// The share of recoveries that another power loss interrupts.
const INTERRUPTION_PERCENT: u64 = 25;

/// A persistent state machine on its own disk.
pub(super) struct Durability {
    machine: SessionMachine,
    disk: SimDisk,
    /// The last entry that it was given.
    applied: EntryId,
    /// Its highest `durable_applied`. A node may have purged the log up to there.
    reported: Index,
    batch_percent: u64,
    /// The most disk operations that one call has made.
    operations_max: u64,
    power_losses: u64,
}

impl Durability {
    /// Returns `None` unless the program is simulated with power losses.
    pub(super) fn new(program: &Arc<dyn Program>, rng: &mut Draws) -> Option<Self> {
        let disk = SimDisk::new();
        // An instance on an empty disk has opened before, when the run created its reference.
        let instance = Arc::clone(program).open(&disk)?.unwrap_or_else(|why| panic!("{why}"));
        let machine = SessionMachine::with_instance(program, instance);
        Some(Self {
            machine,
            operations_max: disk.ops(),
            disk,
            applied: EntryId::ZERO,
            reported: Index::ZERO,
            batch_percent: rng.log_uniform(BATCH_PERCENTS),
            power_losses: 0,
        })
    }

    /// Returns the number of power losses since the previous call.
    pub(super) fn take_power_losses(&mut self) -> u64 {
        std::mem::take(&mut self.power_losses)
    }

    pub(super) fn apply(&mut self, log: &[Logged], upto: EntryId, rng: &mut Draws) -> Checked {
        let entries = between(log, self.applied.index, upto.index);
        self.applied = upto;
        self.call("apply_batch", log, self.batch_percent, rng, |machine| {
            machine.apply(entries, upto).map(drop)
        })?;
        if rng.percent(SNAPSHOT_PERCENT) {
            self.call("snapshot", log, RARE_CALL_PERCENT, rng, |machine| {
                machine.snapshot().map(drop)
            })?;
        }
        Ok(())
    }

    pub(super) fn restore(
        &mut self,
        log: &[Logged],
        at: EntryId,
        snapshot: &[u8],
        rng: &mut Draws,
    ) -> Checked {
        self.applied = at;
        self.call("restore", log, RARE_CALL_PERCENT, rng, |machine| {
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
        name: &str,
        log: &[Logged],
        percent: u64,
        rng: &mut Draws,
        call: impl FnOnce(&mut SessionMachine) -> Checked,
    ) -> Checked {
        let loses_power = rng.percent(percent);
        if loses_power {
            self.schedule_halt(rng);
        }
        let before = self.disk.ops();
        let result = call(&mut self.machine);
        self.operations_max = self.operations_max.max(self.disk.ops() - before);
        match result {
            Ok(()) => self.record_report()?,
            Err(_) if loses_power && self.disk.is_halted() => {}
            Err(why) => return Err(why),
        }
        if !loses_power {
            return Ok(());
        }
        let at = self.applied;
        self.recover(log, rng).map_err(|why| format!("{why}\n  last call: `{name}` at {at}"))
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
        let before_kill = self.reported;
        if rng.percent(KILL_PERCENT) {
            // After a kill, `open` reads the writes that were not synced, and must not report them.
            self.disk = self.disk.fork();
            self.disk.kill();
            self.reopen("a kill")?;
            self.record_report()?;
        }
        let is_from_open = before_kill < self.reported;
        self.cut_power(rng);
        if rng.percent(INTERRUPTION_PERCENT) {
            self.schedule_halt(rng);
            let interrupted = self.open();
            self.cut_power(rng);
            discard(interrupted);
        }
        self.reopen("a power loss")?;

        let (recovered, reported) = (durable_applied(&*self.machine.instance)?, self.reported);
        if recovered < reported {
            let when = if is_from_open { ", by `open` after a kill" } else { "" };
            return Err(format!(
                "`durable_applied` returned an index that did not survive a power loss\n  \
                 reported: {reported}{when}\n  recovered: {recovered}"
            ));
        }
        self.record_report()?;
        let mut replay = Replay::new(&self.machine.program);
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

    /// Fails the disk within the next call, unless that is shorter. The limit grows with each call that
    /// reaches it.
    fn schedule_halt(&self, rng: &mut Draws) {
        self.disk.halt_after(self.disk.ops() + rng.within(0..=self.operations_max + 1));
    }

    fn open(&self) -> Checked<Box<dyn Instance>> {
        Arc::clone(&self.machine.program).open(&self.disk).expect("the program is persistent")
    }

    fn reopen(&mut self, after: &str) -> Checked {
        let explain = |why| format!("the state machine does not open after {after}\n  {why}");
        let reopened = self.open().map_err(explain)?;
        discard(std::mem::replace(&mut self.machine.instance, reopened));
        Ok(())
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
