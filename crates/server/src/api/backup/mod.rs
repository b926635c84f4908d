//! Backups: files as `etcdctl snapshot save` makes them, which `etcdutl` and etcd read, and new clusters
//! of such files, be they ours or of an etcd.
//!
//! A backup has the keys as they are at one revision, without the history before it, leases, users and
//! roles. After the pages of the file comes their SHA-256.

mod bolt;
mod restore;

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use kontiki_store::{StoreSnapshot, StoredEvent};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use crate::{
    api::maintenance::API_VERSION,
    net::grpc::{self, Answers, Requests},
    proto::{etcdserverpb as pb, mvccpb},
    state::{
        auth::{self, Caller, Saved},
        service::Service,
    },
    status::Failure,
};
use bolt::{BoltReader, BoltWriter};

pub use restore::{BackupError, BackupSummary, Restore, Restored};

/// As much is sent in one message, as in etcd.
const CHUNK_BYTES: usize = 32 << 10;

/// Length of the checksum at the end.
const SUM_BYTES: u64 = 32;

/// A lease, as etcd keeps it.
#[derive(Clone, PartialEq, prost::Message)]
struct KeptLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining_ttl: i64,
}

/// `Maintenance.Snapshot`, to its end.
pub(crate) async fn snapshot(
    service: Arc<Service>,
    caller: Caller,
    mut requests: Requests<pb::SnapshotRequest>,
    answers: Answers,
) {
    let sent = async {
        let request = requests.next().await?.unwrap_or_default();
        auth::check(&service, &caller, &request).await?;
        service.read_barrier().await?;
        let written = service.beside(|service, _| {
            let taken = service.store.snapshot().map_err(kontiki_store::StoreError::from)?;
            let dir = &service.limits.data_dir;
            write(&taken, dir).map_err(|error| crate::status::no_backup(&error).into())
        });
        let (file, length) = written.await?;
        send(&service, file, length, &answers).await
    };
    if let Err(Failure(status)) = sent.await {
        // Whoever has gone does not hear it.
        drop(answers.send(Err(status)).await);
    }
}

/// Sends a file and its checksum. Chunks are read while the client takes those before.
async fn send(
    service: &Arc<Service>,
    file: File,
    length: u64,
    answers: &Answers,
) -> Result<(), Failure> {
    let file = Arc::new(file);
    let mut sum = Context::new(&SHA256);
    let mut at = 0;
    while at < length {
        let read_from = Arc::clone(&file);
        let chunk = service.beside(move |_, _| {
            let left = usize::try_from(length - at).unwrap_or(usize::MAX);
            let mut chunk = vec![0; left.min(CHUNK_BYTES)];
            let read = read_from.read_exact_at(&mut chunk, at);
            read.map(|()| chunk).map_err(|error| crate::status::no_backup(&error).into())
        });
        let chunk = chunk.await?;
        sum.update(&chunk);
        at += chunk.len() as u64;
        if !answer(service, chunk.into(), length - at + SUM_BYTES, answers).await? {
            return Ok(());
        }
    }
    let sum = Bytes::copy_from_slice(sum.finish().as_ref());
    answer(service, sum, 0, answers).await.map(drop)
}

/// False if the client has gone.
async fn answer(
    service: &Service,
    blob: Bytes,
    remaining_bytes: u64,
    answers: &Answers,
) -> Result<bool, Failure> {
    let header = Some(service.header(service.store.revision()));
    let version = API_VERSION.to_owned();
    let frame =
        grpc::encode_answer(&pb::SnapshotResponse { header, remaining_bytes, blob, version })?;
    Ok(answers.send(Ok(frame)).await.is_ok())
}

/// Writes a snapshot as etcd keeps its state, to a file without a name: it is gone when it is closed.
fn write(taken: &StoreSnapshot, dir: &Path) -> io::Result<(File, u64)> {
    let path = dir.join("backup.tmp");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    let mut out = BoltWriter::new(file)?;
    let revision = taken.revision();
    let mut saved = Saved::default();
    taken.keys(&mut |event, place| {
        if event.key.is_empty() {
            saved = Saved::decode(event.value).map_err(io::Error::other)?;
            return Ok(());
        }
        out.put(revision_key(event.mod_revision, place), kept(&event).encode_to_vec())
    })?;
    out.end_bucket("key")?;
    for lease in taken.leases()? {
        let kept = KeptLease { id: lease.id, ttl: lease.ttl, remaining_ttl: 0 };
        out.put(lease.id.to_be_bytes().to_vec(), kept.encode_to_vec())?;
    }
    out.end_bucket("lease")?;
    let (index, term) = taken.applied();
    let compacted = revision_key(revision, 0);
    for (key, value) in [
        ("consistent_index", index.to_be_bytes().to_vec()),
        ("finishedCompactRev", compacted.clone()),
        ("scheduledCompactRev", compacted),
        ("storageVersion", API_VERSION.as_bytes().to_vec()),
        ("term", term.to_be_bytes().to_vec()),
    ] {
        out.put(key.into(), value)?;
    }
    out.end_bucket("meta")?;
    saved.write(&mut |key, value| out.put(key, value), "auth")?;
    out.end_bucket("auth")?;
    saved.write(&mut |key, value| out.put(key, value), "authUsers")?;
    out.end_bucket("authUsers")?;
    saved.write(&mut |key, value| out.put(key, value), "authRoles")?;
    out.end_bucket("authRoles")?;
    for empty in ["alarm", "cluster", "members", "members_removed"] {
        out.end_bucket(empty)?;
    }
    out.finish()
}

/// A revision as etcd has it for a key.
fn revision_key(main: i64, place: u32) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &i64::from(place).to_be_bytes()].concat()
}

fn kept(event: &StoredEvent<'_>) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(event.key),
        value: Bytes::copy_from_slice(event.value),
        create_revision: event.create_revision,
        mod_revision: event.mod_revision,
        version: event.version,
        lease: event.lease,
    }
}

/// The SHA-256 of the first bytes of a file.
fn sum_of(file: &File, length: u64) -> io::Result<Vec<u8>> {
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
