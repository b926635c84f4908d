//! Compares every kind of record with its annotated hex dump in `golden/`.
//! `docs/internals/log-format.md` specifies the format.
//!
//! A difference is a format change, which would make existing logs unreadable. To record an
//! intended change: `UPDATE_GOLDEN=1 cargo test -p kontiki-log --test it golden`.

use std::{fs, io::Write as _, path::Path, sync::Arc};

use kontiki_disk::{Disk, RealDisk, sim::SimDisk};
use kontiki_log::{IdentityRequest, KnownPeers, Log, LogOptions, Snapshots};
use kontiki_raft::{
    Bytes, Entry, EntryId, HardState, Index, Membership, NodeId, Payload, SnapshotMeta, StoreId,
    Term, WriteBatch,
};
use kontiki_test_support::golden::{
    Field,
    Shown::{Hex, Nothing, Number, Text},
    check_files, render,
};

const SEGMENT: [Field; 13] = [
    ("magic", 8, Text),
    ("version", 4, Number),
    ("salt", 4, Hex),
    ("segment number", 8, Number),
    ("file length", 8, Number),
    ("previous record: seq", 8, Number),
    ("previous record: crc", 4, Hex),
    ("zero", 4, Number),
    ("store", 8, Hex),
    ("previous entry: index", 8, Number),
    ("previous entry: term", 8, Number),
    ("hard state: term, vote, commit", 24, Nothing),
    CRC,
];

const RECORD: [Field; 14] = [
    ("len", 4, Number),
    ("crc, seeded with the previous crc", 4, Hex),
    ("seq", 8, Number),
    ("index of the first entry", 8, Number),
    ("hard state: term", 8, Number),
    ("hard state: vote", 8, Number),
    ("hard state: commit", 8, Number),
    ("entry count", 4, Number),
    ("group", 4, Number),
    ("kind", 1, Number),
    ("flags (1: new hard state)", 1, Number),
    ("mask", 1, Number),
    ("version", 1, Number),
    ("header crc, seeded with the salt", 4, Hex),
];

const END_MARKER: [Field; 7] = [
    ("magic", 8, Text),
    ("store", 8, Hex),
    ("segment number", 4, Number),
    ("offset of the next record", 8, Number),
    ("seq of the last record", 8, Number),
    ("index of the last entry", 8, Number),
    CRC,
];

const ENTRY: [Field; 6] = [
    ("entry: data length", 4, Number),
    ("entry: data crc", 4, Hex),
    ("entry: term", 8, Number),
    ("entry: kind", 1, Number),
    ("entry: zero", 3, Nothing),
    ("entry: crc of index and header", 4, Hex),
];

const START: [Field; 5] = [
    ("log starts after: index", 8, Number),
    ("log starts after: term", 8, Number),
    ("membership entry: index", 8, Number),
    ("membership entry: term", 8, Number),
    ("membership length", 4, Number),
];

const MEMBERSHIP: [Field; 10] = [
    ("membership: version", 1, Number),
    ("membership: next id", 8, Number),
    ("membership: member count", 4, Number),
    ("member: id", 8, Number),
    ("member: role", 1, Number),
    ("member: store is known", 1, Number),
    ("member: store", 8, Number),
    ("member: address length", 4, Number),
    ("member: address", 4, Text),
    ("member: context length", 4, Number),
];

const NO_OUTGOING: Field = ("membership: outgoing voter count", 4, Number);

const SMALL_FILE: [Field; 3] =
    [("magic", 8, Text), ("version", 4, Number), ("content length", 4, Number)];

const SNAPSHOT: [Field; 6] = [
    ("magic", 8, Text),
    ("version", 4, Number),
    ("chunk size", 4, Number),
    ("last included entry: index", 8, Number),
    ("last included entry: term", 8, Number),
    ("membership length", 4, Number),
];

const CHUNK: [Field; 2] =
    [("chunk: data length", 4, Number), ("chunk: crc of position, length and data", 4, Hex)];

const SNAPSHOT_END: [Field; 5] = [
    ("trailer magic", 8, Text),
    ("chunk count", 8, Number),
    ("total chunk length", 8, Number),
    ("crc of all chunk crcs", 4, Hex),
    ("trailer crc, seeded with the header crc", 4, Hex),
];

const CRC: Field = ("crc of the preceding bytes", 4, Hex);

fn entry(index: u64, payload: Payload) -> Entry {
    Entry::new(EntryId::new(index, 5), payload)
}

fn command(bytes: &[u8]) -> Payload {
    Payload::Command(Bytes::copy_from_slice(bytes))
}

fn open(dir: &Path) -> Log {
    open_on(Arc::new(RealDisk), dir)
}

