//! One key-value map as a byte, a typed and a persistent state machine.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki::{
    Application, Batch, Bytes, Command, Context, Disk, EntryId, ExecuteError, Index, ProposeError,
    Raft, Rejection, SessionError, StateMachine, Typed, storage::DiskFile,
};
use kontiki_disk::sim::SimDisk;
use serde::{Deserialize, Serialize};

/// A state machine that holds a [`Map`].
pub(crate) trait Machine: StateMachine + Sized {
    fn open(disk: &SimDisk) -> io::Result<Self>;

    fn map(&self) -> &Map;

    /// The last entry that the state machine has stored on its own.
    fn stored(&self) -> Option<EntryId> {
        None
    }

    async fn write(raft: &Raft<Self>, change: Change) -> Result<(), WriteError> {
        Self::write_once(raft, change).await
    }

    /// Proposes the change without a session, and so without retries.
    async fn write_once(raft: &Raft<Self>, change: Change) -> Result<(), WriteError> {
        Ok(raft.propose(Self::command(&change)).await.map(drop)?)
    }

    fn command(change: &Change) -> Bytes {
        change.encode()
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// The change was not applied.
    #[error("rejected: {0}")]
    Rejected(Rejection),
    /// The change may have been applied.
    #[error("{0}")]
    Other(String),
}

impl From<ProposeError> for WriteError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Rejected(why) => Self::Rejected(why),
            error => Self::Other(error.to_string()),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Change {
    Put(u32, String),
    Delete(u32),
}

impl Change {
    pub(crate) fn put(key: u32, size: usize) -> Self {
        Self::Put(key, "v".repeat(size))
    }

    fn key(&self) -> u32 {
        let (Self::Put(key, _) | Self::Delete(key)) = self;
        *key
    }

    fn encode(&self) -> Bytes {
        rmp_serde::to_vec(self).unwrap().into()
    }

    fn decode(bytes: &[u8]) -> Self {
        rmp_serde::from_slice(bytes).unwrap()
    }
}

/// The values are strings, because serde copies those in one piece.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Map(BTreeMap<u32, String>);

impl Map {
    pub(crate) fn sizes(&self) -> BTreeMap<u32, usize> {
        self.0.iter().map(|(key, value)| (*key, value.len())).collect()
    }

    fn change(&mut self, change: Change) {
        match change {
            Change::Put(key, value) => self.0.insert(key, value),
            Change::Delete(key) => self.0.remove(&key),
        };
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        rmp_serde::to_vec(self).map_err(io::Error::other)
    }

    fn decode(from: &mut dyn Read) -> io::Result<Self> {
        rmp_serde::from_read(from).map_err(io::Error::other)
    }
}

pub(crate) type TypedMap = Typed<Map>;

impl Application for Map {
    type Command = Change;
    type Response = ();

    fn apply(&mut self, change: Change, _: &Context) {
        self.change(change);
    }

    fn needs_no_space(change: &Change) -> bool {
        matches!(change, Change::Delete(_))
    }
}

impl Machine for TypedMap {
    fn open(_: &SimDisk) -> io::Result<Self> {
        Ok(Self::default())
    }

    fn map(&self) -> &Map {
        self
    }

    fn command(change: &Change) -> Bytes {
        <Self as kontiki::db::TypedMachine>::encode_command(change).unwrap().0
    }

    async fn write(raft: &Raft<Self>, change: Change) -> Result<(), WriteError> {
        raft.execute(change).await.map_err(|error| match error {
            ExecuteError::Session(SessionError::Rejected(why)) => WriteError::Rejected(why),
            error => WriteError::Other(error.to_string()),
        })
    }
}

#[derive(Default)]
pub(crate) struct ByteMap(Map);

impl StateMachine for ByteMap {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        self.0.change(Change::decode(command.data));
    }

    fn needs_no_space(command: &Bytes) -> bool {
        Map::needs_no_space(&Change::decode(command))
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        self.0.encode()
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn Read) -> io::Result<()> {
        self.0 = Map::decode(from)?;
        Ok(())
    }
}

impl Machine for ByteMap {
    fn open(_: &SimDisk) -> io::Result<Self> {
        Ok(Self::default())
    }

    fn map(&self) -> &Map {
        &self.0
    }
}

/// The directory of a [`PersistentMap`].
const STATE_DIR: &str = "state";

/// Stores each value in a file. The files may be ahead of the stored position, which is harmless
/// because replaying a change is idempotent. On a full disk, changes wait in memory.
pub(crate) struct PersistentMap {
    map: Map,
    applied: EntryId,
    /// A free space check also retries the writes, and it has no mutable access.
    files: RefCell<Files>,
}

struct Files {
    disk: SimDisk,
    /// Holds `generation` and `stored`. Overwriting it is atomic and needs no space.
    header: Arc<dyn DiskFile>,
    /// The prefix of the values' file names. A restore replaces all of them by raising it.
    generation: u64,
    stored: EntryId,
    /// The keys whose files are outdated.
    dirty: BTreeSet<u32>,
}

