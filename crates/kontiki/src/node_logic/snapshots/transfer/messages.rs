//! Encoding of snapshot transfer messages, one frame each.

use std::fmt;

use kontiki_raft::{Session, Term};

use crate::{
    Bytes,
    codec::{DecodeError, Reader, frame::put_frame, put, put_bytes, put_offer},
    storage::SnapshotOffer,
};

/// A message from the sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SenderMessage {
    /// The first message, which describes the snapshot. `session` is used only for logging.
    Offer { session: Session, term: Term, offer: SnapshotOffer },
    /// A requested chunk. It is protected by its frame's checksum.
    Chunk { number: u64, bytes: Bytes },
}

/// A message from the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReceiverMessage {
    /// All chunks before `next` are written, and the sender may continue up to `upto` (exclusive).
    /// The first such message sets the starting chunk. A busy receiver repeats it as a keepalive.
    Want { next: u64, upto: u64 },
    /// This chunk was corrupted. The sender must resume from it.
    Again { number: u64 },
    /// The entire snapshot is verified and durable, from this transfer or an earlier one.
    Done,
    /// The receiver rejects the snapshot.
    Refused(Refusal),
}

/// The reason a receiver rejected a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// It is receiving a snapshot from another sender.
    Busy,
    /// It is receiving a snapshot from a newer leader.
    Stale,
    /// It cannot write the snapshot to disk.
    Disk,
    /// The data was still corrupt after retransmission.
    Damaged,
    /// It has no snapshot storage.
    Unsupported,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Busy => "the receiver is already receiving a snapshot from another node",
            Self::Stale => "the receiver is already receiving a snapshot from a newer leader",
            Self::Disk => "the receiver cannot write the snapshot to disk",
            Self::Damaged => "the snapshot was corrupted in transit",
            Self::Unsupported => "the receiver has no snapshot storage",
        })
    }
}

const OFFER: u8 = 0;
const CHUNK: u8 = 1;

/// Encodes a chunk's frame without an extra copy of the data. Computing the checksum is CPU
/// intensive.
pub fn chunk_frame(number: u64, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + 64);
    put_frame(&mut out, |buf| {
        buf.push(CHUNK);
        put(buf, number);
        put_bytes(buf, bytes);
    });
    out
}

impl SenderMessage {
    /// Encodes an offer's frame.
    pub(super) fn offer_frame(session: Session, term: Term, offer: &SnapshotOffer) -> Vec<u8> {
        let mut out = Vec::new();
        put_frame(&mut out, |buf| {
            buf.push(OFFER);
            put(buf, session.get());
            put(buf, term.get());
            put_offer(buf, offer);
        });
        out
    }

    pub(super) fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader(payload);
        let message = match reader.u8()? {
            OFFER => {
                let (session, term) = (Session(reader.number()?), Term(reader.number()?));
                Self::Offer { session, term, offer: reader.offer()? }
            }
            CHUNK => Self::Chunk { number: reader.number()?, bytes: reader.bytes()? },
            tag => return Err(DecodeError::Tag { what: "snapshot sender message type", tag }),
        };
        reader.finish()?;
        Ok(message)
    }
}

impl ReceiverMessage {
    pub(super) fn frame(self) -> Vec<u8> {
        let mut out = Vec::new();
        put_frame(&mut out, |buf| match self {
            Self::Want { next, upto } => {
                buf.push(0);
                put(buf, next);
                put(buf, upto);
            }
            Self::Again { number } => {
                buf.push(1);
                put(buf, number);
            }
            Self::Done => buf.push(2),
            Self::Refused(why) => {
                buf.push(3);
                buf.push(match why {
                    Refusal::Busy => 0,
                    Refusal::Stale => 1,
                    Refusal::Disk => 2,
                    Refusal::Damaged => 3,
                    Refusal::Unsupported => 4,
                });
            }
        });
        out
    }

