//! Checks that connection resets and one-way rejections do not depose a leader.
//!
//! Each peer port is behind a proxy. A closed proxy port refuses connections exactly like a process
//! that has exited. The leader's port and a follower's are never closed at the same time, so each link
//! works in at least one direction.

use std::time::{Duration, Instant};

use kontiki_test_support::servers::{Links, Servers};
use tokio::time::sleep;

use super::{Setup, writers::Writers};

async fn term(servers: &Servers) -> u64 {
    servers.client(servers.leader().await).await.status().await.unwrap().raft_term()
}

pub(crate) async fn measure(setup: &Setup, seconds: usize) -> crate::Result {
    let links = Links::default();
    let mut servers = setup.unstarted(3, &[]);
    servers.route_through(&links).await;
    servers.start_all().await;
    let (leader, first_term) = (servers.leader().await, term(&servers).await);
    let writers = Writers::start(&servers, 4).await;
    let (began, mut resets, mut rejections) = (Instant::now(), 0, 0);
    while began.elapsed().as_secs() < seconds as u64 {
        sleep(Duration::from_millis(fastrand::u64(100..600))).await;
        let (closes_leader, probability) = (fastrand::bool(), fastrand::f64() * 1.5);
        for index in 0..3 {
            let is_closed =
                if index == leader { closes_leader } else { !closes_leader && fastrand::bool() };
            if is_closed {
                links.close_port(index).await;
                rejections += 1;
            } else {
                links.open_port(index).await;
            }
        }
        resets += links.reset(|| fastrand::f64() < probability);
    }
    let elections = term(&servers).await - first_term;
    println!(
        "{resets} resets and {rejections} one-way rejections in {seconds} s: {elections} elections, \
         {} writes",
        writers.count()
    );
    if elections == 0 { Ok(()) } else { Err("the resets caused an election".into()) }
}
