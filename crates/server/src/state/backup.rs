//! Generates a backup file in the format of `etcdctl snapshot save`, without using the disk.
//!
//! A backup contains the keys at one revision, optionally with their history, and all leases, users and
//! roles. The SHA-256 of the pages follows them.
//!
//! Like a compacted etcd, it also contains the deletions of that revision. A watch may start there,
//! and `etcdutl` takes the backup's revision from the last event.
//!
//! The file starts with its length and root page, which are known only at the end. A first scan
//! therefore computes the layout from the lengths of the events.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _},
};

use bytes::Bytes;
use kontiki_store::{LiveKeys, StoreSnapshot, StoredEvent};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use crate::{
    proto::{API_VERSION, key_value, mvccpb},
    state::auth::{AuthTable, legacy},
    storage::bolt::{BoltWriter, Layout},
};

/// Length of the checksum at the end.
pub(crate) const CHECKSUM_BYTES: u64 = 32;

/// Five copies of a batch: as it is generated, hashed, encoded, queued and sent.
const BUFFER_BYTES: u64 = 6 << 20;

/// Less than this is sent with the next batch. Generating and hashing overlap only if consecutive
/// batches have similar sizes.
const BATCH_BYTES_MIN: usize = 128 << 10;

/// Suffices for the pages of a megabyte of typical records.
const BATCH_CAPACITY: usize = 5 << 18;

/// The leases and the auth records are copied, decoded, sorted and encoded as pages.
const TABLE_COPIES: u64 = 10;

/// etcd's stored lease record.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct KeptLease {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    #[prost(int64, tag = "2")]
    pub(crate) ttl: i64,
    #[prost(int64, tag = "3")]
    pub(crate) remaining_ttl: i64,
}

/// The pages of a backup file, which are generated while they are read.
pub(crate) struct Backup {
    keys: LiveKeys,
    pages: Pages,
    layout: Layout,
    /// Generated, but not yet returned.
    pending: Vec<u8>,
    remaining: u64,
}

impl Backup {
    /// The memory that a backup needs, excluding its [scan](Self::scan_bytes).
    pub(crate) fn base_bytes(snapshot: &StoreSnapshot) -> u64 {
        BUFFER_BYTES + TABLE_COPIES * snapshot.table_bytes()
    }

    /// The memory that the scan of the store currently takes.
    pub(crate) fn scan_bytes(&self) -> u64 {
        self.keys.memory_bytes() as u64
    }

    /// Computes the layout. Reads the whole snapshot once, unless `is_wanted` returns `false`.
    pub(crate) fn prepare(
        snapshot: &StoreSnapshot,
        has_history: bool,
        is_wanted: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let position = Position {
            revision: snapshot.revision(),
            compact_revision: if has_history {
                snapshot.compact_revision()
            } else {
                snapshot.revision()
            },
            applied: snapshot.applied(),
        };
        let encoder = Encoder { writer: BoltWriter::measuring(), last_event_revision: 0 };
        let mut pages = Pages { position, legacy_auth: AuthTable::default(), encoder };
        let keys = snapshot
            .scan_keys(has_history, is_wanted, &mut |event, place| pages.put(&event, place))?;
        let layout = pages.finish(&keys, &mut Vec::new())?;
        let (pending, remaining) = (layout.first_pages(), layout.file_bytes());
        Ok(Self { keys, pages, layout, pending, remaining })
    }

    /// The number of unread bytes, excluding the checksum.
    pub(crate) fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Returns a multiple of `chunk_bytes`, or the rest of the file. Blocks.
    pub(crate) fn read(&mut self, chunk_bytes: usize) -> io::Result<Bytes> {
        let length = loop {
            if let Some(layout) = self.pages.generate(&mut self.keys, &mut self.pending)? {
                assert_eq!(layout, self.layout, "a snapshot always yields the same pages");
                break self.pending.len();
            }
            // Hold back the last chunk: only the call that ends the file may return its last byte.
            if chunk_bytes.max(BATCH_BYTES_MIN) < self.pending.len() {
                break (self.pending.len() - 1) / chunk_bytes * chunk_bytes;
            }
        };
        self.remaining -= length as u64;
        let mut rest = Vec::with_capacity(if self.remaining == 0 { 0 } else { BATCH_CAPACITY });
        rest.extend_from_slice(&self.pending[length..]);
        self.pending.truncate(length);
        Ok(std::mem::replace(&mut self.pending, rest).into())
    }
}

