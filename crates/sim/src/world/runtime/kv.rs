//! Opens, flushes and audits a node's store.
//!
//! The store's background thread is a delayed event here. A crash can interrupt it after any disk
//! operation.

use std::{path::PathBuf, sync::Arc, time::Duration};

use kontiki::unstable::FULL_RETRY;
use kontiki_disk::sim::SimDisk;
use kontiki_raft::{Index, NodeId};
use kontiki_store::{Fatal, OpenError, StoreOptions};

use super::start::is_full;
use crate::{
    kernel::{Stream, nanos},
    report::trace::Note,
    workload::machine::Machine,
    world::{
        Checked, World,
        application::OpenedStore,
        data_dir,
        kv::{self, Kv},
        machine::{Flip, MachineKind, SimMachine},
        node::NodeEvent,
        versions::Features,
    },
};

/// Audits per million flushes.
const AUDITS: u64 = 50_000;

/// The maximum number of disk operations that an interrupted flush completes.
const INTERRUPTED_OPS: u64 = 12;

/// How often an apply job that waits for a flush checks the store.
const BACKPRESSURE_INTERVAL: Duration = Duration::from_millis(10);

impl World {
    // ------------------------------------------------------------------------ starting

    /// Opens a state machine that is backed by the store. Returns `None` if the disk is full.
    pub(super) fn open_store_machine(
        &mut self,
        id: NodeId,
        features: Features,
    ) -> Checked<Option<SimMachine>> {
        let damaged_before = self.damaged_stores;
        let Some(kv) = self.open_kv(id)? else { return Ok(None) };
        let (applied, durable) = (kv.applied(), self.node(id).kv_durable);
        if applied.index < durable {
            return Err(format!(
                "the store of {id} was durable up to {durable}, but reopened at {applied}"
            ));
        }
        if let Some(application) = &self.application {
            let was_quarantined = damaged_before < self.damaged_stores;
            let store = OpenedStore { store: Arc::clone(kv.store()), was_quarantined };
            let application = match application.open(self, id, Some(store)) {
                Ok(machine) => Some(machine),
                Err(error) if is_full(&error) => return Ok(None),
                Err(error) => {
                    return Err(format!("{id} cannot start its application: {error}"));
                }
            };
            let machine = SimMachine::new(Machine::at(applied.index), Some(kv), None, features);
            return Ok(Some(SimMachine { application, ..machine }));
        }
        let content =
            kv.machine().map_err(|fatal| format!("cannot read the store of {id}: {fatal}"))?;
        Ok(Some(SimMachine::new(content, Some(kv), None, features)))
    }

    /// Opens the store, replacing a corrupt one with an empty one. Returns `None` if the disk is
    /// full.
    fn open_kv(&mut self, id: NodeId) -> Checked<Option<Kv>> {
        let disk = Arc::clone(&self.node(id).disk);
        let is_corrupt = std::mem::take(&mut self.node_mut(id).kv_is_corrupt);
        if is_corrupt {
            // Corruption at the end looks like a torn write. The log still has that data.
            self.node_mut(id).kv_durable = Index::ZERO;
        }
        let mut opened = self.open_kv_on(id, Arc::clone(&disk));
        // Opening does not read every frame.
        let verified =
            opened.as_ref().map_or(Ok(()), |kv| if is_corrupt { kv.verify() } else { Ok(()) });
        if verified.is_err() || matches!(opened, Err(OpenError::Damaged { .. })) {
            let what = match &opened {
                Err(error) => error.to_string(),
                Ok(_) => verified.err().unwrap_or_default(),
            };
            if !is_corrupt {
                return Err(format!(
                    "the store of {id} is corrupt, but no corruption was injected: {what}"
                ));
            }
            drop(opened);
            kv::remove(&disk, &kv_dir(id))
                .map_err(|error| format!("cannot remove the corrupt store of {id}: {error}"))?;
            self.damaged_stores += 1;
            opened = self.open_kv_on(id, disk);
        }
        match opened {
            Ok(kv) => Ok(Some(kv)),
            Err(OpenError::Io { source, .. }) if is_full(&*source) => {
                // The next start must still look for the corruption.
                self.node_mut(id).kv_is_corrupt = is_corrupt;
                Ok(None)
            }
            Err(error) => Err(format!("cannot open the store of {id}: {error}")),
        }
    }

