//! The registry: the host's identity, its peers, its replicas and their tombstones.
//!
//! Losing a record could let a replica return empty and vote twice, so the registry is kept
//! outside the segments, in two identical append-only files. A batch is written to the second file
//! only after it is durable in the first. An invalid batch is therefore a torn write if the second
//! file ends before it, and corruption otherwise.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{ByteReader, Disk, DiskError, DiskFile, read_around};
use kontiki_raft::{Membership, NodeId, StoreId};

use super::{GroupId, HostId, ballast::Ballast, layout::replace_file};
use crate::{
    LogError,
    codec::{decode_membership, encode_membership, put_len, put_u32, put_u64},
};

const NAMES: [&str; 2] = ["registry-1", "registry-2"];
const VERSION: u32 = 1;

const IDENTITY: u8 = 1;
const PEER: u8 = 2;
const REPLICA: u8 = 3;
const REMOVED: u8 = 4;
const DELETED: u8 = 5;
const CLEANED: u8 = 6;

/// The owner of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostIdentity {
    /// Distinguishes sets of hosts that must not communicate.
    pub cluster: u64,
    /// The host's ID.
    pub host: HostId,
    /// A random ID, generated when the directory was created.
    pub store: StoreId,
}

/// A peer host, with the store ID from its first connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRecord {
    /// The ID of its data directory.
    pub store: StoreId,
    /// Its latest advertised address.
    pub address: Arc<str>,
}

/// The permanent description of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSpec {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's ID within its group.
    pub node: NodeId,
    /// The name of the group's state machine type.
    pub kind: Arc<str>,
    /// The group's initial members.
    pub genesis: Arc<Membership>,
}

/// Whether a replica still exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "hosts must handle every state")]
pub enum ReplicaState {
    /// The replica exists.
    Live,
    /// The replica was removed from its group, which continues on other hosts.
    Removed,
    /// The whole group was deleted.
    Deleted,
}

/// The latest replica of a group on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The replica.
    pub spec: ReplicaSpec,
    /// Any state other than `Live` is a tombstone.
    pub state: ReplicaState,
    /// Whether the data of a replica with a tombstone has been removed.
    pub is_cleaned: bool,
}

/// A change to the registry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "hosts must handle every record")]
pub enum RegistryRecord {
    /// A peer connected for the first time, or its address changed.
    Peer(HostId, PeerRecord),
    /// A replica was created.
    Replica(ReplicaSpec),
    /// The tombstone of a replica that was removed from its group.
    Removed(GroupId),
    /// The tombstone of a deleted group.
    Deleted(GroupId),
    /// The data of a replica with a tombstone was removed.
    Cleaned(GroupId),
}

/// The result of replaying all records.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The identity, and the seed of the segment salts.
    pub(super) identity: Option<(HostIdentity, u64)>,
    pub(super) peers: BTreeMap<HostId, PeerRecord>,
    pub(super) groups: BTreeMap<GroupId, Registration>,
}

/// The two files, open for appending.
#[derive(Debug)]
pub(super) struct Registry {
    copies: Vec<(PathBuf, Arc<dyn DiskFile>)>,
    len: u64,
    /// Batches whose write failed with a full disk. They may be partly written, so they must not
    /// change.
    unfinished: Vec<u8>,
    ballast: Ballast,
}

impl Registry {
    pub(super) fn path(root: &Path) -> PathBuf {
        root.join(NAMES[0])
    }

    /// Reads both copies without modifying them. Also returns the intact bytes.
    pub(super) fn read(disk: &dyn Disk, root: &Path) -> Result<(Contents, Vec<u8>), LogError> {
        let [first, second] = NAMES.map(|name| read_copy(disk, &root.join(name)));
        let (first, second, path) = (first?, second?, Self::path(root));
        let (mut contents, mut merged) = (Contents::default(), Vec::new());
        let copies = [first.as_deref().unwrap_or_default(), second.as_deref().unwrap_or_default()];
        while let Some(batch) = copies.iter().find_map(|copy| batch_at(copy, merged.len())) {
            let mut reader = ByteReader::new(&batch[BATCH_HEADER_BYTES..]);
            while !reader.rest().is_empty() {
                contents.replay(&mut reader, &path)?.ok_or_else(|| {
                    LogError::damaged(&path, merged.len() as u64, "invalid registry record")
                })?;
            }
            merged.extend_from_slice(batch);
        }
        // Without the second copy, a torn write cannot be distinguished from corruption.
        let is_ambiguous = second.is_none() && merged.len() < copies[0].len();
        if merged.len() < copies[1].len() || is_ambiguous {
            let what = "both copies of the registry are corrupt";
            return Err(LogError::damaged(&path, merged.len() as u64, what));
        }
        Ok((contents, merged))
    }

