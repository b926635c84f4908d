//! `Maintenance.Snapshot`: streams a backup file to the client.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::try_join;
use ring::digest::{Context, SHA256};

use crate::{
    api::access::{self, Caller},
    memory::{
        MemoryBudget,
        clients::{Clients, Kept},
    },
    net::grpc::{self, Requests, ResponseSender},
    proto::{API_VERSION, etcdserverpb as pb, kontikipb},
    state::{
        backup::Backup,
        lanes::{Lane, NO_CONNECTION},
        service::Service,
    },
    status::{self, Failure, Refusal},
    storage::repair,
};

/// The size of each message's blob, as in etcd.
const CHUNK_BYTES: usize = 32 << 10;

/// How many election timeouts a backup waits for a quorum before it uses the local state.
const QUORUM_TIMEOUTS: u32 = 2;

/// A backup keeps compacted segments on disk, so a client that stops reading loses it.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Serves `Maintenance.Snapshot`.
pub(crate) async fn snapshot(
    service: Arc<Service>,
    caller: Caller,
    has_history: bool,
    mut requests: Requests<kontikipb::SnapshotRequest>,
    responses: ResponseSender,
) {
    let sent = async {
        let request = requests.next().await?.unwrap_or_default();
        let barrier = if request.requires_quorum {
            service.read_barrier().await
        } else {
            let wait = QUORUM_TIMEOUTS * service.settings.timing.election_timeout;
            let barrier = service.env.timeout(wait, service.read_barrier()).await;
            barrier.unwrap_or_else(|| Err(Refusal::TimedOut.into()))
        };
        let permit = access::admit(&service, &caller, &pb::SnapshotRequest {}).await?;
        if let Err(failure) = barrier {
            if request.requires_quorum {
                return Err(failure);
            }
            // This member may have missed `auth enable`, and a backup contains password hashes.
            let auth = service.auth.state();
            if !auth.table.is_enabled && !auth.table.users.is_empty() {
                return Err(Refusal::NoLeader.into());
            }
            tracing::warn!(
                "cannot reach a quorum; backing up the local state, which may lack recent writes"
            );
        }
        let slot = Arc::clone(&service.backup_slot).acquire_owned().await;
        let began = service.env.now();
        let prepared = service.run_on(Lane::Bulk, NO_CONNECTION, move |service, is_wanted| {
            let _slot = slot; // held even if the client cancels
            service.readiness.check()?;
            let snapshot = service.store.snapshot().map_err(kontiki_store::StoreError::from)?;
            let base = charge(&service.memory, &service.clients, Backup::base_bytes(&snapshot))?;
            let backup = Backup::prepare(&snapshot, has_history, is_wanted);
            Ok((backup.map_err(|error| failed(service, &error))?, base))
        });
        let (backup, _base) = prepared.await?;
        permit.recheck(&service)?;
        send(&service, backup, &responses).await?;
        service.telemetry.meters.backups.record(service.env.now().saturating_sub(began));
        Ok(())
    };
    if let Err(Failure(status)) = sent.await {
        // This fails only if the client has disconnected.
        drop(responses.send(Err(status)).await);
    }
}

/// Takes the memory for a backup. Waiting helps only if other clients hold it.
fn charge(memory: &MemoryBudget, clients: &Arc<Clients>, bytes: u64) -> Result<Kept, Failure> {
    let bytes_max = memory.client_bytes_max();
    if bytes_max < bytes {
        return Err(status::no_memory_for_backup(bytes, bytes_max).into());
    }
    let mut kept = clients.background();
    let fits = kept.try_resize(usize::try_from(bytes).unwrap_or(usize::MAX));
    if fits { Ok(kept) } else { Err(Refusal::TooManyRequests.into()) }
}

/// Converts an error, and starts a repair if the backup has found corruption.
fn failed(service: &Service, error: &io::Error) -> Failure {
    if let Some(fatal) = repair::damage_in(error) {
        service.signals.store_fault.send_replace(Some(fatal));
    }
    status::no_backup(error).into()
}

