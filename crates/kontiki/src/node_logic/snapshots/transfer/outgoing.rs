//! The sender's state machine: offers a snapshot and sends the requested chunks.

use std::io;

use kontiki_raft::{Session, Term};

use super::{
    TransferError,
    messages::{ReceiverMessage, SenderMessage},
};
use crate::{Bytes, storage::SnapshotOffer};

/// The size of a send queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The number of messages or chunks.
    pub count: u64,
    /// The approximate size in bytes.
    pub bytes: u64,
}

/// An outgoing snapshot transfer, which may span several connections.
///
/// After a connection fails, the transfer reconnects as long as it is making progress. Otherwise it
/// ends, and the protocol may start another. The receiver keeps its chunks in both cases.
#[derive(Debug)]
pub struct OutgoingTransfer {
    offer: SnapshotOffer,
    /// The next chunk to send.
    cursor: u64,
    /// The receiver has written all chunks before this one, as reported on this connection.
    next: u64,
    /// The first chunk that may not be sent yet.
    upto: u64,
    /// Whether the receiver has specified the starting chunk.
    is_wanted: bool,
    /// The chunk that is being read.
    reading: Option<u64>,
    /// The highest number of written chunks that the receiver has reported.
    written: u64,
    /// The value of `written` before this connection.
    written_before: u64,
    /// The number of consecutive connections on which the receiver reported no progress.
    futile_count: u32,
}

/// The limit on consecutive connections without progress. A connection may deliver a chunk and
/// break before the acknowledgment, so the progress only shows on the next one.
const FUTILE_MAX: u32 = 2;

impl OutgoingTransfer {
    /// Creates a transfer for `offer`.
    pub fn new(offer: SnapshotOffer) -> Self {
        Self {
            offer,
            cursor: 0,
            next: 0,
            upto: 0,
            is_wanted: false,
            reading: None,
            written: 0,
            written_before: 0,
            futile_count: 0,
        }
    }

    /// Starts on a new connection and returns the offer frame. No chunk read may be in flight.
    pub fn connect(&mut self, session: Session, term: Term) -> Vec<u8> {
        (self.cursor, self.next, self.upto) = (0, 0, 0);
        (self.is_wanted, self.reading) = (false, None);
        self.written_before = self.written;
        SenderMessage::offer_frame(session, term, &self.offer)
    }

    /// Handles a failed connection, with its protocol error if any. Returns whether to reconnect.
    pub fn resumes_after(&mut self, error: Option<&TransferError>) -> bool {
        let is_futile = self.written <= self.written_before;
        self.futile_count = if is_futile { self.futile_count + 1 } else { 0 };
        let is_of_connection =
            matches!(error, None | Some(TransferError::Frame(_) | TransferError::Decode(_)));
        is_of_connection && self.futile_count < FUTILE_MAX
    }

    /// Returns the amount of data that the receiver has not written yet.
    pub fn unsent(&self) -> Backlog {
        let count = self.offer.chunk_count.saturating_sub(self.written);
        let chunk_bytes = self.offer.bytes.div_ceil(self.offer.chunk_count.max(1));
        Backlog { count, bytes: chunk_bytes.saturating_mul(count).min(self.offer.bytes) }
    }

    /// Returns the number of chunks that are being read or were sent, and are not written yet.
    pub(crate) fn unwritten_chunks(&self) -> u64 {
        self.cursor.saturating_sub(self.next) + u64::from(self.reading.is_some())
    }

    /// Returns the next requested chunk, unless a read is in flight. Report the result of reading
    /// it with [`on_read`](Self::on_read).
    pub fn next_read(&mut self) -> Option<u64> {
        if self.reading.is_some() || self.upto <= self.cursor {
            return None;
        }
        self.reading = Some(self.cursor);
        self.reading
    }

    /// Handles the result of a chunk read. Returns the frame to send, unless the receiver has since
    /// requested an earlier chunk.
    ///
    /// # Errors
    ///
    /// Any error ends the transfer.
    pub fn on_read(
        &mut self,
        frame: io::Result<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>, TransferError> {
        let number = self.reading.take();
        let frame = frame.map_err(TransferError::Source)?;
        if !self.is_wanted || number != Some(self.cursor) {
            return Ok(None);
        }
        self.cursor += 1;
        Ok(Some(frame))
    }

    /// Handles a message from the receiver. Returns `true` once the receiver has stored the
    /// snapshot durably.
    ///
    /// # Errors
    ///
    /// Fails if the receiver rejects the snapshot or violates the protocol.
    pub fn on_message(&mut self, message: Bytes) -> Result<bool, TransferError> {
        match ReceiverMessage::decode(message)? {
            ReceiverMessage::Done => return Ok(true),
            ReceiverMessage::Refused(why) => return Err(TransferError::Refused(why)),
            ReceiverMessage::Want { next, upto } => self.on_want(next, upto)?,
            ReceiverMessage::Again { number } => self.on_again(number)?,
        }
        Ok(false)
    }

    fn on_want(&mut self, next: u64, upto: u64) -> Result<(), TransferError> {
        let is_possible = self.next <= next && next <= upto && upto <= self.offer.chunk_count;
        if !is_possible || (self.is_wanted && self.cursor < next) {
            return Err(TransferError::Protocol("requested chunk range is invalid"));
        }
        if !self.is_wanted {
            self.cursor = next;
            self.is_wanted = true;
        }
        self.next = next;
        self.upto = self.upto.max(upto);
        self.written = self.written.max(next);
        Ok(())
    }

    fn on_again(&mut self, number: u64) -> Result<(), TransferError> {
        if !self.is_wanted || number < self.next || self.cursor <= number {
            return Err(TransferError::Protocol("retransmission requested for an unsent chunk"));
        }
        self.cursor = number;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_raft::{EntryId, Membership, NodeId, SnapshotMeta};

    use super::*;

    /// A network may indefinitely break every connection before it delivers a chunk.
    #[test]
    fn repeated_connections_without_progress_end_the_transfer() {
        let membership = Arc::new(Membership::of_voters([(NodeId(1), "n1")]));
        let meta = SnapshotMeta { last: EntryId::new(9, 1), membership };
        let offer = SnapshotOffer { meta, bytes: 900, chunk_count: 9, checksum: 0 };
        let mut transfer = OutgoingTransfer::new(offer);
        for written in 1..9 {
            transfer.connect(Session(1), Term(1));
            transfer.on_want(written, 9).unwrap();
            assert!(transfer.resumes_after(None), "chunk {written} counts as progress");
        }
        transfer.connect(Session(1), Term(1));
        assert!(transfer.resumes_after(None), "a chunk may have arrived unacknowledged");
        transfer.connect(Session(1), Term(1));
        assert!(!transfer.resumes_after(None));
    }
}
