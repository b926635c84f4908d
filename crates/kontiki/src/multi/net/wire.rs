//! The frames that hosts exchange. `docs/internals/peer-protocol.md` specifies the encoding.
//!
//! A frame is a header and any number of length-prefixed items. Unknown items are skipped, so that
//! later versions can add some.

use std::sync::Arc;

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{Bytes, EntryId, Extension, Membership, Message, NodeId, StoreId, Term};

use super::survey::{Answer, Question};
use crate::{
    codec::{
        self, DecodeError, Reader, frame::COPIED_BYTES_MAX, put, put_bytes, put_entry_id,
        put_membership,
    },
    machine::applied_hash::AppliedHash,
};

/// Identifies the process that sent a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) store: StoreId,
    /// A random number that changes whenever the host restarts.
    pub(crate) incarnation: u64,
    /// Increases with each control frame to one peer. 0 on the other lanes.
    pub(super) sequence: u64,
}

/// The full identity of the sender and receiver of a group's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) group: GroupId,
    /// A hash of the group's creation. It separates groups that were given the same ID by mistake.
    pub(crate) cluster: u64,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
}

impl Route {
    pub(crate) fn reversed(self) -> Self {
        Self { from: self.to, to: self.from, ..self }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    Heartbeat(Heartbeat),
    /// The address of a third host.
    Address(HostId, Arc<str>),
    /// The sender knows the receiver with this other data directory.
    WrongStore(StoreId),
    /// Asks whether the receiver could take a replica of a group.
    Query {
        id: u64,
        group: GroupId,
        kind: Arc<str>,
    },
    QueryResponse {
        id: u64,
        presence: Presence,
    },
    /// A survey's ID and its question.
    Question(u64, Question),
    Answer(u64, Answer),
    Group(Route, GroupMessage),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    /// Whether the sender's log has exceeded the storage stall timeout.
    pub(crate) is_stalled: bool,
    pub(crate) accepts_quiescence: bool,
    pub(crate) address: Arc<str>,
    pub(crate) load: Load,
}

/// What the peers need to know to balance leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) leaders: u64,
    pub(crate) healthy_peers: u64,
    pub(crate) accepts_leaders: bool,
}

/// What a host knows about a group. The numbers are [`Route::cluster`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Absent,
    Present(u64),
    Removed(u64),
    Deleted,
    UnknownKind,
}

/// A leader's offer to quiesce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(crate) term: Term,
    pub(crate) last: EntryId,
    /// Changes after any activity, which invalidates earlier acknowledgements.
    pub(crate) serial: u64,
}

/// Tells a host to create a replica that the group has committed to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Invitation {
    pub(crate) kind: Arc<str>,
    pub(crate) genesis: Arc<Membership>,
    /// The data directory that the replica belongs in.
    pub(crate) store: StoreId,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GroupMessage {
    Raft(Message),
    Hashes(Vec<AppliedHash>),
    Extension(Extension),
    Quiesce(Offer),
    QuiesceAck(Offer),
    /// The sender no longer leads the receiver, or no longer follows it. Repeated until it is
    /// acknowledged.
    Wake(u64),
    WakeAck(u64),
    /// The addressed replica does not exist on this host yet.
    Missing,
    Create(Invitation),
    /// The sender has no leader, and asks whether it is still a member.
    Probe,
    /// The receiver's removal from the group is committed.
    Removed,
    /// The group's deletion is committed.
    Deleted,
    /// The receiver's group has a successor with another cluster ID.
    Superseded,
    /// A frame of a snapshot transfer, or a keepalive if it is empty.
    ToReceiver(u64, Bytes),
    ToSender(u64, Bytes),
}

mod tag {
    pub(super) const HEARTBEAT: u8 = 1;
    pub(super) const ADDRESS: u8 = 2;
    pub(super) const WRONG_STORE: u8 = 3;
    pub(super) const QUERY: u8 = 4;
    pub(super) const QUERY_RESPONSE: u8 = 5;
    pub(super) const RAFT: u8 = 16;
    pub(super) const HASHES: u8 = 17;
    pub(super) const QUIESCE: u8 = 18;
    pub(super) const QUIESCE_ACK: u8 = 19;
    pub(super) const WAKE: u8 = 20;
    pub(super) const WAKE_ACK: u8 = 21;
    pub(super) const MISSING: u8 = 22;
    pub(super) const CREATE: u8 = 23;
    pub(super) const PROBE: u8 = 24;
    pub(super) const REMOVED: u8 = 25;
    pub(crate) const DELETED: u8 = 26;
    pub(super) const TO_RECEIVER: u8 = 27;
    pub(super) const TO_SENDER: u8 = 28;
    pub(super) const SUPERSEDED: u8 = 29;
    pub(super) const EXTENSION: u8 = 30;
    pub(super) const QUESTION: u8 = 32;
    pub(super) const ANSWER: u8 = 33;
}

