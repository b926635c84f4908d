//! The snapshot transfer protocol, without I/O.
//!
//! The sender offers a snapshot, and the receiver requests chunks. The receiver therefore controls
//! backpressure and the point at which an interrupted transfer resumes. It buffers at most `WINDOW`
//! chunks, and the sender buffers one.
//!
//! ```text
//!   sender      offer ──►                    chunk 3 ──► chunk 4 ──► …
//!   receiver             ◄── want 3, upto 19                 ◄── want 4, upto 20 …   ◄── done
//! ```

mod incoming;
mod messages;
pub(crate) mod outgoing;
mod slot;

use std::io;

pub use bytes::BytesMut;
use kontiki_raft::{Session, Term};

use self::messages::{ReceiverMessage, SenderMessage};
pub use self::{
    incoming::{IncomingTransfer, SinkJob},
    messages::{Refusal, chunk_frame},
    outgoing::OutgoingTransfer,
    slot::{ReceiveSlot, SlotEntry},
};
pub use crate::codec::frame::FrameError;
use crate::{
    Bytes,
    codec::{DecodeError, frame::take_frame},
    storage::{CHUNK_BYTES_MAX, SnapshotOffer},
};

/// The maximum number of chunks that are in flight or not written yet.
pub(crate) const WINDOW: u64 = 16;

/// The smallest window, with which the network and the disk still work in parallel.
pub(crate) const WINDOW_MIN: u64 = 4;
/// The maximum number of retransmissions of one corrupted chunk.
const RETRANSMISSIONS_MAX: u32 = 3;
/// The maximum size of a message, which is either a chunk or an offer with its membership.
const MESSAGE_BYTES_MAX: usize = CHUNK_BYTES_MAX + 64;

/// The reason a snapshot transfer failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// A frame is invalid.
    #[error("invalid frame")]
    Frame(#[from] FrameError),
    /// A frame does not contain a valid message.
    #[error("invalid message")]
    Decode(#[from] DecodeError),
    /// The peer sent an unexpected message.
    #[error("snapshot protocol violation: {0}")]
    Protocol(&'static str),
    /// The receiver rejected the snapshot.
    #[error("snapshot rejected: {0}")]
    Refused(Refusal),
    /// The sender cannot read the snapshot.
    #[error("cannot read snapshot")]
    Source(#[source] io::Error),
    /// The receiver cannot write the snapshot.
    #[error("cannot write snapshot")]
    Sink(#[source] io::Error),
    /// A newer transfer to the same receiver replaced this one.
    #[error("superseded by a newer snapshot transfer")]
    Replaced,
}

impl TransferError {
    /// Returns whether the receiver has reported that it cannot write the snapshot.
    #[must_use]
    pub const fn is_refused_by_disk(&self) -> bool {
        matches!(self, Self::Refused(Refusal::Disk))
    }
}

/// Removes the next complete frame from `received` and returns its payload.
///
/// # Errors
///
/// Fails if the frame is invalid. Further frames can be read only after [`FrameError::Checksum`].
pub fn take_message(received: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
    take_frame(received, MESSAGE_BYTES_MAX)
}

/// The sender's first message, which offers a snapshot.
#[derive(Debug)]
#[non_exhaustive]
pub struct Offered {
    /// The sender's session for this transfer.
    pub session: Session,
    /// The sender's term.
    pub term: Term,
    /// The snapshot's description.
    pub offer: SnapshotOffer,
}

impl Offered {
    /// Decodes the sender's first message.
    ///
    /// # Errors
    ///
    /// Fails if the message is not an offer.
    pub fn decode(message: Bytes) -> Result<Self, TransferError> {
        match SenderMessage::decode(message)? {
            SenderMessage::Offer { session, term, offer } => Ok(Self { session, term, offer }),
            SenderMessage::Chunk { .. } => {
                Err(TransferError::Protocol("chunk received before the snapshot offer"))
            }
        }
    }
}

/// Returns the receiver's final frame, which reports success or a rejection. Returns `None` for
/// errors that are not reported to the sender.
#[must_use]
pub fn last_frame(end: Result<(), &TransferError>) -> Option<Vec<u8>> {
    let message = match end {
        Ok(()) => ReceiverMessage::Done,
        Err(error) => ReceiverMessage::Refused(match error {
            TransferError::Refused(why) => *why,
            TransferError::Sink(error) if error.kind() == io::ErrorKind::InvalidData => {
                Refusal::Damaged
            }
            TransferError::Sink(_) => Refusal::Disk,
            TransferError::Replaced => Refusal::Stale,
            _ => return None,
        }),
    };
    Some(message.frame())
}

/// Whether `payload` can be decoded as a message of either side.
#[cfg(feature = "testing")]
pub fn is_transfer_message(payload: Bytes) -> bool {
    SenderMessage::decode(payload.clone()).is_ok() | ReceiverMessage::decode(payload).is_ok()
}
