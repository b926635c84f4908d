//! The receiver's state machine: requests chunks, schedules writes, and requests corrupt chunks
//! again.

use std::{collections::VecDeque, io};

use super::{
    RETRANSMISSIONS_MAX, Refusal, TransferError, WINDOW,
    messages::{ReceiverMessage, SenderMessage},
};
use crate::{Bytes, codec::frame::FrameError, targets};

/// An incoming snapshot transfer on one connection.
#[derive(Debug)]
pub struct IncomingTransfer {
    /// Chunks that are received but not written yet, at most `window`.
    queue: VecDeque<Bytes>,
    window: u64,
    chunk_count: u64,
    /// All chunks before this one are written.
    next: u64,
    /// All chunks before this one are received.
    expected: u64,
    /// The sender may send all chunks before this one.
    upto: u64,
    /// A chunk write or the final sync is in flight.
    is_writing: bool,
    /// While a retransmission is pending, how many more frames may have been sent before it.
    stale_frames: Option<u64>,
    /// The chunk that was last requested again.
    corrupt_chunk: u64,
    /// The number of times that chunk has arrived corrupted.
    corrupt_count: u32,
}

/// A blocking operation on the snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every variant")]
pub enum SinkJob {
    /// Write a chunk, then call [`IncomingTransfer::on_put`].
    Put {
        /// The chunk number.
        number: u64,
        /// The chunk data.
        chunk: Bytes,
    },
    /// Verify the complete snapshot and make it durable. This ends the transfer.
    Finish,
}

impl IncomingTransfer {
    /// Starts a transfer. The file already contains all chunks before `next_chunk`.
    pub fn new(next_chunk: u64, chunk_count: u64) -> Self {
        Self::with_window(next_chunk, chunk_count, WINDOW)
    }

    /// Like [`new`](Self::new), but for one of the many transfers that share a host's memory.
    pub(crate) fn with_window(next_chunk: u64, chunk_count: u64, window: u64) -> Self {
        let next = next_chunk.min(chunk_count);
        Self {
            queue: VecDeque::new(),
            window,
            chunk_count,
            next,
            expected: next,
            upto: chunk_count.min(next.saturating_add(window)),
            is_writing: false,
            stale_frames: None,
            corrupt_chunk: 0,
            corrupt_count: 0,
        }
    }

    /// Changes the window for later requests. Chunks that were requested may still arrive.
    pub(crate) fn set_window(&mut self, window: u64) {
        self.window = window;
    }

    /// Returns the number of chunks that are requested and not written.
    pub(crate) fn unwritten_chunks(&self) -> u64 {
        self.upto - self.next
    }

    /// Returns the frame that requests the next chunks. Send it at the start, and periodically as a
    /// keepalive while the disk is slow.
    pub fn want(&self) -> Vec<u8> {
        ReceiverMessage::Want { next: self.next, upto: self.upto }.frame()
    }

    /// Returns whether a disk operation is in flight.
    pub fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Returns the next disk operation, unless one is in flight.
    pub fn next_job(&mut self) -> Option<SinkJob> {
        if self.is_writing {
            return None;
        }
        let job = match self.queue.pop_front() {
            Some(chunk) => SinkJob::Put { number: self.next, chunk },
            None if self.next == self.chunk_count => SinkJob::Finish,
            None => return None,
        };
        self.is_writing = true;
        Some(job)
    }

    /// Handles the result of a chunk write. Returns the frame to send.
    ///
    /// # Errors
    ///
    /// Any error ends the transfer.
    pub fn on_put(&mut self, result: io::Result<()>) -> Result<Vec<u8>, TransferError> {
        self.is_writing = false;
        match result {
            Ok(()) => {
                self.next += 1;
                let upto = self.chunk_count.min(self.next.saturating_add(self.window));
                self.upto = self.upto.max(upto); // the window may have shrunk
                Ok(self.want())
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.queue.clear();
                self.expected = self.next;
                self.request_retransmission()
            }
            Err(error) => Err(TransferError::Sink(error)),
        }
    }

