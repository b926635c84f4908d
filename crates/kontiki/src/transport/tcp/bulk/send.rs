//! The sending side of a transfer.

use std::{
    future::pending,
    io,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::BytesMut;
use kontiki_raft::EntryId;
use tokio::{sync::oneshot, task::JoinHandle};

use super::{Broken, blocking, invite::invite, read_message, write};
use crate::{
    error::with_causes,
    node_logic::transfer::{OutgoingTransfer, TransferError, chunk_frame},
    storage::{SnapshotSource, SnapshotTransfer},
    transport::{
        Backlog,
        tcp::{
            Shared,
            handshake::Channel,
            lane::dial,
            stream::{Stream, split},
        },
    },
};

/// Data that the receiver has not written yet.
#[derive(Debug, Default)]
pub(in crate::transport::tcp) struct Unsent(Mutex<Backlog>);

impl Unsent {
    pub(in crate::transport::tcp) fn backlog(&self) -> Backlog {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, backlog: Backlog) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = backlog;
    }
}

/// Sends one snapshot and reports the result. Aborts when `cancelled` resolves.
pub(in crate::transport::tcp) async fn send(
    shared: Arc<Shared>,
    transfer: SnapshotTransfer,
    unsent: Arc<Unsent>,
    cancelled: oneshot::Receiver<()>,
) {
    let sent = tokio::select! {
        biased;
        _ = cancelled => None,
        sent = send_all(&shared, transfer, &unsent) => sent,
    };
    unsent.set(Backlog::default());
    let SnapshotTransfer { to, session, .. } = transfer;
    shared.inbox.snapshot_sent(to, session, sent);
}

async fn send_all(shared: &Shared, order: SnapshotTransfer, unsent: &Unsent) -> Option<EntryId> {
    let SnapshotTransfer { to, last, .. } = order;
    let store = Arc::clone(shared.local.snapshots.as_ref()?);
    let source = match blocking(move || store.source(last)).await {
        Ok(Ok(source)) => source,
        Ok(Err(error)) => {
            tracing::error!(
                peer = %to, %last, %error, "cannot send snapshot",
            );
            return None;
        }
        Err(_) => return None, // the panic was already printed
    };
    let transfer = OutgoingTransfer::new(source.offer().clone());
    unsent.set(transfer.unsent());
    let mut sender = Sender { shared, order, transfer, unsent, source: Some(source) };
    loop {
        let error = match sender.attempt().await {
            Ok(()) => return Some(last),
            Err(error) => error,
        };
        let why = match &error {
            Broken::Transfer(error) => Some(error),
            _ => None,
        };
        if why.is_some_and(TransferError::is_refused_by_disk) {
            shared.inbox.snapshot_refused(to);
        }
        let resumes = sender.transfer.resumes_after(why);
        let error = with_causes(&error);
        if !resumes {
            tracing::warn!(
                peer = %to, %last, error, "snapshot transfer failed",
            );
            return None;
        }
        tracing::debug!(
            peer = %to, %last, error, "resuming snapshot transfer on a new connection",
        );
    }
}

struct Sender<'a> {
    shared: &'a Shared,
    order: SnapshotTransfer,
    transfer: OutgoingTransfer,
    unsent: &'a Unsent,
    /// `None` while a chunk is being read.
    source: Option<Box<dyn SnapshotSource>>,
}

/// A chunk read in flight. Returns the source and the frame to send.
type Reading = JoinHandle<(Box<dyn SnapshotSource>, io::Result<Vec<u8>>)>;

impl Sender<'_> {
    /// Sends the snapshot over one connection, from the offset that the receiver requests.
    async fn attempt(&mut self) -> Result<(), Broken> {
        let SnapshotTransfer { to, session, term, .. } = self.order;
        let offer = self.transfer.connect(session, term);
        // Looked up on each attempt, because the address may change.
        let addresses = self.shared.table().addresses(to).ok_or(Broken::NoMember)?;
        let (mut stream, received) =
            match dial(self.shared, to, &addresses, Channel::Snapshot).await {
                Ok(connected) => connected,
                Err(error) => invite(self.shared, to).await.ok_or(error)?,
            };
        write(&mut stream, &offer, self.shared.times.idle).await?;
        let mut reading = None;
        let end = self.run_connection(stream, received, &mut reading).await;
        if let Some(task) = reading
            && let Ok((source, _)) = task.await
        {
            self.source = Some(source); // for the next attempt
        }
        end
    }

    async fn run_connection(
        &mut self,
        stream: Stream,
        mut received: BytesMut,
        reading: &mut Option<Reading>,
    ) -> Result<(), Broken> {
        let idle = self.shared.times.idle;
        let counts = self.shared.traffic.with(self.order.to);
        let (mut reader, mut writer) = split(stream);
        loop {
            if let Some(number) = self.transfer.next_read() {
                *reading = Some(self.start_reading(number)?);
            }
            tokio::select! {
                biased;
                message = read_message(&mut reader, &mut received, idle) => {
                    if self.transfer.on_message(message?)? {
                        return Ok(());
                    }
                    self.unsent.set(self.transfer.unsent());
                }
                read = finish(reading) => {
                    let (source, frame) = read?;
                    self.source = Some(source);
                    if let Some(frame) = self.transfer.on_read(frame)? {
                        write(&mut writer, &frame, idle).await?;
                        counts.sent(frame.len());
                    }
                }
            }
        }
    }

    fn start_reading(&mut self, number: u64) -> Result<Reading, TransferError> {
        let panicked =
            || TransferError::Source(io::Error::other("a previous snapshot read panicked"));
        let mut source = self.source.take().ok_or_else(panicked)?;
        Ok(blocking(move || {
            let chunk = source.chunk(number);
            let frame = chunk.map(|chunk| chunk_frame(number, &chunk));
            (source, frame)
        }))
    }
}

/// Waits for the chunk that is being read, if there is one.
async fn finish(
    reading: &mut Option<Reading>,
) -> Result<(Box<dyn SnapshotSource>, io::Result<Vec<u8>>), TransferError> {
    let Some(task) = reading else { return pending().await };
    let done = task.await;
    *reading = None;
    done.map_err(|panic| TransferError::Source(io::Error::other(panic)))
}