const IS_STALLED: u64 = 1;
const ACCEPTS_QUIESCENCE: u64 = 2;

/// The last byte of a heartbeat. Without it, release 0.1.5 sends this host no extensions.
const SUPPORTS_EXTENSIONS: u8 = 1;

/// The tag and the length of an item.
const ITEM_HEADER_BYTES: usize = 5;

impl Header {
    pub(super) fn encode(&self, buf: &mut Vec<u8>) {
        put_fixed(buf, self.store.get());
        put_fixed(buf, self.incarnation);
        put(buf, self.sequence);
    }
}

impl Item {
    pub(super) fn encode(&self, buf: &mut Vec<u8>) {
        let begin = buf.len();
        buf.extend_from_slice(&[0; ITEM_HEADER_BYTES]);
        buf[begin] = self.encode_fields(buf);
        let len = u32::try_from(buf.len() - begin - ITEM_HEADER_BYTES).expect("items are bounded");
        buf[begin + 1..begin + ITEM_HEADER_BYTES].copy_from_slice(&len.to_le_bytes());
    }

    /// Returns the tag.
    fn encode_fields(&self, buf: &mut Vec<u8>) -> u8 {
        match self {
            Self::Heartbeat(Heartbeat { is_stalled, accepts_quiescence, address, load }) => {
                let stalled = u64::from(*is_stalled) * IS_STALLED;
                put(buf, stalled + u64::from(*accepts_quiescence) * ACCEPTS_QUIESCENCE);
                put_bytes(buf, address.as_bytes());
                put(buf, load.leaders);
                put(buf, load.healthy_peers);
                put(buf, load.accepts_leaders.into());
                buf.push(SUPPORTS_EXTENSIONS);
                tag::HEARTBEAT
            }
            Self::Address(host, address) => {
                put(buf, host.0);
                put_bytes(buf, address.as_bytes());
                tag::ADDRESS
            }
            Self::WrongStore(known) => {
                put_fixed(buf, known.get());
                tag::WRONG_STORE
            }
            Self::Query { id, group, kind } => {
                put_fixed(buf, *id);
                put(buf, group.0);
                put_bytes(buf, kind.as_bytes());
                tag::QUERY
            }
            Self::QueryResponse { id, presence } => {
                let (state, cluster) = match *presence {
                    Presence::Absent => (0, 0),
                    Presence::Present(cluster) => (1, cluster),
                    Presence::Removed(cluster) => (2, cluster),
                    Presence::Deleted => (3, 0),
                    Presence::UnknownKind => (4, 0),
                };
                put_fixed(buf, *id);
                buf.push(state);
                put_fixed(buf, cluster);
                tag::QUERY_RESPONSE
            }
            Self::Question(id, question) => {
                put_fixed(buf, *id);
                question.encode(buf);
                tag::QUESTION
            }
            Self::Answer(id, answer) => {
                put_fixed(buf, *id);
                answer.encode(buf);
                tag::ANSWER
            }
            Self::Group(Route { group, cluster, from, to }, message) => {
                put(buf, group.0);
                put_fixed(buf, *cluster);
                put(buf, from.get());
                put(buf, to.get());
                message.encode(buf)
            }
        }
    }

