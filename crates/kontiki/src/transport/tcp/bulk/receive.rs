//! The receiving side of a transfer. Tells the node when the whole is durable; nothing else tells
//! the leader that this follower has moved on but the follower's own reply (pitfall M11).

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
    host::transfer::{IncomingTransfer, Offered, Refusal, SinkJob, TransferError, last_frame},
    targets,
    transport::{
        Reception, SnapshotSink,
        tcp::{
            Shared,
            stream::{Reader, Stream, Writer, split},
        },
    },
};

/// Receives one snapshot over a connection that was let in, to the end or until it breaks.
pub(in crate::transport::tcp) async fn receive(
    stream: Stream,
    mut received: BytesMut,
    from: NodeId,
    shared: &Shared,
) {
    let (mut reader, mut writer) = split(stream);
    let idle = shared.times.idle;
    let last = match converse((&mut reader, &mut writer), &mut received, from, shared).await {
        Ok(meta) => {
            shared.inbox.snapshot_received(from, meta);
            last_frame(Ok(()))
        }
        Err(error) => {
            tracing::info!(
                target: targets::TCP_BULK_RECEIVE,
                peer = %from, error = with_causes(&error), "a snapshot is not received",
            );
            match &error {
                Broken::Transfer(error) => last_frame(Err(error)),
                _ => None,
            }
        }
    };
    let Some(last) = last else { return };
    if write(&mut writer, &last, idle).await.is_ok() {
        // To close while there are bytes to be read would take the last message back.
        let drain = async { while reader.read(&mut [0; 4096]).await.is_ok_and(|n| n != 0) {} };
        drop(timeout(idle, drain).await);
    }
}

type Halves<'a> = (&'a mut Reader, &'a mut Writer);

/// Returns when the snapshot is verified and durable, or was before.
async fn converse(
    (reader, writer): Halves<'_>,
    received: &mut BytesMut,
    from: NodeId,
    shared: &Shared,
) -> Result<SnapshotMeta, Broken> {
    let first = read_message(reader, received, shared.times.idle).await?;
    let Offered { session, term, offer } = Offered::decode(first)?;
    let (meta, chunk_count) = (offer.meta.clone(), offer.chunk_count);
    tracing::info!(
        target: targets::TCP_BULK_RECEIVE,
        peer = %from, last = %meta.last, %term, ?session, "a snapshot is offered",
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
        match opened.await.map_err(io::Error::other).flatten().map_err(TransferError::Sink)? {
            None => Ok(()),
            Some(file) => {
                let transfer = IncomingTransfer::new(file.sink.next_chunk(), chunk_count);
                let inflow = Inflow { transfer, file: Some(file), writing: None };
                inflow.run((reader, writer), received, from, shared).await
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

/// The snapshot that is written. Whoever has this may touch its files.
#[derive(Debug)]
struct File {
    sink: Box<dyn SnapshotSink>,
    _lock: FileLock,
}

/// What is under way to the disk.
enum Writing {
    /// One chunk. Gives the file back.
    Chunk(JoinHandle<(File, io::Result<()>)>),
    /// The end of it.
    Finish(JoinHandle<io::Result<()>>),
}

/// What happened to it.
enum Written {
    Chunk(File, io::Result<()>),
    Finished,
}

/// A transfer that is going on.
struct Inflow {
    transfer: IncomingTransfer,
    /// Away while something is under way to the disk.
    file: Option<File>,
    writing: Option<Writing>,
}

impl Inflow {
    /// Runs until all is durable.
    async fn run(
        mut self,
        (reader, writer): Halves<'_>,
        received: &mut BytesMut,
        from: NodeId,
        shared: &Shared,
    ) -> Result<(), Broken> {
        let idle = shared.times.idle;
        let counts = shared.traffic.with(from);
        let mut heard_at = Instant::now();
        let mut alive = interval(shared.times.alive);
        alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.maybe_write();
            if self.transfer.is_writing() {
                heard_at = Instant::now(); // it is we who keep the sender waiting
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
                    heard_at = Instant::now();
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
                // The first of these is due at once: it says where to begin.
                _ = alive.tick() => {
                    // The read begins anew after each of these, and its patience with it.
                    if idle <= heard_at.elapsed() {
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

    /// Begins to write what has come, or to finish when there is nothing more to come.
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

/// Waits for what is under way to the disk, if there is something.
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
