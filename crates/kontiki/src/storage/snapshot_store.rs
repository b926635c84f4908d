//! The snapshot interface for transports.
//!
//! Snapshots are transferred as numbered, opaque chunks. A transport holds only a few chunks in
//! memory.

use std::{fmt, io};

/// The description of a snapshot that precedes its chunks.
#[doc(inline)]
pub use kontiki_log::SnapshotInfo as SnapshotOffer;
use kontiki_raft::{Bytes, EntryId, NodeId, Session, Term};

/// A node's snapshot storage. All methods may block.
pub trait SnapshotStore: fmt::Debug + Send + Sync + 'static {
    /// Opens the snapshot that ends at `last` for sending. The source stays readable even if the
    /// file is deleted.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is missing or corrupt.
    fn source(&self, last: EntryId) -> io::Result<Box<dyn SnapshotSource>>;

    /// Prepares to receive the offered snapshot, resuming an earlier transfer of the same snapshot
    /// if possible. Partial data of any other snapshot is discarded.
    ///
    /// The transport must hold at most one [`SnapshotSink`] at a time.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot cannot be written.
    fn receive(&self, offer: &SnapshotOffer) -> io::Result<Reception>;
}

/// A store's response to a snapshot offer.
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "a transport must handle every variant")]
pub enum Reception {
    /// The store already has a verified, durable copy.
    Here,
    /// The store needs the snapshot. Write the chunks to this sink.
    Wanted(Box<dyn SnapshotSink>),
}

/// An outgoing snapshot. All methods may block.
pub trait SnapshotSource: fmt::Debug + Send + 'static {
    /// Returns the snapshot's description.
    fn offer(&self) -> &SnapshotOffer;

    /// Reads one chunk of at most [`CHUNK_BYTES_MAX`] bytes.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is unreadable or corrupt.
    fn chunk(&mut self, number: u64) -> io::Result<Bytes>;
}

/// An incoming snapshot. All methods may block. If the sink is dropped early, the chunks written so
/// far are kept for the next attempt.
pub trait SnapshotSink: fmt::Debug + Send + 'static {
    /// Returns the number of the first missing chunk.
    fn next_chunk(&self) -> u64;

    /// Writes the next chunk.
    ///
    /// # Errors
    ///
    /// `InvalidData` means that the chunk is corrupt and can be sent again. All other errors are
    /// disk errors.
    fn put(&mut self, number: u64, chunk: &[u8]) -> io::Result<()>;

    /// Verifies the snapshot and makes it durable. The node cannot use it before this call
    /// succeeds.
    ///
    /// # Errors
    ///
    /// `InvalidData` means that the snapshot does not match the offer and was discarded. All other
    /// errors are disk errors.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// The maximum size of a chunk: 1 MiB of snapshot data plus the store's framing.
pub const CHUNK_BYTES_MAX: usize = (1 << 20) + 1024;

/// A request to send a snapshot. See [`Links::send_snapshot`](crate::transport::Links::send_snapshot).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotTransfer {
    /// The receiving peer.
    pub to: NodeId,
    /// The replication session to report when the transfer ends.
    pub session: Session,
    /// The sender's term. A receiver prefers the transfer with the highest term.
    pub term: Term,
    /// The last entry that the snapshot covers.
    pub last: EntryId,
}