    /// Returns `None` for an unknown tag. Trailing fields are ignored.
    fn decode(tag: u8, mut reader: Reader) -> Result<Option<Self>, DecodeError> {
        Ok(Some(match tag {
            tag::HEARTBEAT => {
                let flags = reader.number()?;
                Self::Heartbeat(Heartbeat {
                    is_stalled: flags & IS_STALLED != 0,
                    accepts_quiescence: flags & ACCEPTS_QUIESCENCE != 0,
                    address: reader.text()?,
                    load: load(&mut reader)?,
                })
            }
            tag::ADDRESS => Self::Address(HostId(reader.number()?), reader.text()?),
            tag::WRONG_STORE => Self::WrongStore(StoreId(fixed(&mut reader)?)),
            tag::QUERY => {
                let (id, group) = (fixed(&mut reader)?, GroupId(reader.number()?));
                Self::Query { id, group, kind: reader.text()? }
            }
            tag::QUERY_RESPONSE => {
                let id = fixed(&mut reader)?;
                let presence = match (reader.u8()?, fixed(&mut reader)?) {
                    (0, _) => Presence::Absent,
                    (1, cluster) => Presence::Present(cluster),
                    (2, cluster) => Presence::Removed(cluster),
                    (3, _) => Presence::Deleted,
                    (4, _) => Presence::UnknownKind,
                    (tag, _) => return Err(DecodeError::Tag { what: "group presence", tag }),
                };
                Self::QueryResponse { id, presence }
            }
            tag::RAFT..=tag::EXTENSION => {
                let (group, cluster) = (GroupId(reader.number()?), fixed(&mut reader)?);
                let (from, to) = (NodeId(reader.number()?), NodeId(reader.number()?));
                Self::Group(Route { group, cluster, from, to }, GroupMessage::decode(tag, reader)?)
            }
            tag::QUESTION => {
                let id = fixed(&mut reader)?;
                return Ok(Question::decode(&mut reader)?.map(|it| Self::Question(id, it)));
            }
            tag::ANSWER => {
                let id = fixed(&mut reader)?;
                return Ok(Answer::decode(&mut reader)?.map(|it| Self::Answer(id, it)));
            }
            _ => return Ok(None),
        }))
    }
}

impl GroupMessage {
    /// Returns the tag.
    fn encode(&self, buf: &mut Vec<u8>) -> u8 {
        match self {
            Self::Raft(message) => codec::encode(message, buf),
            Self::Hashes(hashes) => codec::encode_hashes(hashes, buf),
            Self::Extension(extension) => codec::encode_extension(extension, buf),
            Self::Quiesce(offer) | Self::QuiesceAck(offer) => {
                put(buf, offer.term.get());
                put_entry_id(buf, offer.last);
                put(buf, offer.serial);
            }
            Self::Wake(serial) | Self::WakeAck(serial) => put(buf, *serial),
            Self::Create(Invitation { kind, genesis, store }) => {
                put_bytes(buf, kind.as_bytes());
                put_membership(buf, genesis);
                put_fixed(buf, store.get());
            }
            Self::ToReceiver(id, frame) | Self::ToSender(id, frame) => {
                put_fixed(buf, *id);
                buf.extend_from_slice(frame);
            }
            Self::Missing | Self::Probe | Self::Removed | Self::Deleted | Self::Superseded => {}
        }
        match self {
            Self::Raft(_) => tag::RAFT,
            Self::Hashes(_) => tag::HASHES,
            Self::Extension(_) => tag::EXTENSION,
            Self::Quiesce(_) => tag::QUIESCE,
            Self::QuiesceAck(_) => tag::QUIESCE_ACK,
            Self::Wake(_) => tag::WAKE,
            Self::WakeAck(_) => tag::WAKE_ACK,
            Self::Missing => tag::MISSING,
            Self::Create(_) => tag::CREATE,
            Self::Probe => tag::PROBE,
            Self::Removed => tag::REMOVED,
            Self::Deleted => tag::DELETED,
            Self::Superseded => tag::SUPERSEDED,
            Self::ToReceiver(..) => tag::TO_RECEIVER,
            Self::ToSender(..) => tag::TO_SENDER,
        }
    }

