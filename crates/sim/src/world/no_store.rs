//! Placeholders for the store's types and hooks, used without the `store` feature.
//!
//! A [`Kv`] cannot be constructed, so the hooks do nothing, as they do for any node without a store.

use std::{collections::BTreeMap, convert::Infallible, io, sync::Arc};

use kontiki::{Command, state::StateHash};
use kontiki_disk::sim::SimDisk;
use kontiki_raft::{Bytes, EntryId, Index, NodeId};

use crate::{
    report::trace::Failure,
    workload::machine::{Effect, Machine},
    world::{Checked, World, machine::SimMachine, versions::Features},
};

pub(crate) type Fatal = Infallible;

/// The store options that a scenario records. They have no effect without the `store` feature.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[expect(unnameable_types, reason = "a placeholder that is only used as `Setup::store`")]
pub struct StoreOptions {
    /// The size of the value cache, in bytes.
    pub value_cache_bytes: usize,
    /// The size at which a segment file is sealed.
    pub segment_bytes: u64,
    /// The number of event bytes written between index checkpoints.
    pub checkpoint_bytes: u64,
    /// The salt for checksums.
    pub secret: u64,
}

/// Matches the sizes in `kontiki_store::StoreOptions`, so that scenario text is the same.
impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            value_cache_bytes: 256 << 20,
            segment_bytes: 64 << 20,
            checkpoint_bytes: 256 << 20,
            secret: 0,
        }
    }
}

#[derive(Debug)]
pub(crate) struct StoreSnapshot(Infallible);

impl StoreSnapshot {
    pub(crate) fn write_to(self, _: &mut dyn io::Write) -> io::Result<()> {
        match self.0 {}
    }
}

#[derive(Debug)]
pub(crate) struct Kv {
    never: Infallible,
    pub(crate) has_failed: bool,
}

impl Kv {
    pub(crate) fn value(&self, _: u64) -> Result<Option<Bytes>, Fatal> {
        match self.never {}
    }

    pub(crate) fn apply(
        &self,
        _: &[Command<'_>],
        _: EntryId,
    ) -> Result<BTreeMap<Index, Effect>, Fatal> {
        match self.never {}
    }

    pub(crate) fn snapshot(&self) -> Result<StoreSnapshot, Fatal> {
        match self.never {}
    }

    pub(crate) fn restore_machine(&self, _: EntryId, _: &mut dyn io::Read) -> io::Result<Machine> {
        match self.never {}
    }

    pub(crate) fn state_hash(&self) -> StateHash {
        match self.never {}
    }

    pub(crate) fn is_full(&self) -> bool {
        match self.never {}
    }

    pub(crate) fn follow_log(&self, _: kontiki::state::DurableLog) {
        match self.never {}
    }

    pub(crate) fn durable_applied(&self) -> Index {
        match self.never {}
    }
}

#[expect(
    clippy::unused_self,
    clippy::unnecessary_wraps,
    reason = "the signatures match the store's hooks"
)]
impl World {
    pub(crate) fn open_store_machine(
        &self,
        id: NodeId,
        _: Features,
    ) -> Checked<Option<SimMachine>> {
        Err(format!(
            "cannot start {id}: `MachineKind::Store` requires the `store` feature of kontiki-sim"
        ))
    }

    pub(crate) fn remove_kv(&self, _: NodeId) -> Checked {
        Ok(())
    }

    pub(crate) fn maybe_flush(&self, _: NodeId) -> Checked {
        Ok(())
    }

    pub(crate) fn on_store_flush(&self, _: NodeId) -> Checked {
        Ok(())
    }

    pub(crate) fn audit_running(&self, _: NodeId) -> Checked {
        Ok(())
    }

    pub(crate) fn follow_leases(&self, _: NodeId) -> Checked {
        Ok(())
    }

    pub(crate) fn schedule_expiry_check(&self, _: NodeId) -> Checked {
        Ok(())
    }

    pub(crate) fn on_expiry_check(&self, _: NodeId) -> Checked {
        Ok(())
    }

    pub(crate) fn audit_kv_on(&self, _: NodeId, _: Arc<SimDisk>) -> Checked {
        Ok(())
    }

    pub(crate) fn fail_kv(&self, _: NodeId, _: &Fatal) -> Checked {
        Ok(())
    }

    pub(crate) fn poll_watchers(&self) -> Result<(), Failure> {
        Ok(())
    }

    pub(crate) fn poll_lease_clients(&self) -> Result<(), Failure> {
        Ok(())
    }

    pub(crate) fn poll_lock_clients(&self) -> Result<(), Failure> {
        Ok(())
    }

    pub(crate) fn finish_leases(&self) -> Result<(), Failure> {
        Ok(())
    }

    pub(crate) fn finish_watchers(&self) -> Result<(), Failure> {
        Ok(())
    }

    pub(crate) fn interrupt(&self, _: NodeId) {}
}