/// Generates the pages of a snapshot.
struct Pages {
    position: Position,
    /// The users and roles, unless the store has them as records.
    legacy_auth: AuthTable,
    encoder: Encoder,
}

impl Pages {
    /// Appends the next pages to `out`. Returns the layout with the last of them.
    fn generate(&mut self, keys: &mut LiveKeys, out: &mut Vec<u8>) -> io::Result<Option<Layout>> {
        self.encoder.writer.swap_output(out);
        let has_more = keys.next_batch(&mut |event, place| self.put(&event, place));
        self.encoder.writer.swap_output(out);
        if has_more? { Ok(None) } else { self.finish(keys, out).map(Some) }
    }

    fn put(&mut self, event: &StoredEvent<'_>, place: u32) -> io::Result<()> {
        if legacy::is_key(event.key) {
            self.legacy_auth = legacy::decode(event.value).map_err(io::Error::other)?;
            return Ok(());
        }
        self.encoder.put(event, place)
    }

    /// Appends the remaining pages to `out`, and starts over with an encoder that generates pages.
    fn finish(&mut self, keys: &LiveKeys, out: &mut Vec<u8>) -> io::Result<Layout> {
        let current = AuthTable::from_records(keys.metadata())?;
        let auth = current.as_ref().map_or(&self.legacy_auth, |(table, _)| table);
        let leases = keys.leases().iter().map(|lease| (lease.id, lease.ttl)).collect();
        std::mem::take(&mut self.encoder).finish(self.position, &leases, auth, out)
    }
}

/// The position in history that a backup records.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
    /// The log index and term.
    pub(crate) applied: (u64, u64),
}

/// Encodes a state as the buckets of etcd's backend.
#[derive(Default)]
pub(crate) struct Encoder {
    pub(crate) writer: BoltWriter,
    last_event_revision: i64,
}

impl Encoder {
    pub(crate) fn put(&mut self, event: &StoredEvent<'_>, place: u32) -> io::Result<()> {
        self.last_event_revision = event.mod_revision;
        if event.version == 0 {
            return put_tombstone(&mut self.writer, (event.mod_revision, place), event.key);
        }
        let key = revision_key(event.mod_revision, place);
        self.writer
            .put_with(&key, key_value::encoded_len(event), |out| key_value::encode(event, out))
    }

    /// Appends the remaining pages to `out`. `leases` maps IDs to TTLs.
    pub(crate) fn finish(
        mut self,
        position: Position,
        leases: &BTreeMap<i64, i64>,
        auth: &AuthTable,
        out: &mut Vec<u8>,
    ) -> io::Result<Layout> {
        // A restore or an import can create a revision without events. No client can observe the
        // empty key, which `etcdutl` also uses to record a revision.
        if self.last_event_revision.max(1) < position.revision {
            put_tombstone(&mut self.writer, (position.revision, 0), &[])?;
        }
        self.writer.end_bucket("key")?;
        for (name, pairs) in small_buckets(position, leases, auth)? {
            pairs.into_iter().try_for_each(|(key, value)| self.writer.put(key, value))?;
            self.writer.end_bucket(name)?;
        }
        self.writer.finish(out)
    }
}

