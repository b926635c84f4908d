//! Compares every kind of store file with its annotated hex dump in `golden/`. Also opens a fixture
//! of each released format, which must remain readable forever. `docs/internals/store-format.md`
//! specifies the format.
//!
//! A difference is a format change. To record an intended one:
//! `UPDATE_GOLDEN=1 cargo test -p kontiki-store --test it golden`.
#![expect(clippy::disallowed_methods, reason = "the test inspects the files directly")]

use std::{
    fs,
    path::{Path, PathBuf},
};

use kontiki_store::{
    CompactRequest, DeleteRangeRequest, PutRequest, RangeRequest, Request, Store, StoreOptions,
};
use kontiki_test_support::golden::{
    Field,
    Shown::{Hex, Nothing, Number, Text},
    check_files, render,
};

const STATE: [Field; 10] = [
    ("magic", 8, Text),
    ("small file version", 4, Number),
    ("content length", 4, Number),
    ("store version", 4, Number),
    ("epoch", 8, Number),
    ("secret", 8, Hex),
    ("durable: segment seq", 8, Number),
    ("durable: end offset", 8, Number),
    ("durable: frame seq", 8, Number),
    CRC,
];

const SEGMENT: [Field; 11] = [
    ("magic", 8, Text),
    ("version", 4, Number),
    ("salt", 4, Hex),
    ("epoch", 8, Number),
    ("seq", 8, Number),
    ("last seq", 8, Number),
    ("generation", 4, Number),
    ("zero", 4, Number),
    ("seq of the previous frame", 8, Number),
    ("zero", 4, Number),
    CRC,
];

const FRAME: [Field; 14] = [
    ("crc of bytes 8..len, seeded with the salt", 4, Hex),
    ("crc of bytes 8..72, seeded with the salt", 4, Hex),
    ("len", 4, Number),
    ("kind (1: batch, 2: rewritten)", 1, Number),
    ("version", 1, Number),
    ("zero", 2, Number),
    ("seq", 8, Number),
    ("durable seq", 8, Number),
    ("index", 8, Number),
    ("term", 8, Number),
    ("revision", 8, Number),
    ("compact revision", 8, Nothing),
    ("record count", 4, Number),
    ("trailer length", 4, Number),
];

const RECORD: [Field; 10] = [
    ("record: crc of the remaining bytes", 4, Hex),
    ("record: len", 4, Number),
    ("record: kind (1: put, 2: deletion)", 1, Number),
    ("record: zero", 3, Nothing),
    ("record: sub revision", 4, Number),
    ("record: main revision", 8, Number),
    ("record: create revision", 8, Number),
    ("record: version", 8, Number),
    ("record: lease", 8, Number),
    ("record: key length", 4, Number),
];

const CHECKPOINT: [Field; 11] = [
    ("magic", 8, Text),
    ("version", 4, Number),
    ("epoch", 8, Number),
    ("covers up to: segment seq", 8, Number),
    ("covers up to: end offset", 8, Number),
    ("covers up to: frame seq", 8, Number),
    ("index", 8, Number),
    ("term", 8, Number),
    ("revision", 8, Number),
    ("compact revision", 8, Number),
    CRC,
];

const BLOCK: [Field; 3] = [
    ("block: content length", 4, Number),
    ("block: key count (0 in the footer)", 4, Number),
    ("block: crc of len, count and content", 4, Hex),
];

const CRC: Field = ("crc of the preceding bytes", 4, Hex);

fn open(dir: &Path) -> Store {
    let options = StoreOptions { secret: 7, background: false, ..StoreOptions::default() };
    Store::open(dir, options).unwrap()
}

