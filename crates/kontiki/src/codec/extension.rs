//! Encoding of an [`Extension`].
//!
//! ```text
//!   version │ kind 12 │ term │ count │ { tag │ length │ fields } …
//! ```
//!
//! Later versions may add items, flags, and fields at the end of an item. The decoder skips them.

use std::{mem::discriminant, time::Duration};

use kontiki_raft::{
    Bytes, CopyReport, Extension, ExtensionItem, HealthReport, Index, NodeId, ReadMode,
    ReadRequest, Round, Term,
};

use super::{DecodeError, Reader, VERSION, put, put_bytes, put_entry_id, put_len, tag};

mod item {
    pub(super) const HEALTH: u64 = 1;
    pub(super) const COPIES: u64 = 2;
    pub(super) const REQUEST_REPORTS: u64 = 3;
    pub(super) const READ: u64 = 4;
    pub(super) const CAN_COMMIT: u64 = 5;
    pub(super) const DURABLE: u64 = 6;
    pub(super) const READ_AT: u64 = 7;
}

mod flag {
    pub(super) const LOG_CORRUPT: u64 = 1;
    pub(super) const STATE_CORRUPT: u64 = 2;
    pub(super) const NEEDS_SNAPSHOT: u64 = 4;
    pub(super) const FULL: u64 = 8;
    pub(super) const STALLED: u64 = 16;
    pub(super) const REQUIRES_TWO_COPIES: u64 = 32;
    pub(super) const STATE_STALLED: u64 = 64;
}

/// Appends the encoding of `extension` to `buf`, for use by custom transports.
pub fn encode_extension(extension: &Extension, buf: &mut Vec<u8>) {
    buf.extend_from_slice(&[VERSION, tag::EXTENSION]);
    put(buf, extension.term.get());
    put_len(buf, extension.items.len());
    let mut fields = Vec::new();
    for item in &extension.items {
        fields.clear();
        put(buf, put_item(&mut fields, item));
        put_bytes(buf, &fields);
    }
}

/// Returns the tag.
fn put_item(buf: &mut Vec<u8>, item: &ExtensionItem) -> u64 {
    match item {
        ExtensionItem::Health(report) => {
            put_health(buf, report);
            item::HEALTH
        }
        ExtensionItem::Copies(report) => {
            put(buf, report.confirmed.get());
            put_ids(buf, &report.behind);
            item::COPIES
        }
        ExtensionItem::RequestReports => item::REQUEST_REPORTS,
        ExtensionItem::Read(request) => {
            buf.extend_from_slice(&request.batch.to_le_bytes());
            put(buf, request.received.get());
            buf.push(u8::from(request.mode == ReadMode::Lease));
            item::READ
        }
        ExtensionItem::CanCommit => item::CAN_COMMIT,
        ExtensionItem::Durable(index) => {
            put(buf, index.get());
            item::DURABLE
        }
        ExtensionItem::ReadAt { batch, index } => {
            buf.extend_from_slice(&batch.to_le_bytes());
            put(buf, index.get());
            item::READ_AT
        }
        _ => unreachable!("the codec must support every item of the core: {item:?}"),
    }
}

fn put_health(buf: &mut Vec<u8>, report: &HealthReport) {
    let flags = [
        (report.is_log_corrupt, flag::LOG_CORRUPT),
        (report.is_state_corrupt, flag::STATE_CORRUPT),
        (report.needs_snapshot, flag::NEEDS_SNAPSHOT),
        (report.is_full, flag::FULL),
        (report.is_stalled, flag::STALLED),
        (report.is_state_stalled, flag::STATE_STALLED),
        (report.requires_two_copies, flag::REQUIRES_TWO_COPIES),
    ];
    put(buf, flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum());
    buf.extend_from_slice(&report.incarnation.to_le_bytes());
    put(buf, report.round.get());
    buf.push(u8::from(report.echo.is_some()));
    if let Some((incarnation, round)) = report.echo {
        buf.extend_from_slice(&incarnation.to_le_bytes());
        put(buf, round.get());
    }
    put(buf, report.applied.get());
    put_entry_id(buf, report.last);
    put_ids(buf, &report.reachable);
    put_micros(buf, report.echo_delay);
    put_micros(buf, report.sync_time);
    put_len(buf, report.round_trips.len());
    for &(peer, time) in &report.round_trips {
        put(buf, peer.get());
        put_micros(buf, time);
    }
}

