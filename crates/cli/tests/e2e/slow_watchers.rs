//! Watchers that read slowly or vanish: the memory held for them is bounded, and they miss nothing.

use etcd_client::{Client, WatchOptions, WatchStream};

use crate::{
    raw::metric,
    servers::{Servers, WAIT_LIMIT, alone, run, until},
};

const VALUE_BYTES: usize = 1_000_000;

async fn start() -> Servers {
    let mut servers = Servers::unstarted();
    servers.set_flag("--log-segment-bytes=8388608");
    // Large puts on a busy machine must not start an election.
    servers.set_flag("--election-timeout=2000");
    servers.start_all().await;
    servers
}

/// Returns the revision.
async fn put_large(client: &mut Client) -> i64 {
    client.put("k", vec![b'x'; VALUE_BYTES], None).await.unwrap().header().unwrap().revision()
}

/// The revisions in the next response that has events.
async fn next_revisions(stream: &mut WatchStream) -> Vec<i64> {
    loop {
        let response = tokio::time::timeout(WAIT_LIMIT, stream.message()).await.unwrap();
        let response = response.unwrap().unwrap();
        let events = response.events();
        if !events.is_empty() {
            return events.iter().map(|event| event.kv().unwrap().mod_revision()).collect();
        }
    }
}

#[test]
fn slow_and_vanished_watchers_hold_a_bounded_number_of_events() {
    /// 64 MiB hold each event twice: as it is stored, and encoded.
    const PENDING_MAX: u64 = (64 << 20) / (2 * VALUE_BYTES as u64);
    let _alone = alone();
    run(async {
        let servers = start().await;
        let endpoint = servers.endpoint(0);
        let pending = || metric(&endpoint, "etcd_debugging_mvcc_pending_events_total");
        let watch = async || servers.client(0).await.watch("k", None).await.unwrap();
        let mut client = servers.client(0).await;
        let mut slow = watch().await;
        assert!(slow.message().await.unwrap().unwrap().created());

        let (mut written, mut seen, mut peak) = (Vec::new(), Vec::new(), 0);
        for _ in 0..20 {
            let vanishing = watch().await;
            for _ in 0..4 {
                written.push(put_large(&mut client).await);
                peak = peak.max(pending());
            }
            seen.extend(next_revisions(&mut slow).await);
            drop(vanishing);
        }
        assert!((PENDING_MAX / 2..=PENDING_MAX).contains(&peak), "{peak} events waited");
        while seen.len() < written.len() {
            seen.extend(next_revisions(&mut slow).await);
        }
        assert_eq!(seen, written);

        drop(slow);
        until("watcher memory is released", async || {
            let held = ["etcd_debugging_mvcc_watcher_total", "kontiki_client_memory_bytes"];
            (held.map(|name| metric(&endpoint, name)) == [0, 0] && pending() == 0).then_some(())
        })
        .await;
    });
}

/// A client that reconnects resumes all its watchers at once, on one stream.
#[test]
fn history_is_read_no_faster_than_the_client_consumes_it() {
    const WATCHERS: u64 = 200;
    /// Events in the client's HTTP/2 window and in the queues of the stream, with a margin.
    const IN_FLIGHT_MAX: u64 = 20;
    let _alone = alone();
    run(async {
        let servers = start().await;
        let mut client = servers.client(0).await;
        let revision = put_large(&mut client).await;
        let resumed = || Some(WatchOptions::new().with_start_revision(revision));
        let mut slow = servers.client(0).await.watch("k", resumed()).await.unwrap();
        for _ in 1..WATCHERS {
            slow.watch("k", resumed()).await.unwrap();
        }
        let mut taken = 0;
        for round in 0..WATCHERS {
            assert_eq!(next_revisions(&mut slow).await, [revision]);
            taken += 1;
            // At first it is five times as slow as another client, which must not be held up.
            for _ in 0..if round < 20 { 5 } else { 0 } {
                let mut fast = client.watch("k", resumed()).await.unwrap();
                assert_eq!(next_revisions(&mut fast).await, [revision]);
                taken += 1;
            }
            let read = metric(servers.endpoint(0), "etcd_debugging_mvcc_events_total");
            assert!(read <= taken + IN_FLIGHT_MAX, "{read} events were read, {taken} consumed");
        }
    });
}