fn open_on(disk: Arc<dyn Disk>, dir: &Path) -> Log {
    let request = IdentityRequest {
        cluster: 0xC1,
        node: NodeId(1),
        genesis: Membership::of_voters([(NodeId(1), "n1:1")]),
        new_store: StoreId(0x5701),
    };
    let options =
        LogOptions { segment_bytes: 8 << 10, spares: 3, seed: 7, ..LogOptions::default() };
    Log::open(disk, dir, &request, options).expect("open the log").0
}

/// Writes a log with a record of every kind. Returns the contents of its first two segments, which
/// the log has since removed.
fn write(dir: &Path) -> [Vec<u8>; 2] {
    let membership = Membership::of_voters([(NodeId(1), "n1:1")]);
    let mut log = open(dir);
    while log.spares().fill().expect("preallocate") {} // avoids the reserve for votes
    let hard_state = |term, vote, commit| {
        Some(HardState { term: Term(term), voted_for: Some(NodeId(vote)), commit: Index(commit) })
    };
    let meta = SnapshotMeta { last: EntryId::new(9, 5), membership: Arc::new(membership.clone()) };
    let write_batch = |log: &mut Log, batch| {
        log.write(vec![batch]).expect("no I/O error");
        log.sync().expect("no I/O error");
    };
    let mut write = |hard_state, entries| {
        write_batch(&mut log, WriteBatch { hard_state, entries, ..WriteBatch::default() });
    };
    write(hard_state(5, 1, 0), Vec::new());
    write(
        hard_state(5, 1, 1),
        vec![entry(1, Payload::Blank), entry(2, command(b"put hello world"))],
    );
    write(None, vec![entry(3, Payload::Membership(Arc::new(membership)))]);
    write(None, vec![entry(4, command(&[0; 40]))]); // masked, or its last word would be zero
    write(None, vec![entry(5, command(&[b'x'; 3600]))]); // does not fit into the first segment
    let read = |number| {
        fs::read(dir.join(format!("wal/000000000000000{number}.wal"))).expect("read the file")
    };
    let first = read(1);
    log.purge(EntryId::new(4, 5)).expect("no I/O error");
    let second = read(2);
    let reset = WriteBatch {
        reset_to: Some(meta),
        entries: vec![entry(10, Payload::Session(Bytes::from_static(b"open")))],
        ..WriteBatch::default()
    };
    write_batch(&mut log, reset);
    log.record_end().expect("no I/O error");

    let mut peers = KnownPeers::open(Arc::new(RealDisk), dir).expect("open an empty directory");
    peers.get_or_record(NodeId(2), StoreId(0x5702)).expect("no I/O error");
    [first, second]
}

/// The records of a segment.
fn records(segment: &[u8]) -> Vec<&[u8]> {
    let mut records = Vec::new();
    let mut rest = &segment[4096..];
    loop {
        let len: [u8; 4] = rest[..4].try_into().expect("four bytes");
        let len = usize::try_from(u32::from_le_bytes(len)).expect("the value is in range");
        if len == 0 {
            return records;
        }
        let (record, after) = rest.split_at(len);
        records.push(record);
        rest = after;
    }
}

/// Returns the name and annotated bytes of each example.
fn examples() -> Vec<(&'static str, String)> {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let [first, second] = write(dir.path());
    let read = |name: &str| fs::read(dir.path().join(name)).expect("read the file");
    let third = read("wal/0000000000000003.wal");
    let mut examples = first_segment(&first);
    examples.extend(later_segments(&second, &third));
    examples.extend(damage(&first));
    examples.extend(recycled());
    let membership = [&MEMBERSHIP[..], &[NO_OUTGOING]].concat();
    let identity = [("cluster", 8, Hex), ("node", 8, Number), ("store", 8, Hex)];
    examples.push((
        "identity",
        render(&read("identity"), &[&SMALL_FILE[..], &identity, &membership, &[CRC]].concat()),
    ));
    let peer = [("node", 8, Number), ("store", 8, Hex)];
    examples.push(("peers", render(&read("peers"), &[&SMALL_FILE[..], &peer, &[CRC]].concat())));
    examples.push(("end-marker", render(&read("wal/spare-end"), &END_MARKER)));
    let chunk = |len| [CHUNK[0], CHUNK[1], ("chunk: data", len, Text)];
    let chunks = [chunk(8), chunk(3)].concat();
    examples.push((
        "snapshot",
        render(
            &snapshot(dir.path()),
            &[&SNAPSHOT[..], &membership, &[CRC], &chunks, &SNAPSHOT_END].concat(),
        ),
    ));
    examples
}

const fn padding(len: usize) -> Field {
    ("padding", len, Nothing)
}

