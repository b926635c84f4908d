//! A snapshot on its way to another node: what each end sends, writes and gives up.
//!
//! The sender says what it offers, the receiver which chunks it wants: so it is the receiver that
//! knows where a broken transfer goes on (pitfall M16), and what it cannot write yet is not sent.
//! At most `WINDOW` chunks are in memory on the receiving side, and one on the sending side.
//!
//! ```text
//!   sender      offer ──►                    chunk 3 ──► chunk 4 ──► …
//!   receiver             ◄── want 3, upto 7                  ◄── want 4, upto 8 …   ◄── done
//! ```

mod incoming;
mod messages;
mod outgoing;
mod slot;

use std::io;

use bytes::BytesMut;
use kontiki_raft::{Session, Term};

use self::messages::{ReceiverMessage, SenderMessage};
pub use self::{
    incoming::{IncomingTransfer, SinkJob},
    messages::Refusal,
    outgoing::OutgoingTransfer,
    slot::{ReceiveSlot, SlotEntry},
};
pub use crate::codec::frame::FrameError;
use crate::{
    Bytes, SnapshotOffer,
    codec::{DecodeError, frame::take_frame},
    transport::CHUNK_BYTES_MAX,
};

/// Chunks that may be under way beyond those that are written.
const WINDOW: u64 = 4;
/// How often one chunk is fetched again because it was damaged.
const DAMAGED_MAX: u32 = 3;
/// No message of a transfer is larger than this: a chunk, or an offer with its membership.
const MESSAGE_BYTES_MAX: usize = CHUNK_BYTES_MAX + 64;

/// Why a transfer has ended early.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// The connection carries no more frames.
    #[error("invalid frame")]
    Frame(#[from] FrameError),
    /// A frame is no message.
    #[error("invalid message")]
    Decode(#[from] DecodeError),
    /// A message that cannot come now.
    #[error("snapshot protocol violation: {0}")]
    Protocol(&'static str),
    /// The receiver does not take it.
    #[error("snapshot rejected: {0}")]
    Refused(Refusal),
    /// The sender's disk.
    #[error("cannot read snapshot")]
    Source(#[source] io::Error),
    /// The receiver's disk.
    #[error("cannot write snapshot")]
    Sink(#[source] io::Error),
    /// Another transfer to the same receiver.
    #[error("superseded by a newer snapshot transfer")]
    Replaced,
}

/// Takes the next frame of a transfer off what was received, if it is there as a whole.
///
/// # Errors
///
/// When there is none, and never will be; after [`FrameError::Checksum`] there may be another.
pub fn take_message(received: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
    take_frame(received, MESSAGE_BYTES_MAX)
}

/// What has come on a connection and is not read yet, for a caller without sockets.
#[derive(Debug, Default)]
pub struct Received(BytesMut);

impl Received {
    /// More has come.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// As [`take_message`].
    ///
    /// # Errors
    ///
    /// As [`take_message`].
    pub fn take_message(&mut self) -> Result<Option<Bytes>, FrameError> {
        take_message(&mut self.0)
    }
}

/// What a sender offers, in its first message.
#[derive(Debug)]
#[non_exhaustive]
pub struct Offered {
    /// The sender's name for the transfer.
    pub session: Session,
    /// The term of the leader that sends it.
    pub term: Term,
    /// What.
    pub offer: SnapshotOffer,
}

impl Offered {
    /// Reads the first message of a sender.
    ///
    /// # Errors
    ///
    /// When it is no offer.
    pub fn decode(message: Bytes) -> Result<Self, TransferError> {
        match SenderMessage::decode(message)? {
            SenderMessage::Offer { session, term, offer } => Ok(Self { session, term, offer }),
            SenderMessage::Chunk { .. } => {
                Err(TransferError::Protocol("chunk received before the snapshot offer"))
            }
        }
    }
}

/// The last frame of a receiver: the snapshot is durable here, or why not, if that is worth telling.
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