    fn decode(tag: u8, mut reader: Reader) -> Result<Self, DecodeError> {
        Ok(match tag {
            tag::RAFT => Self::Raft(codec::decode(reader.0)?),
            tag::HASHES => Self::Hashes(codec::decode_hashes(reader.0)?),
            tag::EXTENSION => Self::Extension(codec::decode_extension(reader.0)?),
            tag::QUIESCE => Self::Quiesce(offer(&mut reader)?),
            tag::QUIESCE_ACK => Self::QuiesceAck(offer(&mut reader)?),
            tag::WAKE => Self::Wake(reader.number()?),
            tag::WAKE_ACK => Self::WakeAck(reader.number()?),
            tag::MISSING => Self::Missing,
            tag::CREATE => {
                let (kind, genesis) = (reader.text()?, Arc::new(reader.membership()?));
                Self::Create(Invitation { kind, genesis, store: StoreId(fixed(&mut reader)?) })
            }
            tag::PROBE => Self::Probe,
            tag::REMOVED => Self::Removed,
            tag::DELETED => Self::Deleted,
            tag::SUPERSEDED => Self::Superseded,
            tag::TO_RECEIVER => Self::ToReceiver(fixed(&mut reader)?, reader.0),
            tag::TO_SENDER => Self::ToSender(fixed(&mut reader)?, reader.0),
            tag => return Err(DecodeError::Tag { what: "group message type", tag }),
        })
    }
}

/// Decodes the items of a frame one at a time.
pub(crate) struct FrameReader {
    reader: Reader,
    /// Messages up to this size are copied. Their entries would otherwise keep the whole frame in
    /// memory, which no budget counts.
    copied_bytes_max: usize,
}

impl FrameReader {
    pub(crate) fn new(frame: Bytes) -> Result<(Header, Self), DecodeError> {
        let copied_bytes_max = COPIED_BYTES_MAX.max(frame.len() / 8 * 7);
        let mut reader = Reader(frame);
        let (store, incarnation) = (StoreId(fixed(&mut reader)?), fixed(&mut reader)?);
        let header = Header { store, incarnation, sequence: reader.number()? };
        Ok((header, Self { reader, copied_bytes_max }))
    }

    pub(crate) fn next_item(&mut self) -> Result<Option<Item>, DecodeError> {
        let reader = &mut self.reader;
        while !reader.0.is_empty() {
            let (tag, len) = (reader.u8()?, u32::from_le_bytes(reader.array()?) as usize);
            if reader.0.len() < len {
                return Err(DecodeError::Truncated);
            }
            let mut fields = reader.0.split_to(len);
            if tag == tag::RAFT && len <= self.copied_bytes_max {
                fields = Bytes::copy_from_slice(&fields);
            }
            if let Some(item) = Item::decode(tag, Reader(fields))? {
                return Ok(Some(item));
            }
        }
        Ok(None)
    }
}

fn put_fixed(buf: &mut Vec<u8>, number: u64) {
    buf.extend_from_slice(&number.to_le_bytes());
}

fn fixed(reader: &mut Reader) -> Result<u64, DecodeError> {
    reader.array().map(u64::from_le_bytes)
}

fn load(reader: &mut Reader) -> Result<Load, DecodeError> {
    let (leaders, healthy_peers) = (reader.number()?, reader.number()?);
    Ok(Load { leaders, healthy_peers, accepts_leaders: reader.number()? != 0 })
}

fn offer(reader: &mut Reader) -> Result<Offer, DecodeError> {
    Ok(Offer { term: Term(reader.number()?), last: reader.entry_id()?, serial: reader.number()? })
}

#[cfg(test)]
mod tests {
    use kontiki_raft::{Body, Proposal, ProposalId};

    use super::*;
    use crate::multi::{Placement, net::survey::Finding};

    const HEADER: Header = Header { store: StoreId(7), incarnation: u64::MAX, sequence: 300 };

    fn heartbeat() -> Heartbeat {
        let load = Load { leaders: 300, healthy_peers: 2, accepts_leaders: true };
        Heartbeat { is_stalled: true, accepts_quiescence: false, address: "a:1".into(), load }
    }

    /// Release 0.1.5 takes the sender of a shorter heartbeat for an old host.
    #[test]
    fn a_heartbeat_has_every_released_field() {
        let mut item = Vec::new();
        Item::Heartbeat(heartbeat()).encode(&mut item);
        assert_eq!(item, b"\x01\x0a\0\0\0\x01\x03a:1\xac\x02\x02\x01\x01");
    }

