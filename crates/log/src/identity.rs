//! The identity file, which records the node and cluster that own a data directory.
//!
//! Layout: `docs/internals/log-format.md`, "Small files".

use std::path::{Path, PathBuf};

use kontiki_disk::{ByteReader, Disk, DiskError, SEGMENT_HEADER_BYTES, SmallFile};
use kontiki_raft::{Membership, NodeId, StoreId};

use crate::{
    LogError,
    codec::{decode_membership, encode_membership, put_u64},
    segment,
};

pub(crate) const MAGIC: [u8; 8] = *b"KTKIDENT";

/// The file version that marks the directory of a shared log. Releases without one reject it.
pub(crate) const SHARED_VERSION: u32 = 2;

/// The identity of the node that opens a data directory.
#[derive(Clone, Debug)]
pub struct IdentityRequest {
    /// The cluster ID, a hash of the initial cluster configuration.
    pub cluster: u64,
    /// The node ID.
    pub node: NodeId,
    /// The initial cluster membership. Used only if the directory is new.
    #[doc(alias = "initial_membership")]
    pub genesis: Membership,
    /// A random ID for the directory. Used only if the directory is new.
    pub new_store: StoreId,
}

/// The identity stored in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster ID.
    pub cluster: u64,
    /// The node ID.
    pub node: NodeId,
    /// A random ID generated when the directory was created. Peers use it to detect a wiped
    /// directory.
    pub store: StoreId,
    /// The initial cluster membership.
    #[doc(alias = "initial_membership")]
    pub genesis: Membership,
}

impl Identity {
    /// Reads the identity of the data directory `dir` without modifying it. Returns `None` if the
    /// directory is uninitialized or does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the identity file is unreadable or corrupt.
    pub fn of_dir(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, LogError> {
        let file = file(dir);
        let content = match file.read(disk) {
            Err(DiskError::Version { found: SHARED_VERSION, .. }) => {
                let found = "host with several groups";
                return Err(LogError::WrongLayout { path: dir.to_owned(), found });
            }
            content => content?,
        };
        let Some(content) = content else { return Ok(None) };
        let identity = decode(&content)
            .ok_or_else(|| LogError::damaged(file.path(), 0, "invalid identity file"))?;
        Ok(Some(identity))
    }

    /// Durably records this identity in `dir`, for a node whose log is stored elsewhere.
    ///
    /// # Errors
    ///
    /// Fails if `dir` belongs to another node, or the file cannot be written.
    pub fn record_in(&self, disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
        let Self { cluster, node, store: new_store, genesis } = self.clone();
        let request = IdentityRequest { cluster, node, genesis, new_store };
        if read(disk, dir, &request)?.is_none() {
            write(disk, dir, &request)?;
        }
        Ok(())
    }
}

/// The identity of a new log.
impl From<&IdentityRequest> for Identity {
    fn from(request: &IdentityRequest) -> Self {
        let IdentityRequest { cluster, node, genesis, new_store: store } = request.clone();
        Self { cluster, node, store, genesis }
    }
}

/// Reads the directory's identity and checks it against `request`. Returns `None` if it is new.
pub(crate) fn read(
    disk: &dyn Disk,
    dir: &Path,
    request: &IdentityRequest,
) -> Result<Option<Identity>, LogError> {
    let Some(identity) = Identity::of_dir(disk, dir)? else { return Ok(None) };
    if (identity.cluster, identity.node) != (request.cluster, request.node) {
        return Err(LogError::WrongIdentity {
            path: file(dir).path().to_owned(),
            found: name(identity.node, identity.cluster),
            asked: name(request.node, request.cluster),
        });
    }
    Ok(Some(identity))
}

fn name(node: NodeId, cluster: u64) -> String {
    format!("{node} of cluster {cluster:016x}")
}

/// Writes the identity of a new directory.
pub(crate) fn write(
    disk: &dyn Disk,
    dir: &Path,
    request: &IdentityRequest,
) -> Result<Identity, LogError> {
    let identity = Identity::from(request);
    replace(disk, dir, &identity)?;
    Ok(identity)
}

/// Atomically replaces the identity file.
pub(crate) fn replace(disk: &dyn Disk, dir: &Path, identity: &Identity) -> Result<(), LogError> {
    Ok(file(dir).replace(disk, &encode(identity))?)
}

/// Removes the empty first segment that an interrupted initialization left without an identity
/// file. Any other contents mean that the identity file was lost, which is an error.
pub(crate) fn remove_unfinished(
    disk: &dyn Disk,
    dir: &Path,
    segments_dir: &Path,
) -> Result<(), LogError> {
    let names = disk.list(segments_dir).map_err(LogError::io("list", segments_dir))?;
    let numbers = segment::numbers(&names);
    let lost = || {
        let what = "the identity file is missing, but a log exists";
        LogError::damaged(file(dir).path(), 0, what)
    };
    let path: PathBuf = match numbers[..] {
        [] => return Ok(()),
        [1] => segment::path(segments_dir, 1),
        _ => return Err(lost()),
    };
    let segment = disk.open(&path).map_err(LogError::io("open", &path))?;
    let mut first_record = [0; 8];
    if SEGMENT_HEADER_BYTES + 8 <= segment.len().map_err(LogError::io("stat", &path))? {
        segment
            .read_at(SEGMENT_HEADER_BYTES, &mut first_record)
            .map_err(LogError::io("read", &path))?;
    }
    if first_record != [0; 8] {
        return Err(lost());
    }
    disk.remove(&path).map_err(LogError::io("remove", &path))
}

pub(crate) fn file(dir: &Path) -> SmallFile {
    SmallFile::new(dir.join("identity"), MAGIC)
}

fn encode(identity: &Identity) -> Vec<u8> {
    let mut buf = Vec::new();
    put_u64(&mut buf, identity.cluster);
    put_u64(&mut buf, identity.node.get());
    put_u64(&mut buf, identity.store.get());
    encode_membership(&identity.genesis, &mut buf);
    buf
}

fn decode(content: &[u8]) -> Option<Identity> {
    let mut reader = ByteReader::new(content);
    Some(Identity {
        cluster: reader.u64()?,
        node: NodeId(reader.u64()?),
        store: StoreId(reader.u64()?),
        genesis: decode_membership(reader.rest())?,
    })
}