    pub(crate) fn open_kv_on(&self, id: NodeId, disk: Arc<SimDisk>) -> Result<Kv, OpenError> {
        let secret = self.dice.roll(Stream::Process, id.get(), u64::MAX);
        let options = StoreOptions {
            secret,
            background: false,
            pending_bytes_max: usize::MAX,
            ..self.setup.store.clone()
        };
        let kv = Kv::open(disk, &kv_dir(id), options)?;
        kv.store().set_watch_bytes_max(self.setup.watch_bytes_max);
        Ok(kv)
    }

    /// Deletes the files of a stopped node's store, if it has one.
    pub(super) fn remove_kv(&self, id: NodeId) -> Checked {
        if self.setup.machine != MachineKind::Store {
            return Ok(());
        }
        kv::remove(&self.node(id).disk, &kv_dir(id))
            .map_err(|error| format!("cannot remove the store of {id}: {error}"))
    }

    /// Compares an entire store with the reference model.
    fn audit_kv(&mut self, id: NodeId, kv: &Kv) -> Checked {
        if let Some(application) = &self.application {
            self.store_audits += 1;
            return application.audit(id, kv.store());
        }
        let unreadable = |fatal: Fatal| format!("cannot read the store of {id}: {fatal}");
        let applied = kv.applied();
        self.model.assert_machine(id, &kv.machine().map_err(unreadable)?)?;
        let history = kv.history().map_err(unreadable)?;
        let bounds = (kv.compact_revision(), kv.revision());
        self.model.assert_history(id, applied.index, bounds, &history)?;
        let (oldest, newest) = (bounds.0.max(1), bounds.1);
        let count = self.count(id);
        let span = u64::try_from(newest - oldest).unwrap_or_default() + 1;
        let back = self.dice.below(span, Stream::Checkpoint, id.get(), count);
        let revision = newest - i64::try_from(back).unwrap_or_default();
        let all = kv.all_at(revision).map_err(unreadable)?;
        self.model.assert_all_at(id, revision, &all)?;
        self.store_audits += 1;
        Ok(())
    }

    /// Audits the store on a crashed copy of the disk.
    pub(super) fn audit_kv_on(&mut self, id: NodeId, disk: Arc<SimDisk>) -> Checked {
        let (is_corrupt, durable) = (self.node(id).kv_is_corrupt, self.node(id).kv_durable);
        if self.setup.machine != MachineKind::Store || is_corrupt || self.is_witness(id) {
            return Ok(());
        }
        let kv = self.open_kv_on(id, disk).map_err(|error| {
            format!("cannot open the store of {id} after a power loss: {error}")
        })?;
        if kv.applied().index < durable {
            let applied = kv.applied();
            return Err(format!(
                "a power loss would revert the store of {id} from {durable} to {applied}"
            ));
        }
        self.audit_kv(id, &kv)
    }

    // ------------------------------------------------------------------------- writing

    /// Schedules a flush, which also continues compaction and reports the free space.
    pub(crate) fn maybe_flush(&mut self, id: NodeId) -> Checked {
        if self.process(id)?.kv().is_none() {
            return Ok(());
        }
        let range = nanos(self.setup.store_flush.0)..=nanos(self.setup.store_flush.1);
        let count = self.count(id);
        let delay = self.dice.within(&range, Stream::Checkpoint, !id.get(), count);
        self.schedule_flush(id, delay)
    }

    fn schedule_flush(&mut self, id: NodeId, delay: u64) -> Checked {
        let at = (self.now + delay).max(self.node(id).stalled_until);
        let process = self.process(id)?;
        let incarnation = process.incarnation;
        let Some(kv) = process.kv().filter(|kv| !kv.is_scheduled && !kv.has_failed) else {
            return Ok(());
        };
        kv.is_scheduled = true;
        self.schedule(at, id, NodeEvent::StoreFlush { incarnation });
        Ok(())
    }