fn put_micros(buf: &mut Vec<u8>, time: Duration) {
    put(buf, u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
}

fn put_ids(buf: &mut Vec<u8>, ids: &[NodeId]) {
    put_len(buf, ids.len());
    ids.iter().for_each(|id| put(buf, id.get()));
}

/// Whether `bytes` encodes an extension instead of a Raft message.
pub(crate) fn is_extension(bytes: &[u8]) -> bool {
    bytes.starts_with(&[VERSION, tag::EXTENSION])
}

/// Decodes the output of [`encode_extension`], without the items that this version does not know.
///
/// # Errors
///
/// Fails if `bytes` is not exactly one valid extension.
pub fn decode_extension(bytes: Bytes) -> Result<Extension, DecodeError> {
    let mut reader = Reader::after_header(bytes, tag::EXTENSION, "extension message type")?;
    let term = Term(reader.number()?);
    let mut items = Vec::new();
    for _ in 0..reader.number()? {
        let tag = reader.number()?;
        let item = read_item(tag, &mut Reader(reader.bytes()?))?;
        // A sender never repeats an item, and decoded items are larger than encoded ones.
        let is_repeated =
            |new: &ExtensionItem| items.iter().any(|it| discriminant(it) == discriminant(new));
        let item = item.filter(|item| !is_repeated(item));
        items.extend(item);
    }
    reader.finish()?;
    Ok(Extension::new(term, items))
}

fn read_item(tag: u64, reader: &mut Reader) -> Result<Option<ExtensionItem>, DecodeError> {
    Ok(Some(match tag {
        item::HEALTH => ExtensionItem::Health(read_health(reader)?),
        item::COPIES => {
            let mut report = CopyReport::default();
            report.confirmed = Index(reader.number()?);
            report.behind = read_ids(reader)?;
            ExtensionItem::Copies(report)
        }
        item::REQUEST_REPORTS => ExtensionItem::RequestReports,
        item::READ => {
            let mut request = ReadRequest::default();
            request.batch = u64::from_le_bytes(reader.array()?);
            request.received = Index(reader.number()?);
            request.mode = if reader.bool()? { ReadMode::Lease } else { ReadMode::ReadIndex };
            ExtensionItem::Read(request)
        }
        item::CAN_COMMIT => ExtensionItem::CanCommit,
        item::DURABLE => ExtensionItem::Durable(Index(reader.number()?)),
        item::READ_AT => {
            let batch = u64::from_le_bytes(reader.array()?);
            ExtensionItem::ReadAt { batch, index: Index(reader.number()?) }
        }
        _ => return Ok(None),
    }))
}

fn read_health(reader: &mut Reader) -> Result<HealthReport, DecodeError> {
    let flags = reader.number()?;
    let mut report = HealthReport::default();
    report.is_log_corrupt = flags & flag::LOG_CORRUPT != 0;
    report.is_state_corrupt = flags & flag::STATE_CORRUPT != 0;
    report.needs_snapshot = flags & flag::NEEDS_SNAPSHOT != 0;
    report.is_full = flags & flag::FULL != 0;
    report.is_stalled = flags & flag::STALLED != 0;
    report.is_state_stalled = flags & flag::STATE_STALLED != 0;
    report.requires_two_copies = flags & flag::REQUIRES_TWO_COPIES != 0;
    report.incarnation = u64::from_le_bytes(reader.array()?);
    report.round = Round(reader.number()?);
    if reader.bool()? {
        report.echo = Some((u64::from_le_bytes(reader.array()?), Round(reader.number()?)));
    }
    report.applied = Index(reader.number()?);
    report.last = reader.entry_id()?;
    report.reachable = read_ids(reader)?;
    report.echo_delay = read_micros(reader)?;
    report.sync_time = read_micros(reader)?;
    report.round_trips = reader.list(|it| Ok((NodeId(it.number()?), read_micros(it)?)))?;
    Ok(report)
}

fn read_micros(reader: &mut Reader) -> Result<Duration, DecodeError> {
    reader.number().map(Duration::from_micros)
}

fn read_ids(reader: &mut Reader) -> Result<Vec<NodeId>, DecodeError> {
    reader.list(|reader| reader.number().map(NodeId))
}

#[cfg(test)]
mod tests {
    use kontiki_raft::EntryId;

    use super::*;

    fn encoded(extension: &Extension) -> Vec<u8> {
        let mut buf = Vec::new();
        encode_extension(extension, &mut buf);
        buf
    }

    fn sample() -> Extension {
        let mut health = HealthReport::default();
        health.incarnation = u64::MAX;
        health.round = Round(300);
        health.echo = Some((7, Round(200)));
        health.applied = Index(4);
        health.last = EntryId::new(5, 2);
        health.is_state_corrupt = true;
        health.is_stalled = true;
        health.is_state_stalled = true;
        health.reachable = vec![NodeId(1), NodeId(3)];
        health.echo_delay = Duration::from_millis(400);
        health.sync_time = Duration::from_micros(1_500);
        health.round_trips = vec![(NodeId(3), Duration::from_millis(50))];
        let mut copies = CopyReport::default();
        copies.confirmed = Index(3);
        copies.behind = vec![NodeId(3)];
        let mut read = ReadRequest::default();
        read.batch = u64::MAX / 2;
        read.received = Index(5);
        read.mode = ReadMode::Lease;
        let items = vec![
            ExtensionItem::Read(read),
            ExtensionItem::Health(health),
            ExtensionItem::Copies(copies),
            ExtensionItem::RequestReports,
            ExtensionItem::CanCommit,
            ExtensionItem::Durable(Index(300)),
            ExtensionItem::ReadAt { batch: u64::MAX / 2, index: Index(299) },
        ];
        Extension::new(Term(2), items)
    }

    #[test]
    fn an_extension_round_trips_and_no_prefix_of_it_decodes() {
        let bytes = Bytes::from(encoded(&sample()));
        assert_eq!(decode_extension(bytes.clone()), Ok(sample()));
        for len in 0..bytes.len() {
            assert!(decode_extension(bytes.slice(..len)).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn unknown_items_and_fields_are_skipped() {
        let unknown_item = [99, 2, 0xff, 0xff];
        let longer_copies = [2, 3, 5, 0, 0xff];
        let bytes = [&[VERSION, tag::EXTENSION, 1, 2][..], &unknown_item, &longer_copies].concat();
        let mut copies = CopyReport::default();
        copies.confirmed = Index(5);
        let expected = Extension::new(Term(1), vec![ExtensionItem::Copies(copies)]);
        assert_eq!(decode_extension(bytes.into()), Ok(expected));
    }
}
