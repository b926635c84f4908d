//! State hashes for detecting divergence between replicas: slow hashes of the retained history and
//! of the keys at one revision, and a quick one that is updated with each change.

use std::ops::ControlFlow;

use crate::{
    api::response::HashKv,
    error::{Fatal, StoreError},
    leases::Lease,
    mvcc::{
        deferred::{Pin, Tenure},
        read::readable,
    },
    storage::{
        frame::Position,
        history::History,
        record::{Event, Version},
        segment::pieces::Piece,
    },
    store::{Shared, Store},
};

/// The number of records that are looked up per lock acquisition.
const LOCKED_RECORDS: usize = 500;

impl Store {
    /// Hashes the events that are retained from the compact revision through `revision`. A
    /// `revision` of zero or less means the current revision.
    ///
    /// The hash depends only on the applied commands. Restarts and the progress of background
    /// compaction do not affect it. A compaction that is applied meanwhile keeps its data until the
    /// hash is complete.
    ///
    /// # Errors
    ///
    /// Same as [`range`](Self::range).
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, StoreError> {
        self.hash(revision, Scope::History)
    }

    /// Hashes the keys that were live at `revision`, with their values, revisions, versions and
    /// leases. A `revision` of zero or less means the current revision.
    ///
    /// Unlike [`hash_kv`](Self::hash_kv), the hash does not depend on the compact revision.
    ///
    /// # Errors
    ///
    /// Same as [`range`](Self::range).
    pub fn hash_keys(&self, revision: i64) -> Result<HashKv, StoreError> {
        self.hash(revision, Scope::LiveKeys)
    }

    fn hash(&self, revision: i64, scope: Scope) -> Result<HashKv, StoreError> {
        let shared = self.shared();
        let mut state = shared.write_state()?;
        let at = readable(revision, &state.position)?;
        let compact_revision = state.position.compact_revision;
        // Hashing a large store can take longer than the time between two compactions.
        let oldest = match scope {
            Scope::History => compact_revision,
            Scope::LiveKeys => at,
        };
        let _pin = Pin::new(&shared, oldest, Tenure::UntilDropped);
        let history = History::of(&mut state);
        drop(state);
        let mut hasher = Hasher { shared: &shared, scope, crc: 0, upto: at, compact_revision };
        history
            .pieces_from(0, None, &mut |_, piece| hasher.add(piece).map(ControlFlow::Continue))?;
        Ok(HashKv {
            hash: hasher.crc,
            compact_revision,
            hash_revision: at,
            revision: history.position.revision,
        })
    }
}

/// Incrementally maintained hashes for detecting divergence between replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuickHash {
    /// A hash of the current and compact revisions and of every key's latest version, excluding
    /// values. Stores that applied the same commands have the same hash.
    pub state: u64,
    /// A sum of the hashes of all records, including values, written since the store was opened or
    /// restored. Only the difference between two readings is comparable across replicas.
    pub changes: u64,
    /// A hash of the lease table and the metadata table. Like `state`, it depends only on the
    /// applied commands. It is zero if both tables are empty.
    pub tables: u64,
}

impl Store {
    /// Returns the current [`QuickHash`] without scanning the store.
    #[must_use]
    pub fn quick_hash(&self) -> QuickHash {
        let shared = self.shared();
        let state = shared.state.read();
        let Position { revision, compact_revision, .. } = state.position;
        let revisions = mix(bits(revision) ^ mix(bits(compact_revision)));
        let tables = state.tables.hash();
        let (state, changes) = (state.index.hash() ^ revisions, state.tail.changes());
        QuickHash { state, changes, tables }
    }
}

