//! Incremental reads of the changes of a store.

use std::collections::BTreeMap;

use kontiki_store::{
    Change, ChangeCursor, DeleteRangeRequest, LeaseCommand, PutRequest, Request, Store,
    StoreCommand, StoreOptions,
};

fn random_command(rng: &mut fastrand::Rng) -> StoreCommand {
    let (key, id) = (vec![rng.u8(1..20)].into(), rng.i64(1..9));
    match rng.u8(..10) {
        0 | 1 => StoreCommand::Lease(LeaseCommand::Grant { id, ttl: rng.i64(1..99) }),
        2 => StoreCommand::Lease(LeaseCommand::Revoke { id }),
        3 => StoreCommand::Request(Request::DeleteRange(DeleteRangeRequest {
            key,
            range_end: "z".into(),
            prev_kv: false,
        })),
        _ => StoreCommand::Request(Request::Put(PutRequest { key, ..PutRequest::default() })),
    }
}

#[test]
fn a_cursor_moves_between_replicas_that_batch_differently() {
    for seed in 0..30 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let log: Vec<_> = (1..=200).map(|index| (index, 1, random_command(&mut rng))).collect();
        let stores = [1, 7, 30].map(|batch| {
            let store =
                Store::in_memory(StoreOptions { background: false, ..StoreOptions::default() })
                    .unwrap();
            for commands in log.chunks(batch) {
                store.apply_commands(commands, (commands.last().unwrap().0, 1)).unwrap();
                if rng.u8(..10) == 0 {
                    store.flush().unwrap();
                }
            }
            store
        });
        let (mut cursor, mut events, mut leases, mut replica) =
            (ChangeCursor::new((0, 1), (2, 0)), Vec::new(), BTreeMap::new(), 0);
        let mut collect = |_, change: Change<'_>| match change {
            Change::Event(event, _) => events.push(format!("{event:?}")),
            Change::Lease(id, ttl) => drop(leases.insert(id, ttl)),
            Change::Reset => leases.clear(),
            Change::Stale | Change::Metadata(..) => panic!("unexpected {change:?}"),
        };
        while !stores[replica]
            .snapshot()
            .unwrap()
            .read_changes(&mut cursor, rng.usize(1..200), &mut collect)
            .unwrap()
        {
            if rng.bool() {
                (cursor, replica) =
                    (ChangeCursor::new(cursor.tables, cursor.next_event), rng.usize(..3));
            }
        }
        let mut expected = Vec::new();
        stores[0]
            .scan_events(1, &mut |event| {
                expected.push(format!("{event:?}"));
                std::ops::ControlFlow::Continue(())
            })
            .unwrap();
        assert_eq!(events, expected, "seed {seed}");
        leases.retain(|_, ttl| ttl.is_some());
        assert_eq!(
            leases,
            stores[0].leases().iter().map(|it| (it.id, Some(it.ttl))).collect(),
            "seed {seed}"
        );
    }
}
