//! Clusters whose nodes have different settings.

use std::time::Duration;

use kontiki_raft::{
    Bytes, Config, Input, NodeId, Payload, Proposal, ProposalId, ReadId, ReadMode, Timestamp,
};

use crate::timed_cluster::{Cluster, IdealNetwork, Node};

/// Returns valid configurations that differ as much as possible.
fn config(NodeId(id): NodeId) -> Config {
    let mut config = Config::new(NodeId(id), id);
    let times = [(20, 200), (50, 300), (100, 1_000)][usize::try_from(id - 1).expect("few nodes")];
    config.heartbeat_interval = Duration::from_millis(times.0);
    config.election_timeout = Duration::from_millis(times.1);
    if id == 2 {
        config.append_bytes_max = 1;
        config.inflight_messages_max = 1;
        config.log_cache_bytes_max = 0;
        config.priority = 9;
    }
    if id == 3 {
        config.clock_drift_ppm_max = 500;
        config.unapplied_bytes_max = 1;
        config.purge_entries_min = 1;
    }
    config
}

fn applied_commands(node: &Node) -> Vec<&Bytes> {
    let commands = node.applied.iter().filter_map(|entry| match &entry.payload {
        Payload::Command(command) => Some(command),
        _ => None,
    });
    commands.collect()
}

/// Pitfall B10. No setting changes the meaning of a message, so nodes can be reconfigured one at a
/// time in any order, and any of them can lead.
#[test]
fn servers_with_different_settings_interoperate() {
    for ids in [[1, 2, 3], [2, 3, 1], [3, 1, 2]] {
        let [candidate, proposer, reader] = ids.map(NodeId);
        let mut cluster = Cluster::bootstrap(3, config, IdealNetwork, Timestamp(0));
        cluster.now = Timestamp(1);
        cluster.step(candidate, Input::Campaign);
        for round in 0..400_u64 {
            if round % 20 == 5 {
                let command = Bytes::from(round.to_string());
                let proposal = Proposal { id: ProposalId(round), command, is_session: false };
                cluster.step(proposer, Input::Propose(vec![proposal]));
                cluster.step(reader, Input::Read { id: ReadId(round), mode: ReadMode::Lease });
            }
            cluster.tick(Duration::from_millis(10));
        }
        assert_eq!(cluster.leaders().count(), 1, "{candidate} campaigned first");
        let expected = applied_commands(&cluster.nodes[&NodeId(1)]);
        assert!(15 < expected.len(), "only {} commands", expected.len());
        for node in cluster.nodes.values() {
            assert_eq!(applied_commands(node), expected, "all nodes must apply the same commands");
        }
    }
}
