//! A persistent state machine that stores every value.

use std::{collections::BTreeSet, io};

use kontiki::{Batch, Command, EntryId, Index, StateMachine, StoreId};

/// Every change is durable at once.
#[derive(Clone, Debug, Default)]
pub(super) struct Database {
    pub(super) values: BTreeSet<u64>,
    pub(super) applied: Index,
    /// Set by the operator, for the checker.
    pub(super) is_foreign: bool,
    owner: Option<StoreId>,
}

impl StateMachine for Database {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        let value = command.data[..].try_into().expect("clients write eight bytes");
        self.values.insert(u64::from_le_bytes(value));
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(())) -> io::Result<()> {
        for &command in batch.commands {
            self.apply(command);
            respond(());
        }
        self.applied = batch.upto.index;
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(self.applied)
    }

    fn load_owner(&mut self) -> io::Result<Option<StoreId>> {
        Ok(self.owner)
    }

    fn store_owner(&mut self, owner: StoreId) -> io::Result<()> {
        self.owner = Some(owner);
        Ok(())
    }
}