/// Hashes a key and its latest version. Replicas compare the result, so it must not change between
/// releases.
pub(crate) fn key_hash(key: &[u8], version: &Version) -> u64 {
    let Version { at, create_revision, version, lease } = *version;
    let numbers = [bits(at.main), bits(create_revision), bits(version), bits(lease)];
    let factors = [
        0x9e37_79b9_7f4a_7c15_u64,
        0xc2b2_ae3d_27d4_eb4f,
        0x1656_67b1_9e37_79f9,
        0x27d4_eb2f_1656_67c5,
    ];
    let start = u64::from(crc32c::crc32c(key)) | u64::from(at.sub) << 32;
    let terms = numbers.iter().zip(factors).map(|(number, factor)| number.wrapping_mul(factor));
    mix(terms.fold(mix(start), u64::wrapping_add))
}

/// Hashes a record, including its value.
pub(crate) fn record_hash(record: &[u8]) -> u64 {
    mix(u64::from(crc32c::crc32c(record)))
}

/// Hashes a lease. Replicas compare the result, so it must not change between releases.
pub(crate) fn lease_hash(lease: Lease) -> u64 {
    mix(mix(mix(bits(lease.id)) ^ bits(lease.ttl)) ^ lease.renewed_at)
}

/// Hashes a metadata record. Like [`lease_hash`], it must not change between releases.
pub(crate) fn metadata_hash(key: &[u8], value: &[u8]) -> u64 {
    mix(u64::from(crc32c::crc32c(key)) << 32 | u64::from(crc32c::crc32c(value)))
}

fn bits(number: i64) -> u64 {
    u64::from_le_bytes(number.to_le_bytes())
}

/// The finalizer of splitmix64.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

impl Shared {
    /// Returns whether an event at or before `compact_revision` must be retained. Returns `None` if
    /// the compact revision has changed, because the index then no longer has that information.
    pub(crate) fn retains(
        &self,
        event: &Event<'_>,
        compact_revision: i64,
    ) -> Result<Option<bool>, Fatal> {
        let state = self.read_state()?;
        if state.position.compact_revision != compact_revision {
            return Ok(None);
        }
        let entry = state.index.get(event.key);
        Ok(Some(entry.is_some_and(|key| key.retains(event.version.at, compact_revision))))
    }
}

/// The events that a slow hash covers.
#[derive(Clone, Copy)]
enum Scope {
    History,
    LiveKeys,
}

struct Hasher<'a> {
    shared: &'a Shared,
    scope: Scope,
    crc: u32,
    upto: i64,
    compact_revision: i64,
}

impl Hasher<'_> {
    fn add(&mut self, piece: &Piece<'_>) -> Result<(), Fatal> {
        let mut records = piece.records().peekable();
        while records.peek().is_some() {
            let state = self.shared.read_state()?;
            let mut covered = Vec::new();
            for item in records.by_ref().take(LOCKED_RECORDS) {
                let (event, record) =
                    item.map_err(|it| Fatal::invalid_frame(piece.header.seq, it))?;
                let at = event.version.at;
                let entry = || state.index.get(event.key);
                let is_covered = match self.scope {
                    _ if self.upto < at.main => false,
                    Scope::History => {
                        self.compact_revision < at.main
                            || entry().is_some_and(|key| key.retains(at, self.compact_revision))
                    }
                    Scope::LiveKeys => {
                        entry().and_then(|key| key.at(self.upto)).is_some_and(|hit| hit.at == at)
                    }
                };
                if is_covered {
                    covered.push((event, record));
                }
            }
            drop(state);
            self.add_covered(covered)?;
        }
        Ok(())
    }

    fn add_covered(&mut self, covered: Vec<(Event<'_>, &[u8])>) -> Result<(), Fatal> {
        let (mut value, mut plain) = (Vec::new(), Vec::new());
        for (event, mut record) in covered {
            // The hash does not depend on compression, so it survives a backup and restore.
            if event.is_compressed {
                plain.clear();
                event.decompressed(&mut value)?.encode(&mut plain);
                record = &plain;
            }
            // Records include their field lengths, so the concatenation is unambiguous.
            self.crc = crc32c::crc32c_append(self.crc, record);
        }
        Ok(())
    }
}
