//! The receiver's state machine: requests chunks, schedules writes, and requests corrupt chunks
//! again.

use std::{collections::VecDeque, io};

use super::{
    RETRANSMISSIONS_MAX, Refusal, TransferError, WINDOW,
    messages::{ReceiverMessage, SenderMessage},
};
use crate::{Bytes, codec::frame::FrameError};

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
    /// A retransmission was requested. Other chunks are discarded until it arrives.
    skipping: Option<Skipping>,
    /// The number of times the expected chunk has arrived corrupted.
    corrupt_count: u32,
    /// The number of times the sink has rejected the next chunk.
    rejected_count: u32,
}

/// Follows the discarded frames, to notice whether the retransmission was among them.
#[derive(Clone, Copy, Debug)]
struct Skipping {
    /// The lowest chunk that the next frame can hold, unless the sender has gone back.
    next_min: u64,
    is_after_corrupt_frame: bool,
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

    /// Like [`new`](Self::new), but requests at most `window` chunks ahead.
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
            skipping: None,
            corrupt_count: 0,
            rejected_count: 0,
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
                self.rejected_count = 0;
                let upto = self.chunk_count.min(self.next.saturating_add(self.window));
                self.upto = self.upto.max(upto); // the window may have shrunk
                Ok(self.want())
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.queue.clear();
                self.expected = self.next;
                self.corrupt_count = 0;
                self.rejected_count += 1;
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
            Err(FrameError::Checksum) => return self.on_discarded(None),
            Err(error) => return Err(error.into()),
        };
        let SenderMessage::Chunk { number, bytes } = SenderMessage::decode(message)? else {
            return Err(TransferError::Protocol("duplicate snapshot offer"));
        };
        if self.upto <= number {
            return Err(TransferError::Protocol("unrequested chunk"));
        }
        if number != self.expected {
            let was_sent_before = self.skipping.is_some() && self.expected < number;
            let error = Err(TransferError::Protocol("out-of-order chunk"));
            return if was_sent_before { self.on_discarded(Some(number)) } else { error };
        }
        self.skipping = None;
        self.corrupt_count = 0;
        self.expected += 1;
        self.queue.push_back(bytes);
        Ok(None)
    }

    /// Handles a chunk other than the pending retransmission, or a corrupt frame (`None`).
    ///
    /// A corrupt frame does not show which chunk it held, and a needless request breaks the
    /// transfer. The request is therefore repeated only once the sender has evidently gone back.
    fn on_discarded(&mut self, number: Option<u64>) -> Result<Option<Vec<u8>>, TransferError> {
        if let Some(Skipping { next_min, is_after_corrupt_frame }) = self.skipping {
            let is_retransmission_lost = match number {
                Some(number) => number < next_min && is_after_corrupt_frame,
                None => self.upto <= next_min,
            };
            if !is_retransmission_lost {
                let next_min = number.unwrap_or(next_min) + 1;
                self.skipping =
                    Some(Skipping { next_min, is_after_corrupt_frame: number.is_none() });
                return Ok(None);
            }
        }
        self.corrupt_count += 1;
        self.request_retransmission().map(Some)
    }

    /// Asks the sender to resume from the first chunk that was not received intact.
    fn request_retransmission(&mut self) -> Result<Vec<u8>, TransferError> {
        if RETRANSMISSIONS_MAX < self.corrupt_count.max(self.rejected_count) {
            return Err(TransferError::Refused(Refusal::Damaged));
        }
        let number = self.expected;
        let next_min = number.saturating_add(1);
        self.skipping = Some(Skipping { next_min, is_after_corrupt_frame: false });
        tracing::warn!(number, "received a corrupt snapshot chunk; requesting it again");
        Ok(ReceiverMessage::Again { number }.frame())
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kontiki_raft::{EntryId, Membership, NodeId, SnapshotMeta};

    use super::{
        super::{OutgoingTransfer, chunk_frame, take_message},
        *,
    };
    use crate::storage::SnapshotOffer;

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
                let frame = chunk_frame(number, &number.to_le_bytes());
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

    fn chunk(number: u64) -> Bytes {
        payload(&chunk_frame(number, b"data"))
    }

    /// A host can send fewer chunks than the receiver allows.
    #[test]
    fn a_lost_retransmission_is_noticed_at_the_next_intact_chunk() {
        let mut receiver = IncomingTransfer::new(0, WINDOW);
        let request = receiver.on_message(Err(FrameError::Checksum)).unwrap();
        assert!(request.is_some());
        assert_eq!(receiver.on_message(Ok(chunk(1))).unwrap(), None);
        assert_eq!(receiver.on_message(Err(FrameError::Checksum)).unwrap(), None);
        assert_eq!(receiver.on_message(Ok(chunk(1))).unwrap(), request);
    }

    #[test]
    fn a_chunk_that_is_rejected_during_another_retransmission_is_requested_three_times() {
        let mut receiver = IncomingTransfer::new(0, WINDOW);
        for round in 0..4 {
            receiver.on_message(Ok(chunk(0))).unwrap();
            assert!(receiver.next_job().is_some());
            assert!(receiver.on_message(Err(FrameError::Checksum)).unwrap().is_some());
            assert_eq!(receiver.on_put(Err(io::ErrorKind::InvalidData.into())).is_ok(), round < 3);
            for number in (2..WINDOW).chain(1..WINDOW) {
                assert_eq!(receiver.on_message(Ok(chunk(number))).unwrap(), None);
            }
        }
    }
}
