//! Exporting a store to a backup, and restoring it.

use kontiki_store::{LeaseCommand, Store, StoreCommand, StoreLoader, StoredEvent};

use crate::support::{
    self, apply_delete, apply_put, delete, disk::MemoryDisk, put, quiet, range, read,
};

fn open(disk: &MemoryDisk) -> Store {
    Store::open_on(std::sync::Arc::new(disk.clone()), std::path::Path::new("/kv"), quiet()).unwrap()
}

#[test]
fn exported_keys_can_be_restored() {
    let store = open(&MemoryDisk::default());
    for (key, value) in [("b", "1"), ("a", "2"), ("gone", "3"), ("b", "4"), ("", "no client's")] {
        apply_put(&store, key, value);
    }
    apply_delete(&store, delete("gone", ""));
    let grant = StoreCommand::Lease(LeaseCommand::Grant { id: 7, ttl: 60 });
    store.apply_commands(&[(9, 1, grant)], (9, 1)).unwrap();
    let leased = kontiki_store::PutRequest { lease: 7, ..put("c", "5") };
    support::apply(&store, &kontiki_store::Request::Put(leased)).unwrap();

    let snapshot = store.snapshot().unwrap();
    let leases = snapshot.live_keys(&|| true).unwrap().leases();
    let leases = leases.iter().map(|lease| (lease.id, lease.ttl));
    let revision = snapshot.revision() + 100;
    let disk = MemoryDisk::default();
    let mut loader = StoreLoader::new(open(&disk), revision, leases).unwrap();
    let mut keys = Vec::new();
    snapshot
        .scan_keys(false, &|| true, &mut |event: StoredEvent<'_>, place| {
            keys.push(String::from_utf8(event.key.to_vec()).unwrap());
            loader.put(event, place).map_err(std::io::Error::other)
        })
        .unwrap();
    assert_eq!(keys, ["a", "b", "", "c"]);
    loader.finish().unwrap();

    let other = open(&disk);
    assert_eq!((other.applied(), other.revision()), ((1, 1), revision));
    assert_eq!(other.lease_keys(7), ["c"]);
    for key in ["a", "b", "", "c", "gone"] {
        let (was, is) = (read(&store, &range(key, "")), read(&other, &range(key, "")));
        assert_eq!(was.kvs, is.kvs, "{key:?}");
    }
    let old = kontiki_store::RangeRequest { revision: revision - 1, ..range("a", "") };
    assert_eq!(support::read_rejection(&other, &old), "Compacted", "there is no history");
}
