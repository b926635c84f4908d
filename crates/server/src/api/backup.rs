//! `Maintenance.Snapshot`: streams a backup file to the client.

use std::{fs::File, os::unix::fs::FileExt as _, sync::Arc};

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::{
    api::access::{self, Caller},
    net::grpc::{self, Requests, ResponseSender},
    proto::{API_VERSION, etcdserverpb as pb},
    state::{backup::write, service::Service},
    status::Failure,
};

/// The size of each message's blob, as in etcd.
const CHUNK_BYTES: usize = 32 << 10;

/// Serves `Maintenance.Snapshot`.
pub(crate) async fn snapshot(
    service: Arc<Service>,
    caller: Caller,
    mut requests: Requests<pb::SnapshotRequest>,
    responses: ResponseSender,
) {
    let sent = async {
        let request = requests.next().await?.unwrap_or_default();
        let permit = access::admit(&service, &caller, &request).await?;
        let written = service.run_blocking(|service, _| {
            let taken = service.store.snapshot().map_err(kontiki_store::StoreError::from)?;
            let dir = &service.settings.data_dir;
            write(&taken, dir).map_err(|error| crate::status::no_backup(&error).into())
        });
        let (file, length) = written.await?;
        permit.recheck(&service)?;
        send(&service, file, length, &responses).await
    };
    if let Err(Failure(status)) = sent.await {
        // This fails only if the client has disconnected.
        drop(responses.send(Err(status)).await);
    }
}

/// Sends a file and its checksum. Each chunk is read while the previous one is in flight.
async fn send(
    service: &Arc<Service>,
    file: File,
    length: u64,
    responses: &ResponseSender,
) -> Result<(), Failure> {
    let file = Arc::new(file);
    let mut checksum = Context::new(&SHA256);
    let mut at = 0;
    while at < length {
        let read_from = Arc::clone(&file);
        let chunk = service.run_blocking(move |_, _| {
            let left = usize::try_from(length - at).unwrap_or(usize::MAX);
            let mut chunk = vec![0; left.min(CHUNK_BYTES)];
            let read = read_from.read_exact_at(&mut chunk, at);
            read.map(|()| chunk).map_err(|error| crate::status::no_backup(&error).into())
        });
        let chunk = chunk.await?;
        checksum.update(&chunk);
        at += chunk.len() as u64;
        if !send_chunk(chunk.into(), length - at, responses).await? {
            return Ok(());
        }
    }
    let checksum = Bytes::copy_from_slice(checksum.finish().as_ref());
    send_chunk(checksum, 0, responses).await.map(drop)
}

/// Returns false if the client has disconnected. As in etcd, messages have no header, and
/// `remaining_bytes` excludes the checksum.
async fn send_chunk(
    blob: Bytes,
    remaining_bytes: u64,
    responses: &ResponseSender,
) -> Result<bool, Failure> {
    let version = API_VERSION.to_owned();
    let frame = grpc::encode_answer(&pb::SnapshotResponse {
        header: None,
        remaining_bytes,
        blob,
        version,
    })?;
    Ok(responses.send(Ok(frame)).await.is_ok())
}
