//! Pitfall M12. A follower catches up through entries or a snapshot, for every combination of
//! purged leader log and follower log.

use std::time::Duration;

use kontiki_raft::{
    Bytes, Config, Entry, EntryId, HardState, Index, Input, NodeId, Payload, Recovered, Term,
    Timestamp,
};

use crate::log_model::term_runs;
use crate::{
    timed_cluster::{Cluster, IdealNetwork, Node, voters},
    wide_area::{N1, N3, Setup, millis},
};

/// The last index on the first two nodes, whose entries are all of term 1.
const LAST: u64 = 4;

fn entry(index: u64, term: u64) -> Entry {
    let command = Bytes::from(format!("{index}.{term}"));
    Entry::new(EntryId::new(index, term), Payload::Command(command))
}

/// A node whose log starts after `start` and has entries of these terms.
fn node(id: u64, start: u64, terms: &[u64]) -> Node {
    let log: Vec<Entry> =
        (start + 1..).zip(terms).map(|(index, &term)| entry(index, term)).collect();
    let log_start = EntryId::new(start, start.min(1));
    let recovered = Recovered {
        hard_state: HardState { term: Term(2), voted_for: None, commit: Index(start) },
        log_start,
        term_runs: term_runs(&log),
        last: log.last().map_or(log_start, |entry| entry.id),
        memberships: vec![(EntryId::ZERO, voters(3))],
        applied: Index(start),
        ..Recovered::default()
    };
    let mut config = Config::new(NodeId(id), id);
    config.log_cache_bytes_max = usize::MAX;
    Node::recover(config, recovered, log, Timestamp(0))
}

#[test]
fn a_follower_catches_up_from_any_purged_log() {
    let logs: [&[u64]; 9] = [
        &[],
        &[1],
        &[1, 1],
        &[1, 1, 1],
        &[1, 1, 1, 1],
        &[2],
        &[1, 2],
        &[1, 1, 2, 2],
        &[1, 1, 1, 1, 2, 2],
    ];
    let mut snapshots = 0;
    for start in 0..=LAST {
        for log in logs {
            let terms = vec![1; usize::try_from(LAST - start).expect("small")];
            let nodes = [node(1, start, &terms), node(2, start, &terms), node(3, 0, log)];
            let mut cluster = Cluster::new(nodes, IdealNetwork, Timestamp(0));
            (0..200).for_each(|_| cluster.tick(Duration::from_millis(50)));
            let leader = cluster.leaders().next().expect("a leader exists");
            let last = cluster.nodes[&leader].core.status().last;
            for node in cluster.nodes.values() {
                let (status, case) = (node.core.status(), format!("start {start}, log {log:?}"));
                assert_eq!((status.last, status.durable_index), (last, last.index), "{case}");
                assert_eq!(status.applied_index, last.index, "{case}");
            }
            snapshots += cluster.snapshots_sent;
        }
    }
    assert!(10 < snapshots, "only {snapshots} snapshots were needed");
}

#[test]
fn the_entries_after_a_snapshot_in_transit_are_kept_up_to_a_multiple_of_its_size() {
    for (snapshot_bytes, transfers) in [(1 << 20, 1), (8 << 10, 2)] {
        let tune = |config: &mut Config| {
            config.log_bytes_max = 10_000;
            config.log_keep_bytes = 0;
            config.purge_entries_min = 1;
        };
        let mut cluster = Setup { tune, round_trip: millis(2), ..Setup::THREE }.start();
        cluster.snapshot_time = Duration::from_secs(20);
        cluster.node(N1).is_state_durable = true;
        cluster.node(N1).core.set_snapshot_bytes(snapshot_bytes);
        // n3 misses the first writes, and receives its snapshot during the later ones.
        for (isolated, interval) in [(Some(N3), 10), (None, 100)] {
            cluster.network.isolated = isolated;
            cluster.run_for(millis(500));
            for _ in 0..100 {
                cluster.write_at(N1, Bytes::from(vec![0; 1_000]));
                cluster.run_for(millis(interval));
                let leader = cluster.node(N1);
                let upto = EntryId { index: leader.purged, term: leader.core.status().term() };
                cluster.step(N1, Input::Purged { upto });
            }
        }
        cluster.run_for(Duration::from_secs(60));
        assert_eq!(cluster.snapshots_sent, transfers, "{snapshot_bytes}");
    }
}
