//! The state machine, which keeps the service's keys in fjall.

use std::{
    io::{self, BufRead as _, BufReader, BufWriter, Write as _},
    path::Path,
};

use fjall::{
    Database, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode, Readable as _,
};
use kontiki::{Batch, Bytes, Command, EntryId, Index, SnapshotWriter, StateMachine, StoreId};
use serde::{Deserialize, Serialize};

/// The keys in the keyspace `meta`.
const APPLIED: &str = "applied";
const GENERATION: &str = "generation";
const OWNER: &str = "owner";

/// fjall panics at an empty key, and at one that is longer than this.
const KEY_BYTES_MAX: usize = u16::MAX as usize;

/// A replicated command.
#[derive(Debug, Serialize, Deserialize)]
pub enum Write {
    Put { key: String, value: String },
    Delete { key: String },
}

impl Write {
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("JSON can represent any string").into()
    }
}

/// A line of a snapshot: `["key","value"]`. The last line is `null`, which reveals a truncated file.
type Line = Option<(String, String)>;

pub struct Store {
    db: Database,
    meta: Keyspace,
    /// A restore fills the keyspace of the next generation, and then switches to it.
    data: Keyspace,
    applied: Index,
}

impl Store {
    pub fn open(dir: &Path) -> io::Result<Self> {
        let db = Database::builder(dir).open().map_err(to_io)?;
        let meta = keyspace(&db, "meta")?;
        let data = keyspace(&db, &format!("data-{}", number(&meta, GENERATION)?.unwrap_or(0)))?;
        let applied = Index(number(&meta, APPLIED)?.unwrap_or(0));
        // A restore that was interrupted leaves another generation behind.
        for name in db.list_keyspace_names() {
            if name != *meta.name() && name != *data.name() {
                db.delete_keyspace(keyspace(&db, &name)?).map_err(to_io)?;
            }
        }
        Ok(Self { db, meta, data, applied })
    }

    pub fn get(&self, key: &str) -> io::Result<Option<String>> {
        if check_key(key).is_err() {
            return Ok(None);
        }
        self.data.get(key).map_err(to_io)?.map(|value| text(&value)).transpose()
    }

    /// Commits `changes` together with the index that they lead to, and syncs both.
    fn commit(&mut self, mut changes: OwnedWriteBatch, applied: Index) -> io::Result<()> {
        changes.insert(&self.meta, APPLIED, applied.get().to_le_bytes());
        changes.durability(Some(PersistMode::SyncAll)).commit().map_err(to_io)?;
        self.applied = applied;
        Ok(())
    }
}

impl StateMachine for Store {
    type Response = ();
    type Snapshot = View;

    fn validate(command: &Bytes) -> io::Result<()> {
        let (Write::Put { key, .. } | Write::Delete { key }) = serde_json::from_slice(command)?;
        check_key(&key)
    }

    fn apply(&mut self, _: Command<'_>) {
        unreachable!("the node calls `apply_batch`")
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(())) -> io::Result<()> {
        // The changes of a fjall batch have no order, so each key gets only its last one.
        let mut values = std::collections::BTreeMap::new();
        for command in batch.commands {
            // A command of a newer release must stop this node. Skipping it would diverge.
            match serde_json::from_slice(command.data)? {
                Write::Put { key, value } => values.insert(key, Some(value)),
                Write::Delete { key } => values.insert(key, None),
            };
        }
        let mut changes = self.db.batch();
        for (key, value) in values {
            match value {
                Some(value) => changes.insert(&self.data, key, value),
                None => changes.remove(&self.data, key),
            }
        }
        self.commit(changes, batch.upto.index)?;
        batch.commands.iter().for_each(|_| respond(()));
        Ok(())
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(self.applied)
    }

    fn snapshot(&mut self) -> io::Result<View> {
        Ok(View { at: self.db.snapshot(), data: self.data.clone() })
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let generation = number(&self.meta, GENERATION)?.unwrap_or(0) + 1;
        let data = keyspace(&self.db, &format!("data-{generation}"))?;
        if let Err(error) = load(&data, from) {
            self.db.delete_keyspace(data).map_err(to_io)?;
            return Err(error);
        }
        let mut changes = self.db.batch();
        changes.insert(&self.meta, GENERATION, generation.to_le_bytes());
        self.commit(changes, at.index)?; // this also syncs the loaded keys
        self.db.delete_keyspace(std::mem::replace(&mut self.data, data)).map_err(to_io)
    }

    fn load_owner(&mut self) -> io::Result<Option<StoreId>> {
        Ok(number(&self.meta, OWNER)?.map(StoreId))
    }

    fn store_owner(&mut self, owner: StoreId) -> io::Result<()> {
        let mut changes = self.db.batch();
        changes.insert(&self.meta, OWNER, owner.0.to_le_bytes());
        self.commit(changes, self.applied)
    }
}

/// The keys at one moment. Another thread writes them while commands continue.
pub struct View {
    at: fjall::Snapshot,
    data: Keyspace,
}

impl SnapshotWriter for View {
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        let mut to = BufWriter::new(to);
        for pair in self.at.iter(&self.data) {
            let (key, value) = pair.into_inner().map_err(to_io)?;
            serde_json::to_writer(&mut to, &(text(&key)?, text(&value)?))?;
            to.write_all(b"\n")?;
        }
        to.write_all(b"null\n")?;
        to.flush()
    }
}

fn load(data: &Keyspace, from: &mut dyn io::Read) -> io::Result<()> {
    for line in BufReader::new(from).lines() {
        let Some((key, value)) = serde_json::from_str::<Line>(&line?)? else { return Ok(()) };
        check_key(&key)?;
        data.insert(key, value).map_err(to_io)?;
    }
    Err(io::Error::other("the snapshot is truncated: its last line must be `null`"))
}

fn check_key(key: &str) -> io::Result<()> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Ok(());
    }
    Err(io::Error::other(format!("a key must have from 1 to {KEY_BYTES_MAX} bytes")))
}

fn keyspace(db: &Database, name: &str) -> io::Result<Keyspace> {
    db.keyspace(name, KeyspaceCreateOptions::default).map_err(to_io)
}

fn number(meta: &Keyspace, key: &str) -> io::Result<Option<u64>> {
    let Some(value) = meta.get(key).map_err(to_io)? else { return Ok(None) };
    Ok(Some(u64::from_le_bytes((*value).try_into().map_err(io::Error::other)?)))
}

fn text(bytes: &[u8]) -> io::Result<String> {
    String::from_utf8(bytes.to_vec()).map_err(io::Error::other)
}

fn to_io(error: fjall::Error) -> io::Error {
    match error {
        fjall::Error::Io(error) => error,
        other => io::Error::other(other),
    }
}