impl Files {
    fn open(disk: &SimDisk) -> io::Result<Self> {
        disk.create_dir_all(STATE_DIR.as_ref())?;
        let path = Path::new(STATE_DIR).join("header");
        let mut fields = [[0; 8]; 3];
        if disk.open(&path).is_err() {
            replace(disk, &path, fields.as_flattened())?;
            disk.sync_dir(STATE_DIR.as_ref())?;
        }
        let header = disk.open(&path)?;
        header.read_at(0, fields.as_flattened_mut())?;
        let [generation, index, term] = fields.map(u64::from_le_bytes);
        let stored = EntryId::new(index, term);
        Ok(Self { disk: disk.clone(), header, generation, stored, dirty: BTreeSet::new() })
    }

    /// Reads the current generation, and removes the values of all others.
    fn load(&self) -> io::Result<Map> {
        let mut map = Map::default();
        for name in self.disk.list(STATE_DIR.as_ref())? {
            let path = Path::new(STATE_DIR).join(&name);
            let Some((generation, key)) = name.to_str().unwrap().split_once('-') else { continue };
            if generation.parse() == Ok(self.generation) {
                let value = String::from_utf8(self.disk.content(&path)).unwrap();
                map.0.insert(key.parse().unwrap(), value);
            } else {
                self.disk.remove(&path)?;
            }
        }
        Ok(map)
    }

    /// Writes the outdated files, and then the position.
    fn flush(&mut self, map: &Map, applied: EntryId) -> io::Result<()> {
        // Deletions come first, because the other changes may need their space.
        for &key in self.dirty.iter().filter(|key| !map.0.contains_key(key)) {
            drop(self.disk.remove(&value_path(self.generation, key))); // it may never have existed
        }
        self.dirty.retain(|key| map.0.contains_key(key));
        while let Some(&key) = self.dirty.first() {
            replace(&self.disk, &value_path(self.generation, key), map.0[&key].as_bytes())?;
            self.dirty.remove(&key);
        }
        if self.stored == applied { Ok(()) } else { self.commit(self.generation, applied) }
    }

    fn restore(&mut self, map: &Map, at: EntryId) -> io::Result<()> {
        let generation = self.generation + 1;
        for (key, value) in &map.0 {
            replace(&self.disk, &value_path(generation, *key), value.as_bytes())?;
        }
        self.commit(generation, at)?;
        self.dirty.clear();
        Ok(())
    }

    fn commit(&mut self, generation: u64, at: EntryId) -> io::Result<()> {
        self.disk.sync_dir(STATE_DIR.as_ref())?;
        let fields = [generation, at.index.get(), at.term.get()].map(u64::to_le_bytes);
        self.header.write_at(0, fields.as_flattened())?;
        self.header.sync_data()?;
        self.generation = generation;
        self.stored = at;
        Ok(())
    }
}

fn value_path(generation: u64, key: u32) -> PathBuf {
    Path::new(STATE_DIR).join(format!("{generation}-{key}"))
}

/// Replaces a file atomically. The new name is durable once the directory is synced.
fn replace(disk: &SimDisk, path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = Path::new(STATE_DIR).join("temporary");
    drop(disk.remove(&temporary)); // a crash may have left it
    let file = disk.create(&temporary)?;
    let written = file.write_at(0, content).and_then(|()| file.sync_data());
    written.inspect_err(|_| drop(disk.remove(&temporary)))?;
    disk.rename(&temporary, path)
}

impl PersistentMap {
    fn flush(&self) -> io::Result<()> {
        self.files.borrow_mut().flush(&self.map, self.applied)
    }
}

impl StateMachine for PersistentMap {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        let change = Change::decode(command.data);
        self.files.get_mut().dirty.insert(change.key());
        self.map.change(change);
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(())) -> io::Result<()> {
        for &command in batch.commands {
            self.apply(command);
            respond(());
        }
        self.applied = batch.upto;
        match self.flush() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
            result => result,
        }
    }

    fn durable_applied(&self) -> Option<Index> {
        self.stored().map(|at| at.index)
    }

    fn is_storage_full(&self) -> bool {
        self.flush().is_err()
    }

    fn needs_no_space(command: &Bytes) -> bool {
        Map::needs_no_space(&Change::decode(command))
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        self.map.encode()
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn Read) -> io::Result<()> {
        let files = self.files.get_mut();
        let map = Map::decode(from)?;
        let restored = files.restore(&map, at);
        files.load()?; // removes the old generation, or the incomplete new one
        restored?;
        self.map = map;
        self.applied = at;
        Ok(())
    }
}

impl Machine for PersistentMap {
    fn open(disk: &SimDisk) -> io::Result<Self> {
        let files = Files::open(disk)?;
        Ok(Self { map: files.load()?, applied: files.stored, files: RefCell::new(files) })
    }

    fn map(&self) -> &Map {
        &self.map
    }

    fn stored(&self) -> Option<EntryId> {
        Some(self.files.borrow().stored)
    }
}
