//! The persistent record of each peer's store ID. A peer that returns with a different data
//! directory has lost its votes and entries, and must not vote under its old ID (pitfall M7).
//!
//! Layout: `docs/internals/log-format.md`, "Small files".

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use kontiki_disk::{ByteReader, Disk, SmallFile};
use kontiki_raft::{Membership, NodeId, StoreId};

use crate::{LogError, codec::put_u64};

/// The number of removed peers that are remembered. Those with the lowest IDs are kept, because only
/// an initial member can derive its ID from its settings.
const REMOVED_MAX: usize = 256;

type Stores = BTreeMap<NodeId, StoreId>;

/// A durable record of the store ID that each peer first connected with.
///
/// A peer with a different store ID has a new data directory. It may have lost its votes, so it
/// must not rejoin under its old node ID.
#[derive(Debug)]
pub struct KnownPeers {
    disk: Arc<dyn Disk>,
    file: SmallFile,
    stores: Stores,
    /// A separate file, because any entry in `file` means that the node is not the only member.
    removed_file: SmallFile,
    removed: Stores,
}

impl KnownPeers {
    /// Loads the `peers` and `removed-peers` files in `dir`. A missing file counts as empty.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Damaged`] if `peers` is corrupt, and [`LogError::Io`] if `removed-peers` is.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, LogError> {
        let [file, removed_file] = files(dir);
        let (stores, removed) = (read(&*disk, &file)?, read_removed(&*disk, &removed_file)?);
        // The previous process may have crashed before it synced the directory.
        disk.sync_dir(dir).map_err(LogError::io("sync", dir))?;
        Ok(Self { disk, file, stores, removed_file, removed })
    }

    /// Returns the store ID that is recorded for a peer. For a new peer, first records `found`
    /// durably. Any result other than `found` means that its data directory was wiped or replaced.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn get_or_record(&mut self, node: NodeId, found: StoreId) -> Result<StoreId, LogError> {
        if let Some(known) = self.store(node) {
            return Ok(known);
        }
        let mut stores = self.stores.clone();
        stores.insert(node, found);
        self.file.replace(&*self.disk, &encode(&stores))?;
        self.stores = stores;
        Ok(found)
    }

    /// Updates the record from a committed `membership`. `own` is the ID of the local node.
    ///
    /// Removed peers move to [`removed_store`](Self::removed_store). Remaining peers are recorded
    /// with the store IDs in `membership`. The record never becomes empty while the node still has
    /// peers.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written. No peer is dropped in that case.
    #[doc(alias = "apply_membership")]
    pub fn follow(&mut self, own: NodeId, membership: &Membership) -> Result<(), LogError> {
        let (mut stores, mut removed) = (self.stores.clone(), self.removed.clone());
        move_removed_peers(membership, &mut stores, &mut removed);
        if removed != self.removed {
            self.removed_file.replace(&*self.disk, &encode(&removed)).map_err(LogError::from)?;
            self.removed = removed;
        }
        for member in membership.members.iter().filter(|member| member.id != own) {
            if let Some(store) = member.store {
                stores.entry(member.id).or_insert(store);
            }
        }
        let has_others = membership.replicas().into_iter().any(|id| id != own);
        if stores == self.stores || (stores.is_empty() && has_others) {
            return Ok(());
        }
        self.file.replace(&*self.disk, &encode(&stores)).map_err(LogError::from)?;
        self.stores = stores;
        Ok(())
    }

    /// Returns `true` if no peers are recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stores.is_empty()
    }

    /// Returns the recorded store ID of a peer.
    #[must_use]
    pub fn store(&self, node: NodeId) -> Option<StoreId> {
        self.stores.get(&node).copied()
    }

    /// Returns the store ID that a removed peer had. Only the 256 lowest node IDs are remembered.
    ///
    /// Initial members that lose their data after their removal bootstrap again under their old IDs.
    /// They can then elect a leader, which the remaining members must not follow.
    #[must_use]
    pub fn removed_store(&self, node: NodeId) -> Option<StoreId> {
        self.removed.get(&node).copied()
    }
}

/// Moves the peers that `membership` has removed from `stores` to `removed`, which stays bounded.
#[doc(hidden)] // shared with the in-memory record of `kontiki`
pub fn move_removed_peers(membership: &Membership, stores: &mut Stores, removed: &mut Stores) {
    removed.extend(stores.iter().filter(|&(&id, _)| membership.has_removed(id)));
    stores.retain(|&id, _| !membership.has_removed(id));
    while REMOVED_MAX < removed.len() {
        removed.pop_last();
    }
}

/// Durably removes the record of all peers.
pub(crate) fn forget(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    for file in files(dir) {
        match disk.remove(file.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.map_err(LogError::io("remove", file.path()))?,
        }
    }
    disk.sync_dir(dir).map_err(LogError::io("sync", dir))
}

/// The files of the current peers and of the removed ones.
pub(crate) fn files(dir: &Path) -> [SmallFile; 2] {
    [
        SmallFile::new(dir.join("peers"), *b"KTKPEERS"),
        SmallFile::new(dir.join("removed-peers"), *b"KTKRMVED"),
    ]
}

fn read(disk: &dyn Disk, file: &SmallFile) -> Result<Stores, LogError> {
    let content = file.read(disk)?.unwrap_or_default();
    decode(&content).ok_or_else(|| LogError::damaged(file.path(), 0, "invalid peers file"))
}

/// Unlike other corruption, that of this file is no reason to replace the member.
fn read_removed(disk: &dyn Disk, file: &SmallFile) -> Result<Stores, LogError> {
    match read(disk, file) {
        Err(LogError::Damaged { .. }) => {
            let advice = "it is corrupt; check the disk and delete this file, which only serves to \
                          recognize removed members";
            Err(LogError::io("read", file.path())(io::Error::new(
                io::ErrorKind::InvalidData,
                advice,
            )))
        }
        result => result,
    }
}

fn encode(stores: &Stores) -> Vec<u8> {
    let mut buf = Vec::with_capacity(16 * stores.len());
    for (node, store) in stores {
        put_u64(&mut buf, node.get());
        put_u64(&mut buf, store.get());
    }
    buf
}

fn decode(content: &[u8]) -> Option<Stores> {
    let mut reader = ByteReader::new(content);
    let mut stores = BTreeMap::new();
    while !reader.rest().is_empty() {
        stores.insert(NodeId(reader.u64()?), StoreId(reader.u64()?));
    }
    Some(stores)
}