/// Sends the file and its checksum. Each batch is hashed and sent while the next is generated.
async fn send(
    service: &Arc<Service>,
    mut backup: Backup,
    responses: &ResponseSender,
) -> Result<(), Failure> {
    let mut scan = service.clients.background();
    let mut framer = Framer { checksum: Context::new(&SHA256), remaining: backup.remaining() };
    let mut batch = Bytes::new();
    while 0 < backup.remaining() {
        scan.resize(usize::try_from(backup.scan_bytes()).unwrap_or(usize::MAX));
        let next = service.run_on(Lane::Bulk, NO_CONNECTION, move |service, _| {
            let batch = backup.read(CHUNK_BYTES).map_err(|error| failed(service, &error))?;
            Ok((backup, batch))
        });
        ((backup, batch), framer) =
            try_join(next, send_batch(service, framer, batch, responses)).await?;
    }
    let framer = send_batch(service, framer, batch, responses).await?;
    send_frames(service, framer.finish()?, responses).await
}

async fn send_batch(
    service: &Arc<Service>,
    mut framer: Framer,
    batch: Bytes,
    responses: &ResponseSender,
) -> Result<Framer, Failure> {
    if batch.is_empty() {
        return Ok(framer);
    }
    let encoded = service.run_on(Lane::Bulk, NO_CONNECTION, move |_, _| {
        let frames = framer.encode(&batch)?;
        Ok((framer, frames))
    });
    let (framer, frames) = encoded.await?;
    send_frames(service, frames, responses).await?;
    Ok(framer)
}

/// Hashes the pages of a backup, and encodes them as messages.
struct Framer {
    checksum: Context,
    /// The number of bytes that were not encoded yet, excluding the checksum.
    remaining: u64,
}

impl Framer {
    fn encode(&mut self, batch: &Bytes) -> Result<Bytes, Failure> {
        let mut frames = Vec::with_capacity(batch.len() + CHUNK_BYTES);
        for chunk in batch.chunks(CHUNK_BYTES) {
            self.checksum.update(chunk);
            self.remaining -= chunk.len() as u64;
            grpc::append_response(&message(batch.slice_ref(chunk), self.remaining), &mut frames)?;
        }
        Ok(frames.into())
    }

    /// Encodes the last message, which has the checksum.
    fn finish(self) -> Result<Bytes, Failure> {
        let checksum = Bytes::copy_from_slice(self.checksum.finish().as_ref());
        Ok(grpc::encode_response(&message(checksum, 0))?)
    }
}

/// As in etcd, messages have no header, and `remaining_bytes` excludes the checksum.
fn message(blob: Bytes, remaining_bytes: u64) -> pb::SnapshotResponse {
    pb::SnapshotResponse { header: None, remaining_bytes, blob, version: API_VERSION.to_owned() }
}

async fn send_frames(
    service: &Service,
    frames: Bytes,
    responses: &ResponseSender,
) -> Result<(), Failure> {
    match service.env.timeout(STALL_TIMEOUT, responses.send(Ok(frames))).await {
        Some(Ok(())) => Ok(()),
        Some(Err(_)) | None => {
            Err(failed(service, &io::Error::other("the client stopped reading")))
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn the_messages_count_down_and_end_with_the_checksum_of_all_batches() {
        let pages = Bytes::from_iter((0..=250).cycle().take(3 * CHUNK_BYTES + 5));
        let mut framer = Framer { checksum: Context::new(&SHA256), remaining: pages.len() as u64 };
        let first = framer.encode(&pages.slice(..2 * CHUNK_BYTES)).unwrap();
        let second = framer.encode(&pages.slice(2 * CHUNK_BYTES..)).unwrap();
        let mut frames = Bytes::from([first, second, framer.finish().unwrap()].concat());
        let mut file = Vec::new();
        while let Some(frame) = grpc::split_frame(&mut frames) {
            let message = pb::SnapshotResponse::decode(&frame[grpc::HEADER_LEN..]).unwrap();
            file.extend_from_slice(&message.blob);
            assert_eq!(message.remaining_bytes, pages.len().saturating_sub(file.len()) as u64);
        }
        assert!(file == [&pages[..], ring::digest::digest(&SHA256, &pages).as_ref()].concat());
    }

    #[test]
    fn a_backup_that_can_never_fit_names_memory_as_the_cause() {
        let memory = MemoryBudget::with_spare(0);
        let clients = Clients::new(&memory);
        let message = |bytes| charge(&memory, &clients, bytes).unwrap_err().0.message().to_owned();
        assert!(message(17 << 20).contains("raise the memory limit"));
        let _other = charge(&memory, &clients, 10 << 20).unwrap();
        assert_eq!(message(10 << 20), Refusal::TooManyRequests.message());
    }
}
