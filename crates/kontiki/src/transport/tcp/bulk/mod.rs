//! Snapshot transfers. Each uses a dedicated connection, so it blocks no messages and a failure
//! leaves no partially read stream (pitfall M18).
//!
//! [`node_logic::transfer`](crate::node_logic::transfer) implements the protocol. This module
//! provides sockets and runs file I/O on the blocking pool (pitfall M17).

mod invite;
mod receive;
mod send;

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::BytesMut;
use kontiki_raft::{NodeId, Term};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::{OwnedMutexGuard, oneshot},
    task::JoinHandle,
    time::timeout,
};

use crate::{
    Bytes,
    codec::frame::missing_bytes,
    node_logic::transfer::{
        ReceiveSlot, Refusal, SlotEntry, TransferError, WINDOW, WINDOW_MIN, take_message,
    },
};
pub(super) use invite::{Invited, start_fetch};
pub(super) use receive::receive;
pub(super) use send::{Unsent, send};

/// The read size while the length of the next message is unknown.
const READ_BYTES: usize = 4 << 10;

/// The data in a full chunk.
const CHUNK_BYTES: u64 = 1 << 20;

/// Why a connection has ended early.
#[derive(Debug, thiserror::Error)]
enum Broken {
    #[error("connection failed")]
    Io(#[from] io::Error),
    #[error("cannot connect")]
    Handshake(#[from] super::HandshakeError),
    #[error("the peer is no longer a member")]
    NoMember,
    #[error("no data received for {0:?}")]
    Silent(Duration),
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

/// The slot for the snapshot that is received, and the lock on its files.
#[derive(Debug)]
pub(super) struct Receiving {
    /// The most chunks that are requested and not written yet.
    window: u64,
    slot: Mutex<Slot>,
    /// Held while a transfer may still have disk I/O in flight.
    files: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Slot {
    slot: ReceiveSlot,
    /// Dropped when another transfer takes the slot.
    current: Option<oneshot::Sender<()>>,
}

/// A transfer that has the slot until this is dropped.
#[derive(Debug)]
struct Occupied<'a> {
    receiving: &'a Receiving,
    entry: SlotEntry,
    /// Resolves when another one takes the slot.
    replaced: oneshot::Receiver<()>,
}

/// Exclusive access to the files of the incoming snapshot.
#[derive(Debug)]
struct FileLock(#[expect(dead_code, reason = "held")] OwnedMutexGuard<()>);

impl Receiving {
    /// See [`Builder::snapshot_buffer_bytes`](crate::Builder::snapshot_buffer_bytes).
    pub(super) fn new(buffer_bytes: Option<usize>) -> Self {
        let chunks = buffer_bytes.map_or(WINDOW, |bytes| bytes as u64 / CHUNK_BYTES);
        Self {
            window: chunks.clamp(WINDOW_MIN, WINDOW),
            slot: Mutex::default(),
            files: Arc::default(),
        }
    }

    fn enter(&self, from: NodeId, term: Term) -> Result<Occupied<'_>, Refusal> {
        let mut slot = self.slot.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = slot.slot.enter(from, term)?;
        let (keep, replaced) = oneshot::channel();
        slot.current = Some(keep);
        Ok(Occupied { receiving: self, entry, replaced })
    }

    /// Waits until the previous transfer releases the files.
    async fn lock_files(&self) -> FileLock {
        FileLock(Arc::clone(&self.files).lock_owned().await)
    }

    /// Waits until all file I/O has finished.
    pub(super) async fn close(&self) {
        drop(self.lock_files().await);
    }
}

impl Drop for Occupied<'_> {
    fn drop(&mut self) {
        let mut slot = self.receiving.slot.lock().unwrap_or_else(PoisonError::into_inner);
        slot.slot.leave(self.entry);
    }
}

/// Runs `work` on the blocking pool.
fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking(work)
}

/// Reads the next message from a connection. Cancel safe, because partial input stays in
/// `received`.
async fn read_message<R>(
    reader: &mut R,
    received: &mut BytesMut,
    idle: Duration,
) -> Result<Bytes, Broken>
where
    R: AsyncRead + Unpin,
{
    loop {
        if let Some(message) = take_message(received).map_err(TransferError::Frame)? {
            return Ok(message);
        }
        // Growing in steps would copy each chunk several times. `take_message` has bounded its length.
        received.reserve(missing_bytes(received).unwrap_or(READ_BYTES));
        let read = timeout(idle, reader.read_buf(received)).await;
        if read.map_err(|_| Broken::Silent(idle))?? == 0 {
            return Err(Broken::Io(io::ErrorKind::UnexpectedEof.into()));
        }
    }
}

async fn write<W>(writer: &mut W, bytes: &[u8], idle: Duration) -> Result<(), Broken>
where
    W: AsyncWrite + Unpin,
{
    let written = async {
        writer.write_all(bytes).await?;
        writer.flush().await
    };
    timeout(idle, written).await.map_err(|_| Broken::Silent(idle))??;
    Ok(())
}
