//! Small commands that write or return far more than their own size.

use std::{path::Path, sync::Arc};

use kontiki_store::{
    OpenError, Outcome, PutRequest, ReadBounds, Request, RequestOp, Response, ResponseOp, Store,
    StoreCommand, StoreOptions,
};

use crate::support::{
    self, apply_put,
    disk::{DiskExt, MemoryDisk},
    put, quiet,
    rng::Rng,
    txn,
};

const KEYS: u64 = 8;
const LAST: u64 = KEYS + 34;

fn open(disk: &MemoryDisk) -> Result<Store, OpenError> {
    let options = StoreOptions { pending_bytes_max: 10_000, segment_bytes: 30_000, ..quiet() };
    Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), options)
}

fn touch_all(template: &PutRequest) -> Request {
    let touch =
        |n: u64| RequestOp::Put(PutRequest { key: n.to_string().into(), ..template.clone() });
    Request::Txn(txn((0..KEYS).map(touch).collect()))
}

/// Puts 8 kB of values, then copies them all with each further command.
fn log() -> Vec<(u64, u64, Request)> {
    let request = |n: u64| match n {
        ..KEYS => Request::Put(put(&n.to_string(), &"v".repeat(1000))),
        _ => touch_all(&PutRequest { ignore_value: true, ..PutRequest::default() }),
    };
    (0..LAST).map(|n| (n + 1, 1, request(n))).collect()
}

#[test]
fn a_large_batch_is_flushed_while_it_is_applied() {
    let store = open(&MemoryDisk::default()).unwrap();
    let results = store.apply(&log(), (LAST, 1)).unwrap();
    assert!(LAST - store.durable_applied() <= 2, "durable up to {}", store.durable_applied());
    let reference = support::store();
    for ((_, _, request), result) in log().iter().zip(results) {
        assert_eq!(result.unwrap(), support::apply(&reference, request).unwrap());
    }
}

#[test]
fn a_large_batch_resumes_after_a_crash_at_any_point() {
    let (log, complete, mut rng) = (log(), MemoryDisk::default(), Rng::new(1));
    let reference = open(&complete).unwrap();
    reference.apply(&log, (LAST, 1)).unwrap();
    for call in 0..complete.calls() {
        let disk = MemoryDisk::default();
        disk.fail_after(call);
        drop(open(&disk).map(|store| store.apply(&log, (LAST, 1))));
        let store = open(&disk.crash_randomly(&mut rng)).unwrap();
        store.apply(&log[usize::try_from(store.applied().0).unwrap()..], (LAST, 1)).unwrap();
        assert_eq!(store.hash_kv(0).unwrap(), reference.hash_kv(0).unwrap(), "call {call}");
    }
}

#[test]
fn large_previous_values_are_not_held_in_results() {
    for (ignore_value, ignore_lease) in [(true, false), (false, true)] {
        let (store, value) = (support::store(), "v".repeat(100_000));
        for n in 0..KEYS {
            apply_put(&store, &n.to_string(), &value);
        }
        let template = PutRequest { prev_kv: true, ignore_value, ignore_lease, ..put("", "") };
        let batch = [(LAST, 1, StoreCommand::Request(touch_all(&template)))];
        let outcome = store.apply_commands(&batch, (LAST, 1)).unwrap().remove(0);
        let Ok(Outcome::Unread(unread)) = outcome else { panic!("the values were copied") };
        let Ok(Response::Txn(response)) = unread.read(ReadBounds::NONE) else { panic!() };
        for op in response.responses {
            let ResponseOp::Put(put) = op else { panic!() };
            assert!(put.prev_kv.is_some_and(|kv| kv.version == 1 && kv.value == value));
        }
    }
}

/// A frame header that claims 2 GiB is accepted, so the restore fails only at the end of input.
#[test]
fn restore_accepts_frames_above_one_gibibyte() {
    const SEGMENT: usize = 53;
    const FRAME: usize = SEGMENT + 64 + 8;
    let (store, mut snapshot) = (support::store(), Vec::new());
    apply_put(&store, "k", "v");
    store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
    let salt = u32::from_le_bytes(snapshot[SEGMENT + 12..][..4].try_into().unwrap());
    snapshot[FRAME - 8..FRAME].copy_from_slice(&(2_u64 << 30).to_le_bytes());
    snapshot[FRAME + 8..][..4].copy_from_slice(&(2_u32 << 30).to_le_bytes());
    let crc = crc32c::crc32c_append(salt, &snapshot[FRAME + 8..FRAME + 72]);
    snapshot[FRAME + 4..][..4].copy_from_slice(&crc.to_le_bytes());
    let result = store.restore((1, 1), &mut &snapshot[..]);
    assert!(matches!(result, Err(kontiki_store::RestoreError::Truncated)), "{result:?}");
}

#[test]
fn long_keys_do_not_inflate_checkpoint_blocks() {
    let disk = MemoryDisk::default();
    let store = open(&disk).unwrap();
    for n in 0..KEYS {
        apply_put(&store, &n.to_string().repeat(200_000), "");
    }
    store.close().unwrap();
    let checkpoint = disk.bytes(Path::new("/kv/00000001-0000000000000008.ck"));
    let first_block_len = u32::from_le_bytes(checkpoint[80..84].try_into().unwrap());
    assert!(first_block_len < 500_000, "{first_block_len}");
    assert_eq!(open(&disk).unwrap().key_count(), 8);
}