fn first_segment(first: &[u8]) -> Vec<(&'static str, String)> {
    let [vote, entries, membership, masked, seal] = records(first)[..] else {
        panic!("five records in the first segment")
    };
    let data = [("entry: data", 15, Text), ("zero", 1, Nothing)];
    let membership_fields = [&ENTRY[..], &MEMBERSHIP, &[NO_OUTGOING, padding(57)]].concat();
    let masked_fields = [("masked entry of 40 zero bytes", 64, Nothing)];
    vec![
        ("segment header", render(&first[..100], &SEGMENT)),
        ("hard state", render(vote, &RECORD)),
        ("entries", render(entries, &[&RECORD[..], &ENTRY, &ENTRY, &data].concat())),
        ("membership entry", render(membership, &[&RECORD[..], &membership_fields].concat())),
        ("masked entries", render(masked, &[&RECORD[..], &masked_fields].concat())),
        ("seal", render(seal, &RECORD)),
    ]
}

fn later_segments(second: &[u8], third: &[u8]) -> Vec<(&'static str, String)> {
    let start = [&RECORD[..], &START, &MEMBERSHIP, &[NO_OUTGOING]].concat();
    let data = [("entry: data", 4, Text), ("zero", 4, Nothing), padding(8)];
    let reset = [&start[..], &[("zero", 5, Nothing)], &ENTRY, &data].concat();
    vec![
        ("start", render(records(second)[1], &[&start[..], &[padding(45)]].concat())),
        ("reset", render(records(third)[0], &reset)),
    ]
}

/// Returns the examples that result from corrupting entry 3 in the first segment.
fn damage(first: &[u8]) -> Vec<(&'static str, String)> {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    write(dir.path());
    let wal = dir.path().join("wal");
    fs::remove_dir_all(&wal).expect("remove the segment directory");
    fs::create_dir(&wal).expect("recreate the segment directory");
    let path = wal.join("0000000000000001.wal");
    let mut damaged = first.to_vec();
    let third = 4096 + 64 + 128;
    damaged[third + 100] ^= 1;
    fs::write(&path, damaged).expect("write the corrupt segment");
    drop(open(dir.path()));
    let left = fs::read(&path).expect("read the rebuilt segment");
    let marker = fs::read(dir.path().join("damaged")).expect("read the file");
    let range = [("first index", 8, Number), ("last index", 8, Number), ("stage", 1, Number)];
    vec![
        ("cut", render(records(&left)[2], &RECORD)),
        ("damaged", render(&marker, &[&SMALL_FILE[..], &range, &[CRC]].concat())),
    ]
}

/// Returns the header and the table of segment 4, which overwrites segment 2.
fn recycled() -> Vec<(&'static str, String)> {
    let disk = SimDisk::new();
    let dir = Path::new("/n1");
    let mut log = open_on(Arc::new(disk.clone()), dir);
    log.recycling_gate().open();
    for index in 1..=4 {
        let entries = vec![entry(index, command(&[b'x'; 2500]))];
        log.write([WriteBatch { entries, ..WriteBatch::default() }]).expect("no I/O error");
        log.purge(EntryId::new(index, 5)).expect("no I/O error");
        while log.spares().fill().expect("no I/O error") {}
    }
    let segment = disk.content(&dir.join("wal").join("0000000000000004.wal"));
    let mut header = SEGMENT;
    header[4] = ("file length without the table", 8, Number);
    header[7] = ("crc of the table", 4, Hex);
    let table = [
        &[("sectors of the header: never hidden", 64, Nothing)][..],
        &[("old last word of a sector", 8, Text); 5],
        &[("sectors of zeros: never hidden", 24, Nothing)],
    ];
    vec![
        ("recycled header", render(&segment[..100], &header)),
        ("sector table", render(&segment[8192..], &table.concat())),
    ]
}

/// A snapshot with two chunks.
fn snapshot(dir: &Path) -> Vec<u8> {
    let snapshots =
        Snapshots::open_with_chunks(Arc::new(RealDisk), dir, 8).expect("open an empty directory");
    let membership = Arc::new(Membership::of_voters([(NodeId(1), "n1:1")]));
    let meta = SnapshotMeta { last: EntryId::new(9, 5), membership };
    let mut writer = snapshots.begin(&meta).expect("no I/O error");
    writer.write_all(b"hello world").expect("no I/O error");
    writer.finish().expect("no I/O error");
    let name = "snapshot/0000000000000009-0000000000000005.snap";
    fs::read(dir.join(name)).expect("read the file")
}

#[test]
fn the_format_matches_the_golden_files() {
    check_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/golden"), &examples());
}
