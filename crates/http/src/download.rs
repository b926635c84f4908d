//! Streams a backup or an export as a response whose body ends normally only if the file is complete.

use std::io::{self, Write};

use axum::{
    body::{Body, Bytes},
    http::header,
    response::IntoResponse as _,
};
use futures_util::{StreamExt as _, stream};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    task::JoinHandle,
};

use crate::{
    limits::STALL_TIMEOUT,
    wire::{FILE, Refusal, Reply},
};

const CHUNK_BYTES_MAX: usize = 256 << 10;
const QUEUED_CHUNKS_MAX: usize = 2;

/// Responds with the file that `write` produces.
pub(crate) async fn download<F: Future<Output = io::Result<()>> + Send + 'static>(
    slot: OwnedSemaphorePermit,
    write: impl FnOnce(ChunkWriter) -> F + Send + 'static,
) -> Reply {
    let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
    // The body is not polled while the caller stalls, so only a task can time out and free the slot.
    let task = tokio::spawn(async move {
        let _slot = slot;
        let result = copy(write, &sender).await;
        result.inspect_err(
            |error| tracing::warn!(%error, "the download of a backup or an export failed"),
        )
    });
    let mut body = Box::pin(stream::try_unfold(Download { chunks, task }, Download::next));
    // Most failures precede the first byte, and can still have a status code.
    let first = body.next().await.transpose().map_err(Refusal::unavailable)?;
    let body = Body::from_stream(stream::iter(first.map(Ok)).chain(body));
    Ok(([(header::CONTENT_TYPE, FILE)], body).into_response())
}

struct Download {
    chunks: mpsc::Receiver<Bytes>,
    task: JoinHandle<io::Result<()>>,
}

impl Download {
    /// After an error, the server aborts the response instead of sending the final chunk.
    async fn next(mut self) -> io::Result<Option<(Bytes, Self)>> {
        match self.chunks.recv().await {
            Some(chunk) => Ok(Some((chunk, self))),
            None => self.task.await?.map(|()| None),
        }
    }
}

async fn copy<F: Future<Output = io::Result<()>>>(
    write: impl FnOnce(ChunkWriter) -> F,
    to: &mpsc::Sender<Bytes>,
) -> io::Result<()> {
    let (sender, mut chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let write = write(ChunkWriter(sender));
    let forward = async {
        while let Some(chunk) = chunks.recv().await {
            let sent = to.send_timeout(chunk, STALL_TIMEOUT).await;
            sent.map_err(|_| io::Error::other("the caller has disconnected or stopped reading"))?;
        }
        Ok(())
    };
    tokio::try_join!(write, forward).map(drop)
}

/// Blocks the thread that writes the file while the channel is full.
pub(crate) struct ChunkWriter(mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        self.0.blocking_send(Bytes::copy_from_slice(chunk)).map_err(io::Error::other)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
