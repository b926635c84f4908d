//! The key-value store, simulated through the same public interface as a user's state machine.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::{fmt, io, path::Path, sync::Arc};

use kontiki::{Bytes, Command, EntryId, StateMachine, state::StateHash, storage::MemoryDisk};
use kontiki_sim::{Draws, check_machine};
use kontiki_store::{
    CompactRequest, DeleteRangeRequest, PutRequest, Request, Store, StoreCommand, StoreOptions,
};

struct Kv(Store);

impl Kv {
    fn new() -> Self {
        let options = StoreOptions { segment_bytes: 4096, ..StoreOptions::default() };
        Self(Store::open_on(Arc::new(MemoryDisk::volatile()), Path::new("/kv"), options).unwrap())
    }

    fn summary(&self) -> (i64, i64, u64) {
        (self.0.revision(), self.0.compact_revision(), self.0.quick_hash().state)
    }
}

impl PartialEq for Kv {
    fn eq(&self, other: &Self) -> bool {
        self.summary() == other.summary()
    }
}

impl fmt::Debug for Kv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.summary().fmt(f)
    }
}

impl StateMachine for Kv {
    type Response = String;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, Command { id, data }: Command<'_>) -> String {
        let (index, term) = (id.index.get(), id.term.get());
        let commands = [(index, term, StoreCommand::decode(data).unwrap())];
        format!("{:?}", self.0.apply_commands(&commands, (index, term)).unwrap())
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        let (index, term) = self.0.applied();
        let mut bytes = [index.to_le_bytes(), term.to_le_bytes()].concat();
        self.0.snapshot().map_err(io::Error::other)?.write_to(&mut bytes)?;
        Ok(bytes)
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut at = [[0; 8]; 2];
        from.read_exact(at.as_flattened_mut())?;
        self.0.restore(at.map(u64::from_le_bytes).into(), from).map_err(io::Error::other)
    }

    fn state_hash(&self) -> Option<StateHash> {
        Some(StateHash::new(1, self.0.quick_hash().state))
    }
}

fn request(kv: &Kv, rng: &mut Draws) -> Bytes {
    let key = Bytes::from(rng.below(8).to_string());
    let request = match rng.below(10) {
        0 => Request::Compact(CompactRequest { revision: kv.0.revision(), ..<_>::default() }),
        1 | 2 => Request::DeleteRange(DeleteRangeRequest { key, ..<_>::default() }),
        _ => {
            let value = rng.bits().to_string().into();
            Request::Put(PutRequest { key, value, ..<_>::default() })
        }
    };
    request.encode().into()
}

#[test]
fn the_store_is_deterministic_and_its_snapshots_are_complete() {
    let summary = check_machine(Kv::new)
        .commands_from_state(request)
        .invariant("compaction trails", |kv| kv.0.compact_revision() <= kv.0.revision())
        .seeds(0..8)
        .run();
    assert!(0 < summary.restores, "{summary:?}");
}
