//! Reads that are large, slow or canceled.

use std::cell::Cell;

use kontiki_store::{
    RangeRequest, ReadBounds, RequestOp, Store, StoreError, StoreOptions, TxnRequest,
};

use crate::support::{apply_put, quiet, range, read, store};

const LARGE: usize = 1 << 20;

/// Returns a store with 1 MiB values and the given cache size.
fn large_values(count: usize, value_cache_bytes: usize) -> Store {
    let store = Store::in_memory(StoreOptions { value_cache_bytes, ..quiet() }).unwrap();
    for number in 0..count {
        apply_put(&store, &format!("{number:03}"), &"v".repeat(LARGE));
    }
    store.flush().unwrap();
    store
}

fn all() -> RangeRequest {
    range("\0", "\0")
}

/// Returns a transaction that reads all keys `times` times.
fn repeated_ranges(times: usize) -> TxnRequest {
    TxnRequest { success: vec![RequestOp::Range(all()); times], ..TxnRequest::default() }
}

/// Writers can take the lock between steps. A step copies at most one of these values, although it
/// may visit hundreds of keys.
#[test]
fn a_step_is_measured_in_bytes() {
    let store = large_values(20, usize::MAX);
    let steps = Cell::new(0);
    let is_wanted = || {
        steps.set(steps.get() + 1);
        true
    };
    let bounds = ReadBounds { is_wanted: &is_wanted, ..ReadBounds::NONE };
    assert_eq!(store.range_within(&all(), bounds).unwrap(), read(&store, &all()));
    assert!(20 <= steps.get(), "{} steps", steps.get());
    steps.set(0);
    let response = store.txn_read_within(&repeated_ranges(3), bounds).unwrap();
    assert_eq!(response, store.txn_read_within(&repeated_ranges(3), ReadBounds::NONE).unwrap());
    assert!(60 <= steps.get(), "{} steps", steps.get());
}

#[test]
fn an_oversized_response_reports_the_memory_it_needs() {
    for value_cache_bytes in [0, usize::MAX] {
        let store = large_values(10, value_cache_bytes);
        let bounds = ReadBounds { bytes_max: 3 * LARGE, ..ReadBounds::NONE };
        for (error, copies) in [
            (store.range_within(&all(), bounds).unwrap_err(), 1),
            (store.txn_read_within(&repeated_ranges(4), bounds).unwrap_err(), 4),
        ] {
            let StoreError::NeedsRoom { bytes } = error else { panic!("{error}") };
            let values = copies * 10 * LARGE;
            assert!((values..values + values / 10).contains(&bytes), "{bytes} for {values}");
            let bounds = ReadBounds { bytes_max: bytes, ..bounds };
            assert!(store.txn_read_within(&repeated_ranges(copies), bounds).is_ok());
        }
        let limited = RangeRequest { limit: 2, ..all() };
        assert_eq!(store.range_within(&limited, bounds).unwrap().kvs.len(), 2);
    }
}

/// A canceled read stops after the current step, whether its values are cached or on disk.
#[test]
fn a_canceled_read_stops_after_the_current_step() {
    for value_cache_bytes in [0, usize::MAX] {
        let store = large_values(10, value_cache_bytes);
        for last in 1..8 {
            let polls = Cell::new(0);
            let is_wanted = || {
                polls.set(polls.get() + 1);
                polls.get() < last
            };
            let bounds = ReadBounds { is_wanted: &is_wanted, ..ReadBounds::NONE };
            let error = store.range_within(&all(), bounds).unwrap_err();
            assert!(matches!(error, StoreError::Unwanted), "{error}");
            assert_eq!(polls.get(), last);
        }
    }
}

#[test]
fn try_get_serves_only_short_cached_values() {
    let store = store();
    apply_put(&store, "short", "v");
    apply_put(&store, "long", &"v".repeat(LARGE));
    let in_memory = |key: &str| store.try_get(&range(key, "")).map(Result::unwrap);
    assert_eq!(in_memory("short").unwrap(), read(&store, &range("short", "")));
    assert_eq!(in_memory("none").unwrap().count, 0);
    assert!(in_memory("long").is_none());
    assert!(store.try_get(&all()).is_none());
    assert!(large_values(1, 0).try_get(&range("000", "")).is_none());
}