/// Writes a put, a batch with a put and a deletion, a compaction and another put, then closes.
fn write(dir: &Path) {
    let store = open(dir);
    let put = |key: &'static str, value: &'static str| {
        Request::Put(PutRequest { key: key.into(), value: value.into(), ..Default::default() })
    };
    let delete = Request::DeleteRange(DeleteRangeRequest {
        key: "hello".into(),
        ..DeleteRangeRequest::default()
    });
    let apply = |batch: &[(u64, u64, Request)]| {
        let upto = batch.last().map(|(index, term, _)| (*index, *term)).unwrap();
        assert!(store.apply(batch, upto).unwrap().iter().all(Result::is_ok));
        store.flush().unwrap();
    };
    apply(&[(3, 1, put("hello", "world"))]);
    apply(&[(4, 1, put("hello", "again")), (5, 1, delete)]);
    let compact = CompactRequest { revision: 3, physical: false };
    apply(&[(6, 2, Request::Compact(compact))]);
    while store.compact_step().unwrap() {}
    apply(&[(7, 2, put("key", "value"))]);
    store.close().unwrap();
}

const SEGMENT_NAME: &str = "00000001-0000000000000001-00000000.seg";
const CHECKPOINT_NAME: &str = "00000001-0000000000000004.ck";
const FILES: [&str; 3] = ["STATE", SEGMENT_NAME, CHECKPOINT_NAME];

/// Returns the name and annotated bytes of each example.
fn examples(dir: &Path) -> Vec<(&'static str, String)> {
    let read = |name: &str| fs::read(dir.join(name)).unwrap();
    let record = |key, value| {
        [&RECORD[..], &[("record: key", key, Text), ("record: value", value, Text)]].concat()
    };
    let segment = read(SEGMENT_NAME);
    let (header, mut rest) = segment.split_at(64);
    let mut frames = Vec::new();
    while let Some(len) = rest.get(8..12) {
        let len = usize::try_from(u32::from_le_bytes(len.try_into().unwrap())).unwrap();
        let (frame, after) = rest.split_at(len);
        frames.push(frame);
        rest = after;
    }
    let [first, second, third, _] = frames[..] else { panic!("{} frames", frames.len()) };
    let padding = |len| [("padding", len, Nothing)];
    let checkpoint = read(CHECKPOINT_NAME);
    let (checkpoint_header, blocks) = checkpoint.split_at(80);
    let content = usize::from(blocks[0]);
    let (block, footer) = blocks.split_at(12 + content);
    let entries = [("two keys", content, Nothing)];
    let segments = [("key count and segment list", footer.len() - 12, Nothing)];
    vec![
        ("state", render(&read("STATE"), &STATE)),
        ("segment header", render(header, &SEGMENT)),
        ("frame", render(first, &[&FRAME[..], &record(5, 5), &padding(2)].concat())),
        (
            "batch",
            render(second, &[&FRAME[..], &record(5, 5), &record(5, 0), &padding(1)].concat()),
        ),
        ("position", render(third, &FRAME)),
        ("checkpoint header", render(checkpoint_header, &CHECKPOINT)),
        ("checkpoint block", render(block, &[&BLOCK[..], &entries].concat())),
        ("checkpoint footer", render(footer, &[&BLOCK[..], &segments].concat())),
    ]
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn fixture() -> PathBuf {
    root().join("tests/fixtures/format-2")
}

#[test]
fn the_format_matches_the_golden_files() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path());
    check_files(&root().join("tests/it/golden"), &examples(dir.path()));
    if kontiki_test_support::golden::is_update() {
        fs::create_dir_all(fixture()).unwrap();
        for name in FILES {
            fs::copy(dir.path().join(name), fixture().join(name)).unwrap();
        }
    }
}

/// Opens a store written by an earlier build, with and without its checkpoint.
#[test]
fn a_store_of_format_2_opens() {
    for names in [&FILES[..], &FILES[..2]] {
        let dir = tempfile::tempdir().unwrap();
        for name in names {
            fs::copy(fixture().join(name), dir.path().join(name)).unwrap();
        }
        let store = open(dir.path());
        assert_eq!((store.applied(), store.durable_applied()), ((7, 2), 7));
        assert_eq!((store.revision(), store.compact_revision()), (5, 3));
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let now = store.range(&all).unwrap();
        assert_eq!((&now.kvs[0].key[..], &now.kvs[0].value[..]), (&b"key"[..], &b"value"[..]));
        let then = store.range(&RangeRequest { revision: 3, ..all }).unwrap();
        assert_eq!((&then.kvs[0].key[..], &then.kvs[0].value[..]), (&b"hello"[..], &b"again"[..]));
    }
}