    fn items() -> Vec<Item> {
        let route = Route { group: GroupId(u64::MAX), cluster: 9, from: NodeId(1), to: NodeId(4) };
        let offer = Offer { term: Term(3), last: EntryId::new(200, 3), serial: 5 };
        let genesis = Arc::new(Membership::of_voters([(NodeId(1), "1"), (NodeId(2), "7")]));
        let messages = [
            GroupMessage::Raft(Message { term: Term(3), body: Body::ReadIndex { batch: 1 } }),
            GroupMessage::Hashes(Vec::new()),
            GroupMessage::Extension(Extension::default()),
            GroupMessage::Quiesce(offer),
            GroupMessage::QuiesceAck(offer),
            GroupMessage::Wake(1),
            GroupMessage::WakeAck(2),
            GroupMessage::Missing,
            GroupMessage::Create(Invitation { kind: "kv".into(), genesis, store: StoreId(3) }),
            GroupMessage::Probe,
            GroupMessage::Removed,
            GroupMessage::Deleted,
            GroupMessage::Superseded,
            GroupMessage::ToReceiver(1, Bytes::from_static(b"chunk")),
            GroupMessage::ToSender(2, Bytes::new()),
        ];
        let (group, host) = (GroupId(2), HostId(3));
        let placement = Placement {
            voters: vec![host, HostId(4)],
            learners: vec![],
            witnesses: vec![HostId(5)],
            leader: Some(host),
        };
        let mut items = vec![
            Item::Heartbeat(heartbeat()),
            Item::Question(1, Question::Locate(group)),
            Item::Question(2, Question::Replace { lost: host, kinds: vec!["kv".into()] }),
            Item::Question(3, Question::Forget { host, is_confirmed: true }),
            Item::Answer(1, Answer { peers: vec![host], finding: Finding::Placed(placement) }),
            Item::Answer(2, Answer { peers: vec![], finding: Finding::AlreadyPlaced(group, host) }),
            Item::Address(HostId(4), "b:2".into()),
            Item::WrongStore(StoreId(8)),
            Item::Query { id: 1, group: GroupId(2), kind: "kv".into() },
            Item::QueryResponse { id: 1, presence: Presence::Removed(6) },
        ];
        items.extend(messages.map(|message| Item::Group(route, message)));
        items
    }

    fn frame() -> Vec<u8> {
        let mut frame = Vec::new();
        HEADER.encode(&mut frame);
        items().iter().for_each(|item| item.encode(&mut frame));
        frame
    }

    fn decode(frame: &[u8]) -> Result<(Header, Vec<Item>), DecodeError> {
        let (header, mut reader) = FrameReader::new(Bytes::copy_from_slice(frame))?;
        let items = std::iter::from_fn(|| reader.next_item().transpose());
        Ok((header, items.collect::<Result<_, _>>()?))
    }

    #[test]
    fn frames_round_trip_and_unknown_items_are_skipped() {
        let mut frame = frame();
        frame.extend([200, 2, 0, 0, 0, 1, 2]);
        Item::WrongStore(StoreId(1)).encode(&mut frame);
        let expected = [items(), vec![Item::WrongStore(StoreId(1))]].concat();
        assert_eq!(decode(&frame), Ok((HEADER, expected)));
    }

    #[test]
    fn a_message_does_not_keep_a_larger_frame_in_memory() {
        let route = Route { group: GroupId(1), cluster: 9, from: NodeId(1), to: NodeId(2) };
        let command = Bytes::from(vec![0; 2 * COPIED_BYTES_MAX]);
        let body = Body::Propose(vec![Proposal { id: ProposalId(1), command, is_session: false }]);
        let item = Item::Group(route, GroupMessage::Raft(Message { term: Term(1), body }));
        for (count, is_copied) in [(1, false), (2, true)] {
            let mut frame = Vec::new();
            HEADER.encode(&mut frame);
            (0..count).for_each(|_| item.encode(&mut frame));
            let frame = Bytes::from(frame);
            let decoded = FrameReader::new(frame.clone()).unwrap().1.next_item().unwrap();
            assert_eq!((decoded.as_ref(), frame.is_unique()), (Some(&item), is_copied));
        }
    }

    #[test]
    fn truncated_or_altered_frames_never_panic() {
        let frame = frame();
        for at in 0..frame.len() {
            assert_ne!(decode(&frame[..at]), Ok((HEADER, items())));
            for value in [0, 1, 0x7F, 0x80, 0xFF] {
                let mut altered = frame.clone();
                altered[at] = value;
                drop(decode(&altered));
            }
        }
    }
}