/// All buckets except `key`.
fn small_buckets(
    position: Position,
    leases: &BTreeMap<i64, i64>,
    auth: &AuthTable,
) -> io::Result<Vec<(&'static str, Bucket)>> {
    let leases = leases.iter().map(|(&id, &ttl)| {
        (id.to_be_bytes().to_vec(), KeptLease { id, ttl, remaining_ttl: 0 }.encode_to_vec())
    });
    let Position { compact_revision, applied: (index, term), .. } = position;
    let meta = [
        ("consistent_index", index.to_be_bytes().to_vec()),
        ("storageVersion", API_VERSION.as_bytes().to_vec()),
        ("term", term.to_be_bytes().to_vec()),
    ];
    let compacted = ["finishedCompactRev", "scheduledCompactRev"]
        .map(|key| (key, revision_key(compact_revision, 0).to_vec()));
    let meta = compacted.into_iter().filter(|_| 0 < compact_revision).chain(meta);
    let mut buckets = vec![
        ("lease", leases.collect()),
        ("meta", meta.map(|(key, value)| (key.into(), value)).collect()),
    ];
    for name in ["auth", "authUsers", "authRoles"] {
        let mut bucket = Bucket::new();
        let mut insert = |key, value| {
            bucket.insert(key, value);
            Ok(())
        };
        auth.write(&mut insert, name)?;
        buckets.push((name, bucket));
    }
    let empty = ["alarm", "cluster", "members", "members_removed"];
    buckets.extend(empty.map(|name| (name, Bucket::new())));
    Ok(buckets)
}

/// Sorted by encoded key, as bbolt requires. Negative lease IDs, for example, come last.
type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;

/// Encodes a main and sub revision as a key of etcd's `key` bucket.
fn revision_key(main: i64, place: u32) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[9..].copy_from_slice(&i64::from(place).to_be_bytes());
    key
}

fn put_tombstone(writer: &mut BoltWriter, (main, place): (i64, u32), key: &[u8]) -> io::Result<()> {
    let record = mvccpb::KeyValue { key: Bytes::copy_from_slice(key), ..Default::default() };
    writer.put([&revision_key(main, place)[..], b"t"].concat(), record.encode_to_vec())
}

pub(crate) fn borrowed(pair: &mvccpb::KeyValue) -> StoredEvent<'_> {
    StoredEvent::new(&pair.key, &pair.value, pair.mod_revision)
        .with_history(pair.create_revision, pair.version)
        .with_lease(pair.lease)
}

pub(crate) fn kept(event: &StoredEvent<'_>) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(event.key),
        value: Bytes::copy_from_slice(event.value),
        create_revision: event.create_revision,
        mod_revision: event.mod_revision,
        version: event.version,
        lease: event.lease,
    }
}

/// The SHA-256 of the next `length` bytes of a file.
pub(crate) fn checksum_of(file: &File, length: u64) -> io::Result<Vec<u8>> {
    let mut sum = Context::new(&SHA256);
    let mut rest = io::Read::take(file, length);
    let mut chunk = vec![0; 1 << 20];
    loop {
        match rest.read(&mut chunk)? {
            0 => return Ok(sum.finish().as_ref().to_vec()),
            count => sum.update(&chunk[..count]),
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_store::{PutRequest, Request, Store, StoreCommand, StoreOptions};

    use super::*;

    #[test]
    fn the_batches_add_up_to_the_file_that_one_pass_encodes() {
        const CHUNK_BYTES: usize = 32 << 10;
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        let store = Store::in_memory(options).unwrap();
        for (index, length) in (1..).zip((0..20_000).step_by(50)) {
            let key = format!("k{}", index % 350).into();
            let put = PutRequest { key, value: vec![7; length].into(), ..Default::default() };
            let command = StoreCommand::Request(Request::Put(put));
            store.apply_commands(&[(index, 1, command)], (index, 1)).unwrap();
        }
        let snapshot = store.snapshot().unwrap();
        let mut backup = Backup::prepare(&snapshot, false, &|| true).unwrap();
        let mut batches = Vec::new();
        while 0 < backup.remaining() {
            batches.push(backup.read(CHUNK_BYTES).unwrap());
        }
        assert!(2 < batches.len());
        assert!(batches.iter().rev().skip(1).all(|batch| batch.len().is_multiple_of(CHUNK_BYTES)));

        let mut encoder = Encoder::default();
        snapshot.scan_keys(false, &|| true, &mut |event, sub| encoder.put(&event, sub)).unwrap();
        let mut pages = Vec::new();
        let layout = encoder.finish(
            backup.pages.position,
            &BTreeMap::new(),
            &AuthTable::default(),
            &mut pages,
        );
        assert!(batches.concat() == [layout.unwrap().first_pages(), pages].concat());
    }
}
