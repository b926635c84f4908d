//! What the clients of the surviving members observe when the leader is killed.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use etcd_client::{Client, ConnectOptions};

use crate::{
    servers::{Servers, WAIT_LIMIT, assert_within, run, shared},
    writers::Writers,
};

#[test]
fn no_request_to_a_survivor_fails_or_is_applied_twice() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Servers::unstarted();
        servers.set_flag("--election-timeout=2000");
        servers.start_all().await;
        let writers = Rc::new(Writers::default());
        for _ in 0..if cfg!(feature = "slow-tests") { 20 } else { 4 } {
            let leader = servers.leader().await;
            for endpoint in [1, 2].map(|offset| servers.endpoint((leader + offset) % 3)) {
                let options = ConnectOptions::new().with_require_leader(true);
                writers
                    .start(&Client::connect([endpoint], Some(options)).await.unwrap(), WAIT_LIMIT);
            }
            writers.until_progress().await;
            servers.kill(leader);
            let killed = Instant::now();
            writers.until_progress().await;
            assert_within(Duration::from_secs(1), killed.elapsed(), "the failover");
            writers.stop().await;
            assert_eq!(writers.errors.take(), [""; 0]);
            servers.start(leader);
            servers.until_ready(leader).await;
        }
        writers.assert_applied_once(&mut servers.client(0).await).await;
    }));
}