    pub(super) fn on_store_flush(&mut self, id: NodeId) -> Checked {
        let Some(kv) = self.process(id)?.kv() else { return Ok(()) };
        kv.is_scheduled = false;
        if kv.has_failed {
            return Ok(());
        }
        let flushed = kv.flush().and_then(|is_full| Ok((is_full, kv.upkeep()?)));
        let (is_full, is_busy) = match flushed {
            Ok(flushed) => flushed,
            Err(fatal) => return self.fail_kv(id, &fatal),
        };
        let durable = kv.durable_applied();
        let awaits_log = durable < kv.applied().index;
        self.invariants.assert_within_log(id, Some(durable))?;
        let node = self.node_mut(id);
        node.kv_durable = node.kv_durable.max(durable);
        self.store_flushes += 1;
        if self.process(id)?.to_apply.is_empty() {
            self.run_apply(id, Vec::new())?; // the periodic check of an idle worker
        }
        if is_full {
            self.schedule_flush(id, nanos(FULL_RETRY))?;
        } else if is_busy {
            let delay = self.small_delay(id, Stream::Checkpoint);
            self.schedule_flush(id, delay)?;
        } else if awaits_log {
            self.maybe_flush(id)?;
        }
        let count = self.count(id);
        if self.dice.chance(AUDITS, Stream::Checkpoint, id.get(), count) {
            return self.audit_running(id);
        }
        Ok(())
    }

    /// Postpones the next apply job while the store applies backpressure. Returns whether it does.
    pub(super) fn wait_for_flush(&mut self, id: NodeId) -> Checked<bool> {
        let pending_bytes_max = self.setup.store.pending_bytes_max;
        let process = self.process(id)?;
        let incarnation = process.incarnation;
        let kv = process.kv().filter(|kv| !kv.has_failed);
        let must_wait = kv.is_some_and(|kv| pending_bytes_max < kv.store().unflushed_bytes());
        if must_wait {
            let at = self.now + nanos(BACKPRESSURE_INTERVAL);
            self.schedule(at, id, NodeEvent::Applied { incarnation });
        }
        Ok(must_wait)
    }

    pub(super) fn audit_running(&mut self, id: NodeId) -> Checked {
        // Moved out to allow borrowing `self`.
        let machine = self.process(id)?.machine_mut();
        if machine.flip == Flip::Done {
            return Ok(());
        }
        let Some(kv) = machine.kv.take() else { return Ok(()) };
        let audited = self.audit_kv(id, &kv);
        self.process(id)?.machine_mut().kv = Some(kv);
        audited
    }

    /// Marks the store as failed. Only an injected disk fault may cause this.
    pub(crate) fn fail_kv(&mut self, id: NodeId, fatal: &Fatal) -> Checked {
        if let Fatal::Corrupt { .. } = fatal {
            if self.node(id).kv_is_corrupt && self.application.is_some() {
                return Ok(()); // the application decides about the repair
            }
            return Err(format!(
                "the store of {id} is corrupt, but no corruption was injected: {fatal}"
            ));
        }
        self.note(Note::WriteFailed { node: id });
        if let Some(kv) = self.process(id)?.kv() {
            kv.has_failed = true;
        }
        Ok(())
    }

    /// May run part of a flush before a process ends.
    pub(crate) fn interrupt(&mut self, id: NodeId) {
        if self.setup.machine != MachineKind::Store {
            return;
        }
        let count = self.count(id);
        let Some(process) = &self.node(id).process else { return };
        let kv = process.machine().kv.as_ref();
        let Some(kv) = kv.filter(|kv| !kv.has_failed) else { return };
        if self.dice.chance(500_000, Stream::Crash, !id.get(), count) {
            let ops = self.dice.below(INTERRUPTED_OPS, Stream::Crash, id.get(), !count);
            let disk = &self.node(id).disk;
            disk.halt_after(disk.ops() + ops);
            // The process ends before it sees the result.
            let mut is_busy = kv.flush().is_ok();
            while is_busy {
                is_busy = kv.upkeep().unwrap_or(false);
            }
        }
    }
}

pub(crate) fn kv_dir(id: NodeId) -> PathBuf {
    data_dir(id).join("store")
}