    /// Makes both copies equal to `merged`, durably, and opens them.
    pub(super) fn open(disk: &dyn Disk, root: &Path, merged: &[u8]) -> Result<Self, LogError> {
        let (mut copies, mut ballast) = (Vec::new(), Ballast::open(disk, root));
        let paths = NAMES.map(|name| root.join(name));
        let found = [read_copy(disk, &paths[0])?, read_copy(disk, &paths[1])?];
        let has_intact = found.iter().flatten().any(|copy| copy.starts_with(merged));
        for (path, found) in paths.into_iter().zip(found) {
            if found.as_deref() != Some(merged) {
                match (replace_file(disk, &path, merged), found) {
                    (Err(LogError::NoSpace { .. }), Some(found)) if has_intact => {
                        drop(disk.remove(&path.with_extension("tmp")));
                        ballast
                            .retry_with_space(|| repair_in_place(disk, &path, &found, merged))?;
                    }
                    (result, _) => result?,
                }
            }
            let file = disk.open(&path).map_err(LogError::io("open", &path))?;
            file.sync_data().map_err(DiskError::making("sync", &path))?;
            copies.push((path, file));
        }
        ballast.replenish();
        disk.sync_dir(root).map_err(LogError::io("sync", root))?;
        Ok(Self { copies, len: merged.len() as u64, unfinished: Vec::new(), ballast })
    }

    /// Returns the contents of a new registry.
    pub(super) fn initial(identity: HostIdentity, seed: u64) -> Vec<u8> {
        batch(0, |buf| {
            buf.push(IDENTITY);
            put_u32(buf, VERSION);
            for field in [identity.cluster, identity.host.0, identity.store.get(), seed] {
                put_u64(buf, field);
            }
        })
    }

    /// Appends records durably. After [`LogError::NoSpace`], the records stay queued here, and the
    /// next call writes them first.
    pub(super) fn append(&mut self, records: &[RegistryRecord]) -> Result<(), LogError> {
        if !records.is_empty() {
            let offset = self.len + self.unfinished.len() as u64;
            let encode = |buf: &mut Vec<u8>| records.iter().for_each(|record| record.encode(buf));
            self.unfinished.extend(batch(offset, encode));
        }
        self.ballast.retry_with_space(|| {
            for (path, file) in &self.copies {
                let written = file.write_at(self.len, &self.unfinished);
                written.map_err(DiskError::making("write", path))?;
                file.sync_data().map_err(DiskError::making("sync", path))?;
            }
            Ok(())
        })?;
        self.ballast.replenish();
        self.len += std::mem::take(&mut self.unfinished).len() as u64;
        Ok(())
    }
}

/// Rewrites a copy from its first differing byte. A crash may corrupt it further.
fn repair_in_place(
    disk: &dyn Disk,
    path: &Path,
    found: &[u8],
    merged: &[u8],
) -> Result<(), LogError> {
    let intact = found.iter().zip(merged).take_while(|(found, merged)| found == merged).count();
    let file = disk.open(path).map_err(LogError::io("open", path))?;
    file.write_at(intact as u64, &merged[intact..]).map_err(DiskError::making("write", path))?;
    file.set_len(merged.len() as u64).map_err(DiskError::making("truncate", path))?;
    Ok(file.sync_data().map_err(DiskError::making("sync", path))?)
}

/// Returns `None` if the file does not exist. Unreadable sectors become zeros.
fn read_copy(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<u8>>, LogError> {
    let file = match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(LogError::io("open", path))?,
    };
    let len = file.len().map_err(LogError::io("stat", path))?;
    let len = u32::try_from(len).map_err(|_| LogError::damaged(path, 0, "file is too large"))?;
    let mut bytes = vec![0; len as usize];
    read_around(&*file, 0, &mut bytes);
    Ok(Some(bytes))
}

const BATCH_HEADER_BYTES: usize = 8;