    /// Handles a message or an invalid frame from the sender. Returns the frame to send, if any.
    ///
    /// # Errors
    ///
    /// Any error ends the transfer.
    pub fn on_message(
        &mut self,
        message: Result<Bytes, FrameError>,
    ) -> Result<Option<Vec<u8>>, TransferError> {
        let message = match message {
            Ok(message) => message,
            // If the length was corrupted too, the next frame will be invalid as well.
            Err(FrameError::Checksum) => return self.on_discarded(),
            Err(error) => return Err(error.into()),
        };
        let SenderMessage::Chunk { number, bytes } = SenderMessage::decode(message)? else {
            return Err(TransferError::Protocol("duplicate snapshot offer"));
        };
        if self.upto <= number {
            return Err(TransferError::Protocol("unrequested chunk"));
        }
        if number != self.expected {
            let was_sent_before = self.stale_frames.is_some() && self.expected < number;
            let error = Err(TransferError::Protocol("out-of-order chunk"));
            return if was_sent_before { self.on_discarded() } else { error };
        }
        self.stale_frames = None;
        self.expected += 1;
        self.queue.push_back(bytes);
        Ok(None)
    }

    /// Handles a frame that is corrupt, or that is not the pending retransmission.
    ///
    /// A corrupt frame does not show which chunk it held, and a needless request breaks the
    /// transfer. The request is therefore repeated only after more frames than could precede the
    /// retransmission. If a host's own window holds those back, the transfer times out instead.
    fn on_discarded(&mut self) -> Result<Option<Vec<u8>>, TransferError> {
        if let Some(count @ 1..) = self.stale_frames {
            self.stale_frames = Some(count - 1);
            return Ok(None);
        }
        self.request_retransmission().map(Some)
    }

    /// Asks the sender to resume from the first chunk that was not received intact.
    fn request_retransmission(&mut self) -> Result<Vec<u8>, TransferError> {
        let number = self.expected;
        if self.corrupt_chunk != number {
            self.corrupt_chunk = number;
            self.corrupt_count = 0;
        }
        self.corrupt_count += 1;
        if RETRANSMISSIONS_MAX < self.corrupt_count {
            return Err(TransferError::Refused(Refusal::Damaged));
        }
        self.stale_frames = Some((self.upto - number).saturating_sub(1));
        tracing::warn!(
            target: targets::TRANSFER_INCOMING,
            number,
            "received a corrupt snapshot chunk; requesting it again"
        );
        Ok(ReceiverMessage::Again { number }.frame())
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kontiki_raft::{EntryId, Membership, NodeId, SnapshotMeta};

    use super::{
        super::{OutgoingTransfer, take_message},
        *,
    };
    use crate::SnapshotOffer;

    fn payload(frame: &[u8]) -> Bytes {
        take_message(&mut BytesMut::from(frame)).unwrap().unwrap()
    }

    /// Sends one window to a receiver whose disk is stalled, with up to `burst` chunks in flight.
    /// `is_corrupt` gets a chunk's number and the number of retransmission requests so far.
    fn transfer(burst: usize, is_corrupt: impl Fn(u64, u64) -> bool) -> Result<(), TransferError> {
        let membership = Membership::of_voters([(NodeId(1), "n1")]).into();
        let meta = SnapshotMeta { last: EntryId::new(9, 1), membership };
        let offer = SnapshotOffer { meta, bytes: 8 * WINDOW, chunk_count: WINDOW, checksum: 0 };
        let mut sender = OutgoingTransfer::new(offer);
        let mut receiver = IncomingTransfer::new(0, WINDOW);
        sender.on_message(payload(&receiver.want()))?;
        let mut requests = 0;
        while receiver.expected < WINDOW {
            let sent = std::iter::from_fn(|| {
                let number = sender.next_read()?;
                let frame = OutgoingTransfer::chunk_frame(number, &number.to_le_bytes());
                let frame = sender.on_read(Ok(frame)).unwrap()?;
                let is_intact = !is_corrupt(number, requests);
                Some(is_intact.then(|| payload(&frame)).ok_or(FrameError::Checksum))
            });
            let sent: Vec<_> = sent.take(burst).collect();
            assert!(!sent.is_empty(), "both sides wait for chunk {}", receiver.expected);
            for message in sent {
                if let Some(request) = receiver.on_message(message)? {
                    requests += 1;
                    sender.on_message(payload(&request))?;
                }
            }
        }
        let chunks = (0..WINDOW).map(|number| number.to_le_bytes().to_vec());
        assert!(receiver.queue.into_iter().eq(chunks));
        Ok(())
    }

    #[test]
    fn corrupt_chunks_in_flight_cause_one_retransmission() {
        for burst in 1..=16 {
            transfer(burst, |_, requests| requests < 3).unwrap();
            let result = transfer(burst, |_, requests| requests < 4);
            assert!(matches!(result, Err(TransferError::Refused(Refusal::Damaged))), "{result:?}");
        }
    }

    #[test]
    fn the_limit_on_retransmissions_applies_to_each_chunk() {
        for burst in 1..=16 {
            transfer(burst, |number, requests| number == requests / 3).unwrap();
        }
    }
}
