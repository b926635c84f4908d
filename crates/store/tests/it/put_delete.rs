//! Puts and deletions, with the behavior of etcd 3.5.1.

use kontiki_store::{DeleteRangeRequest, PutRequest, Request, Response, Store};

use crate::support::{
    apply, apply_delete, apply_put, delete, keys, put, range, read, rejection, store,
};

fn request(put: PutRequest) -> Request {
    Request::Put(put)
}

#[test]
fn putting_the_same_value_creates_a_new_revision() {
    let store = store();
    assert_eq!(apply_put(&store, "k", "v"), 2);
    assert_eq!(apply_put(&store, "k", "v"), 3);
    let kv = read(&store, &range("k", "")).kvs.remove(0);
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (2, 3, 2));
}

#[test]
fn prev_kv_returns_the_previous_version() {
    let store = store();
    let with_prev = request(PutRequest { prev_kv: true, ..put("k", "2") });
    let Ok(Response::Put(first)) = apply(&store, &with_prev) else { panic!() };
    assert_eq!((first.revision, first.prev_kv), (2, None));
    let Ok(Response::Put(second)) = apply(&store, &with_prev) else { panic!() };
    let prev = second.prev_kv.unwrap();
    assert_eq!((prev.value.as_ref(), prev.mod_revision, prev.version), (&b"2"[..], 2, 1));
}

#[test]
fn ignore_value_keeps_the_value_and_requires_the_key() {
    let store = store();
    let keep = request(PutRequest { ignore_value: true, ignore_lease: true, ..put("k", "") });
    assert_eq!(apply(&store, &keep), Err("KeyNotFound"));
    assert_eq!(store.revision(), 1, "a rejection changes nothing");
    apply_put(&store, "k", "old");
    assert!(apply(&store, &keep).is_ok(), "both flags together are allowed");
    let kv = read(&store, &range("k", "")).kvs.remove(0);
    assert_eq!((kv.value.as_ref(), kv.version, kv.mod_revision), (&b"old"[..], 2, 3));
    apply_delete(&store, delete("k", ""));
    assert_eq!(apply(&store, &keep), Err("KeyNotFound"), "a tombstone is not a key");
}

#[test]
fn an_unknown_lease_is_reported_before_a_missing_key() {
    let store = store();
    let both = PutRequest { lease: 7, ignore_value: true, ..put("k", "") };
    assert_eq!(apply(&store, &request(both)), Err("LeaseNotFound"));
    assert_eq!(store.revision(), 1);
}

#[test]
fn a_rejected_command_does_not_affect_the_rest_of_its_batch() {
    let store = store();
    let batch = [
        (1, 1, request(put("a", "1"))),
        (2, 1, request(PutRequest { lease: 7, ..put("b", "1") })),
        (4, 2, request(put("c", "1"))),
    ];
    let responses = store.apply(&batch, (6, 2)).unwrap();
    assert!(responses[0].is_ok() && responses[2].is_ok());
    assert_eq!(rejection(responses[1].as_ref().unwrap_err()), "LeaseNotFound");
    assert_eq!(keys(&read(&store, &range("a", "z"))), ["a", "c"]);
    assert_eq!((store.applied(), store.revision()), ((6, 2), 3), "no-op entries count too");
}

#[test]
fn deleting_nothing_keeps_the_revision() {
    let store = store();
    apply_put(&store, "k", "v");
    let response = apply_delete(&store, DeleteRangeRequest { prev_kv: true, ..delete("x", "") });
    assert_eq!((response.revision, response.deleted, response.prev_kvs.len()), (2, 0, 0));
    let response = apply_delete(&store, delete("z", "a"));
    assert_eq!((response.revision, response.deleted), (2, 0), "an empty span");
}

#[test]
fn a_deletion_uses_one_revision_for_all_its_keys() {
    let store = store();
    for key in ["c", "a", "b", "d"] {
        apply_put(&store, key, key);
    }
    let response = apply_delete(&store, DeleteRangeRequest { prev_kv: true, ..delete("a", "d") });
    assert_eq!((response.revision, response.deleted), (6, 3));
    let prev: Vec<_> = response.prev_kvs.iter().map(|kv| &kv.key[..]).collect();
    assert_eq!(prev, [b"a", b"b", b"c"]);
    assert_eq!(store.revision(), 6);
    let rest = apply_delete(&store, delete("a", "\0"));
    assert_eq!((rest.revision, rest.deleted), (7, 1));
}

/// Applying a command twice would corrupt the data, and means that the caller lost its position in
/// the log.
#[test]
#[should_panic(expected = "command 1 is not after applied index 1")]
fn a_command_is_not_applied_twice() {
    let store = store();
    let batch = [(1, 1, request(put("k", "v")))];
    store.apply(&batch, (1, 1)).unwrap();
    store.apply(&batch, (1, 1)).unwrap();
}

/// The change in the hash covers every write, and does not depend on batching or earlier writes.
#[test]
fn the_change_hash_is_independent_of_batching() {
    let added = |store: &Store, values: [&str; 2], is_one_batch: bool| {
        let (first, before) = (store.applied().0 + 1, store.quick_hash().changes);
        let commands = (first..).zip(values).map(|(at, v)| (at, 1, Request::Put(put("k", v))));
        let commands: Vec<_> = commands.collect();
        for batch in commands.chunks(if is_one_batch { 2 } else { 1 }) {
            store.apply(batch, (batch.last().unwrap().0, 1)).unwrap();
        }
        store.quick_hash().changes.wrapping_sub(before)
    };
    let (one, other) = (store(), store());
    let first = added(&one, ["a", "b"], true);
    assert_ne!(added(&other, ["a", "c"], true), first);
    assert_eq!(added(&one, ["d", "e"], true), added(&other, ["d", "e"], false));
    assert_eq!(one.quick_hash().state, other.quick_hash().state, "the state hash omits values");
}
