//! Disks fail and fill up under load. No acknowledged write may be lost.

use std::time::{Duration, Instant};

use crate::{
    failing_disk::FailingDisk,
    load::{CLIENTS, GAP_MAX, Load, pause},
    servers::{Servers, alone, end_of, kontiki, run, until},
};

/// Pitfall D4: a failed fsync is fatal. The server logs the error and exits, and has acknowledged
/// only durable writes. It recovers once its disk works again.
#[test]
fn a_server_exits_on_fsync_failure_and_recovers_after_a_restart() {
    let _alone = alone();
    run(async {
        let mut servers = Servers::unstarted();
        let mut disks = Vec::new();
        for index in 0..3 {
            let disk = FailingDisk::below(&mut servers, index);
            disks.push(disk);
        }
        servers.start_all().await;
        let load = Load::start(&servers, CLIENTS).await;
        pause(Duration::from_millis(500)).await;
        let leader = servers.leader().await;
        for victim in [leader, (leader + 1) % 3] {
            disks[victim].fail();
            let moment = Instant::now();
            let status = end_of(servers.child(victim), "a server whose disk failed").await;
            assert_eq!(status.code(), Some(1), "{}", servers.log(victim));
            let log = servers.log(victim);
            let last = log.lines().last().unwrap();
            assert!(last.contains("Input/output error"), "{last}");
            let gap = load.resumed_after(moment).await;
            eprintln!("writes resumed {gap:?} after the first failed fsync");
            assert!(gap < GAP_MAX, "no write for {gap:?} after a disk failed");
            disks[victim].heal();
            servers.start(victim);
            servers.until_ready(victim).await;
        }
        load.finish().await;
    });
}

/// Fills the disk of a follower, of the leader, and then of all servers. No acknowledged write is
/// lost, and writes resume once space is available.
///
/// The test does not assert that reads are served while all disks are full. If the leader transfers
/// leadership just before the last disk fills up, no server may be able to persist a vote.
#[test]
fn full_disks_block_only_writes_and_only_until_space_is_freed() {
    let _alone = alone();
    run(async {
        let mut servers = Servers::unstarted();
        let mut disks = Vec::new();
        for index in 0..3 {
            let disk = FailingDisk::below(&mut servers, index);
            disks.push(disk);
        }
        servers.start_all().await;
        // Segments are 1 MiB and two are preallocated, so this load uses them up within seconds.
        let load = Load::with_values(&servers, CLIENTS, 16 << 10).await;
        let leader = servers.leader().await;
        for victim in [(leader + 1) % 3, leader] {
            disks[victim].fill();
            until("the server reports a full disk", async || {
                servers.log(victim).contains(FULL).then_some(())
            })
            .await;
            let gap = load.resumed_after(Instant::now()).await;
            eprintln!("one disk is full: writes resumed after {gap:?}");
            assert!(gap < GAP_MAX, "no write for {gap:?} with one full disk");
            let endpoint = servers.endpoint((victim + 1) % 3);
            until("the alarm reaches the peers", async || {
                let output = kontiki(&["alarm", "list", "--endpoints", &endpoint]);
                String::from_utf8(output.stdout).unwrap().contains(" alarm:NOSPACE").then_some(())
            })
            .await;
            disks[victim].heal();
            servers.until_ready(victim).await;
        }

        disks.iter().for_each(FailingDisk::fill);
        load.stopped_for(Duration::from_secs(1)).await;
        disks.iter().for_each(FailingDisk::heal);
        let gap = load.resumed_after(Instant::now()).await;
        eprintln!("all disks were full: writes resumed {gap:?} after space was freed");
        assert!(gap < 2 * GAP_MAX, "no write for {gap:?} after space was freed");
        load.finish().await;
    });
}

/// The message that a server logs when its disk is full.
const FULL: &str = "disk is full";
