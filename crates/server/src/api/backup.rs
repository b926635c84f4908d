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

/// As much is sent in one message, as in etcd.
const CHUNK_BYTES: usize = 32 << 10;

/// `Maintenance.Snapshot`, to its end.
pub(crate) async fn snapshot(
    service: Arc<Service>,
    caller: Caller,
    mut requests: Requests<pb::SnapshotRequest>,
    answers: ResponseSender,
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
    answers: &ResponseSender,
) -> Result<(), Failure> {
    let file = Arc::new(file);
    let mut sum = Context::new(&SHA256);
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
        sum.update(&chunk);
        at += chunk.len() as u64;
        if !send_chunk(chunk.into(), length - at, answers).await? {
            return Ok(());
        }
    }
    let sum = Bytes::copy_from_slice(sum.finish().as_ref());
    send_chunk(sum, 0, answers).await.map(drop)
}

/// Returns false if the client has disconnected. As in etcd, messages have no header, and
/// `remaining_bytes` excludes the checksum.
async fn send_chunk(
    blob: Bytes,
    remaining_bytes: u64,
    answers: &ResponseSender,
) -> Result<bool, Failure> {
    let version = API_VERSION.to_owned();
    let frame = grpc::encode_answer(&pb::SnapshotResponse {
        header: None,
        remaining_bytes,
        blob,
        version,
    })?;
    Ok(answers.send(Ok(frame)).await.is_ok())
}
