//! The receiving side of a transfer. Notifies the node once the snapshot is durable. Only the
//! follower's own reply advances its progress on the leader (pitfall M11).

use std::{future::pending, io};

use bytes::BytesMut;
use kontiki_raft::{NodeId, SnapshotMeta};
use tokio::{
    io::AsyncReadExt,
    task::JoinHandle,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use super::{Broken, FileLock, blocking, read_message, write};
use crate::{
    error::with_causes,
    node_logic::transfer::{
        IncomingTransfer, Offered, Refusal, SinkJob, TransferError, last_frame,
    },
    storage::{Reception, SnapshotSink},
    transport::tcp::{
        Shared,
        stream::{Reader, Stream, Writer, split},
    },
};

/// Receives one snapshot over an accepted connection.
pub(in crate::transport::tcp) async fn receive(
    stream: Stream,
    mut received: BytesMut,
    from: NodeId,
    shared: &Shared,
) {
    let (mut reader, mut writer) = split(stream);
    let idle = shared.times.idle;
    let last = match run_connection((&mut reader, &mut writer), &mut received, from, shared).await {
        Ok(meta) => {
            shared.inbox.snapshot_received(from, meta);
            last_frame(Ok(()))
        }
        Err(error) => {
            tracing::info!(
                peer = %from, error = with_causes(&error), "cannot receive snapshot",
            );
            match &error {
                Broken::Transfer(error) => last_frame(Err(error)),
                _ => None,
            }
        }
    };
    let Some(last) = last else { return };
    if write(&mut writer, &last, idle).await.is_ok() {
        // Closing with unread data resets the connection, which could discard the last message.
        let drain = async { while reader.read(&mut [0; 4096]).await.is_ok_and(|n| n != 0) {} };
        drop(timeout(idle, drain).await);
    }
}

type Halves<'a> = (&'a mut Reader, &'a mut Writer);

/// Returns once the snapshot is verified and durable.
async fn run_connection(
    (reader, writer): Halves<'_>,
    received: &mut BytesMut,
    from: NodeId,
    shared: &Shared,
) -> Result<SnapshotMeta, Broken> {
    let first = read_message(reader, received, shared.times.idle).await?;
    let Offered { term, offer, .. } = Offered::decode(first)?;
    let (meta, chunk_count) = (offer.meta.clone(), offer.chunk_count);
    tracing::info!(
        peer = %from, index = %meta.last.index, %term, "received a snapshot offer",
    );
    let refused = TransferError::Refused;
    let store = shared.local.snapshots.clone().ok_or(refused(Refusal::Unsupported))?;
    let mut occupied = shared.receiving.enter(from, term).map_err(refused)?;
    let transfer = async {
        let lock = shared.receiving.lock_files().await;
        let opened = blocking(move || match store.receive(&offer) {
            Ok(Reception::Here) => Ok(None),
            Ok(Reception::Wanted(sink)) => Ok(Some(File { sink, _lock: lock })),
            Err(error) => Err(error),
        });
        let opened = opened.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        match opened.map_err(TransferError::Sink)? {
            None => Ok(()),
            Some(file) => {
                let (next, window) = (file.sink.next_chunk(), shared.receiving.window);
                let transfer = IncomingTransfer::with_window(next, chunk_count, window);
                let receiver = Receiver { transfer, file: Some(file), writing: None };
                receiver.run((reader, writer), received, from, shared).await
            }
        }
    };
    tokio::select! {
        biased;
        _ = &mut occupied.replaced => return Err(TransferError::Replaced.into()),
        end = transfer => end?,
    }
    Ok(meta)
}

/// The snapshot being written, with the lock on its files.
#[derive(Debug)]
struct File {
    sink: Box<dyn SnapshotSink>,
    _lock: FileLock,
}

/// A disk operation in flight.
enum Writing {
    /// Writes one chunk and returns the file.
    Chunk(JoinHandle<(File, io::Result<()>)>),
    /// Finalizes the snapshot.
    Finish(JoinHandle<io::Result<()>>),
}

/// The result of a disk operation.
enum Written {
    Chunk(File, io::Result<()>),
    Finished,
}

/// An incoming transfer in progress.
struct Receiver {
    transfer: IncomingTransfer,
    /// `None` while a disk operation is in flight.
    file: Option<File>,
    writing: Option<Writing>,
}

impl Receiver {
    /// Runs until the snapshot is durable.
    async fn run(
        mut self,
        (reader, writer): Halves<'_>,
        received: &mut BytesMut,
        from: NodeId,
        shared: &Shared,
    ) -> Result<(), Broken> {
        let idle = shared.times.idle;
        let counts = shared.traffic.with(from);
        let mut last_active = Instant::now();
        let mut alive = interval(shared.times.alive);
        alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.maybe_write();
            if self.transfer.is_writing() {
                last_active = Instant::now(); // local disk time does not count as sender idle time
            }
            let answer = tokio::select! {
                biased;
                written = finish(&mut self.writing) => match written? {
                    Written::Finished => return Ok(()),
                    Written::Chunk(file, result) => {
                        self.file = Some(file);
                        Some(self.transfer.on_put(result)?)
                    }
                },
                message = read_message(reader, received, idle) => {
                    last_active = Instant::now();
                    let message = match message {
                        Ok(message) => {
                            counts.received(message.len());
                            Ok(message)
                        }
                        Err(Broken::Transfer(TransferError::Frame(error))) => Err(error),
                        Err(error) => return Err(error),
                    };
                    self.transfer.on_message(message)?
                }
                // The first tick fires immediately and sends the start offset.
                _ = alive.tick() => {
                    // Each tick restarts the read and its timeout, so check for idleness here.
                    if idle <= last_active.elapsed() {
                        return Err(Broken::Silent(idle));
                    }
                    Some(self.transfer.want())
                }
            };
            if let Some(frame) = answer {
                write(writer, &frame, idle).await?;
            }
        }
    }

    /// Starts writing the next chunk, or finalizing after the last one.
    fn maybe_write(&mut self) {
        let Some(File { mut sink, _lock: lock }) = self.file.take() else { return };
        self.writing = match self.transfer.next_job() {
            None => {
                self.file = Some(File { sink, _lock: lock });
                None
            }
            Some(SinkJob::Put { number, chunk }) => Some(Writing::Chunk(blocking(move || {
                let result = sink.put(number, &chunk);
                (File { sink, _lock: lock }, result)
            }))),
            Some(SinkJob::Finish) => Some(Writing::Finish(blocking(move || {
                let result = sink.finish();
                drop(lock);
                result
            }))),
        };
    }
}

/// Waits for the disk operation in flight, if any.
async fn finish(writing: &mut Option<Writing>) -> Result<Written, Broken> {
    let panicked = |panic| TransferError::Sink(io::Error::other(panic));
    let done = match writing {
        None => return pending().await,
        Some(Writing::Chunk(task)) => {
            task.await.map(|(file, result)| Written::Chunk(file, result)).map_err(panicked)
        }
        Some(Writing::Finish(task)) => match task.await {
            Ok(result) => result.map(|()| Written::Finished).map_err(TransferError::Sink),
            Err(panic) => Err(panicked(panic)),
        },
    };
    *writing = None;
    Ok(done?)
}
