//! Asymmetric network partitions under load.

use std::time::{Duration, Instant};

use crate::{
    load::{CLIENTS, Load, pause},
    servers::{Links, Servers, run, shared},
};

/// The time within which writes must resume if two servers can reach each other. A leader that
/// receives nothing steps down after one election timeout, and its peers elect a new one after
/// another.
const GAP_MAX: Duration = Duration::from_secs(4);

/// Pitfall B13, pitfall B9: a leader that can send but not receive, one that can receive but not
/// send, a follower in either state, and a ring in which each server receives from one peer.
#[test]
fn one_way_partitions_neither_stop_nor_split_the_cluster() {
    let _shared = shared();
    run(async {
        let links = Links::default();
        let servers = Servers::behind(&links).await;
        let load = Load::start(&servers, CLIENTS).await;
        let shapes: [(&str, &[(usize, usize)]); 5] = [
            ("the leader hears nobody", &[(1, 0), (2, 0)]),
            ("nobody hears the leader", &[(0, 1), (0, 2)]),
            ("the leader and a follower are apart, the third sees both", &[(0, 1), (1, 0)]),
            ("a follower hears nobody", &[(0, 1), (2, 1)]),
            ("nobody hears a follower", &[(1, 0), (1, 2)]),
        ];
        for (shape, cuts) in shapes {
            pause(Duration::from_millis(300)).await;
            let leader = servers.leader().await;
            for (from, to) in cuts {
                links.cut((leader + from) % 3, (leader + to) % 3);
            }
            let gap = load.resumed_after(Instant::now() + Duration::from_millis(700)).await;
            eprintln!("{shape}: writes resumed after {:?}", gap + Duration::from_millis(700));
            assert!(gap < GAP_MAX, "{shape}: no write for {gap:?}");
            pause(Duration::from_millis(700)).await;
            links.heal();
            for index in 0..3 {
                servers.until_ready(index).await;
            }
        }
        let writes = load.finish().await;
        assert!(100 < writes, "too little load: only {writes} writes");
    });
}