    pub(super) fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader(payload);
        let message = match reader.u8()? {
            0 => Self::Want { next: reader.number()?, upto: reader.number()? },
            1 => Self::Again { number: reader.number()? },
            2 => Self::Done,
            3 => Self::Refused(match reader.u8()? {
                0 => Refusal::Busy,
                1 => Refusal::Stale,
                2 => Refusal::Disk,
                3 => Refusal::Damaged,
                4 => Refusal::Unsupported,
                tag => return Err(DecodeError::Tag { what: "snapshot rejection reason", tag }),
            }),
            tag => return Err(DecodeError::Tag { what: "snapshot receiver message type", tag }),
        };
        reader.finish()?;
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::BytesMut;
    use kontiki_raft::{EntryId, Index, Membership, NodeId, SnapshotMeta};

    use super::*;
    use crate::codec::frame::take_frame;

    fn payload(frame: &[u8]) -> Bytes {
        take_frame(&mut BytesMut::from(frame), 10_000).unwrap().unwrap()
    }

    fn an_offer() -> SnapshotOffer {
        let membership = Arc::new(Membership::of_voters([(NodeId(1), "a"), (NodeId(7), "b")]));
        let last = EntryId { index: Index(1000), term: Term(4) };
        let meta = SnapshotMeta { last, membership };
        SnapshotOffer { meta, bytes: 3_000_000, chunk_count: 3, checksum: u32::MAX }
    }

    fn sender_messages() -> Vec<(Vec<u8>, SenderMessage)> {
        let (session, term, offer) = (Session(u64::MAX), Term(9), an_offer());
        let bytes = Bytes::from_static(b"some of it");
        vec![
            (
                SenderMessage::offer_frame(session, term, &offer),
                SenderMessage::Offer { session, term, offer },
            ),
            (chunk_frame(300, &bytes), SenderMessage::Chunk { number: 300, bytes }),
        ]
    }

    fn receiver_messages() -> Vec<ReceiverMessage> {
        let refusals =
            [Refusal::Busy, Refusal::Stale, Refusal::Disk, Refusal::Damaged, Refusal::Unsupported];
        let mut messages = vec![
            ReceiverMessage::Want { next: 5, upto: u64::MAX },
            ReceiverMessage::Again { number: 128 },
            ReceiverMessage::Done,
        ];
        messages.extend(refusals.map(ReceiverMessage::Refused));
        messages
    }

    #[test]
    fn messages_round_trip() {
        for (frame, message) in sender_messages() {
            assert_eq!(SenderMessage::decode(payload(&frame)).unwrap(), message);
        }
        for message in receiver_messages() {
            assert_eq!(ReceiverMessage::decode(payload(&message.frame())).unwrap(), message);
        }
    }

    /// Pitfall D15: any input decodes to a message or an error, and never panics.
    #[test]
    fn corrupt_messages_do_not_panic() {
        for (frame, _) in sender_messages() {
            damage(&frame, |bytes| SenderMessage::decode(bytes).is_ok());
        }
        for message in receiver_messages() {
            damage(&message.frame(), |bytes| ReceiverMessage::decode(bytes).is_ok());
        }
    }

    fn damage(frame: &[u8], is_message: impl Fn(Bytes) -> bool) {
        let whole = payload(frame);
        for len in 0..whole.len() {
            assert!(!is_message(whole.slice(..len)), "accepted {whole:?} truncated to {len} bytes");
        }
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            is_message(flipped.into()); // it may well be another one
        }
    }

    #[test]
    fn an_inconsistent_offer_is_rejected() {
        for (bytes, chunk_count) in [(10, 11), (1 << 40, 3), (u64::MAX, 1)] {
            let offer = SnapshotOffer { bytes, chunk_count, ..an_offer() };
            let frame = SenderMessage::offer_frame(Session(1), Term(1), &offer);
            assert_eq!(SenderMessage::decode(payload(&frame)), Err(DecodeError::Range));
        }
    }
}