fn batch(offset: u64, encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut records = Vec::new();
    encode(&mut records);
    let mut batch = Vec::with_capacity(BATCH_HEADER_BYTES + records.len());
    put_len(&mut batch, records.len());
    put_u32(&mut batch, checksum(offset, &records));
    batch.extend(records);
    batch
}

/// Returns the batch at `offset`, including its header, if it is intact.
fn batch_at(copy: &[u8], offset: usize) -> Option<&[u8]> {
    let rest = copy.get(offset..)?;
    let mut reader = ByteReader::new(rest);
    let (len, crc) = (reader.u32()? as usize, reader.u32()?);
    let is_intact = 0 < len && crc == checksum(offset as u64, reader.bytes(len)?);
    is_intact.then(|| &rest[..BATCH_HEADER_BYTES + len])
}

fn checksum(offset: u64, records: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&offset.to_le_bytes()), records)
}

impl RegistryRecord {
    fn encode(&self, buf: &mut Vec<u8>) {
        let (kind, id) = match self {
            Self::Peer(host, _) => (PEER, host.0),
            Self::Replica(spec) => (REPLICA, spec.group.0),
            Self::Removed(group) => (REMOVED, group.0),
            Self::Deleted(group) => (DELETED, group.0),
            Self::Cleaned(group) => (CLEANED, group.0),
        };
        buf.push(kind);
        put_u64(buf, id);
        match self {
            Self::Peer(_, PeerRecord { store, address }) => {
                put_u64(buf, store.get());
                put_bytes(buf, address.as_bytes());
            }
            Self::Replica(ReplicaSpec { node, kind, genesis, .. }) => {
                put_u64(buf, node.get());
                put_bytes(buf, kind.as_bytes());
                let mut membership = Vec::new();
                encode_membership(genesis, &mut membership);
                put_bytes(buf, &membership);
            }
            Self::Removed(_) | Self::Deleted(_) | Self::Cleaned(_) => {}
        }
    }
}

impl Contents {
    /// Applies the next record. Returns `Ok(None)` if it is malformed.
    fn replay(&mut self, reader: &mut ByteReader<'_>, path: &Path) -> Result<Option<()>, LogError> {
        let Some(kind) = reader.u8() else { return Ok(None) };
        if kind == IDENTITY
            && let Some(found) = reader.u32().filter(|&version| version != VERSION)
        {
            return Err(LogError::Version { path: path.to_owned(), found, supported: VERSION });
        }
        Ok(self.replay_fields(kind, reader))
    }

    fn replay_fields(&mut self, kind: u8, reader: &mut ByteReader<'_>) -> Option<()> {
        let id = reader.u64()?;
        let group = GroupId(id);
        match kind {
            IDENTITY => {
                let (host, store) = (HostId(reader.u64()?), StoreId(reader.u64()?));
                self.identity = Some((HostIdentity { cluster: id, host, store }, reader.u64()?));
            }
            PEER => {
                let peer = PeerRecord { store: StoreId(reader.u64()?), address: text(reader)? };
                self.peers.insert(HostId(id), peer);
            }
            REPLICA => {
                let (node, kind) = (NodeId(reader.u64()?), text(reader)?);
                let genesis = Arc::new(decode_membership(bytes(reader)?)?);
                let spec = ReplicaSpec { group, node, kind, genesis };
                let state = ReplicaState::Live;
                self.groups.insert(group, Registration { spec, state, is_cleaned: false });
            }
            REMOVED => self.groups.get_mut(&group)?.state = ReplicaState::Removed,
            DELETED => self.groups.get_mut(&group)?.state = ReplicaState::Deleted,
            CLEANED => self.groups.get_mut(&group)?.is_cleaned = true,
            _ => return None,
        }
        Some(())
    }
}

fn put_bytes(buf: &mut Vec<u8>, bytes: &[u8]) {
    put_len(buf, bytes.len());
    buf.extend_from_slice(bytes);
}

fn bytes<'a>(reader: &mut ByteReader<'a>) -> Option<&'a [u8]> {
    let len = reader.u32()?;
    reader.bytes(len as usize)
}

fn text(reader: &mut ByteReader<'_>) -> Option<Arc<str>> {
    std::str::from_utf8(bytes(reader)?).ok().map(Arc::from)
}
