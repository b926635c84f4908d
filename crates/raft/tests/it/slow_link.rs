//! A follower behind a slow link gets each entry about once.
//!
//! As over TCP, nothing is lost, entries keep their order, and heartbeats overtake them.

use std::time::Duration;

use kontiki_raft::{
    Body, Bytes, Config, Entry, Envelope, Input, NodeId, Proposal, ProposalId, Timestamp,
};

use crate::timed_cluster::{Cluster, Network};

const LEADER: NodeId = NodeId(1);
const SLOW: NodeId = NodeId(3);
const DELAY: Duration = Duration::from_millis(1);

/// A network in which entries to `SLOW` are rate-limited.
struct SlowLink {
    bytes_per_second: u64,
    free_at: Timestamp,
    /// Bytes of entries that were sent to `SLOW`.
    sent_bytes: usize,
}

impl Network for SlowLink {
    fn transmit(&mut self, now: Timestamp, envelope: &Envelope) -> Option<Timestamp> {
        let bytes = match &envelope.message.body {
            Body::AppendEntries(append) => append.entries.iter().map(Entry::byte_len).sum(),
            _ => 0,
        };
        if envelope.to != SLOW || bytes == 0 {
            return Some(now + DELAY);
        }
        self.sent_bytes += bytes;
        let nanos = u64::try_from(bytes).expect("small") * 1_000_000_000 / self.bytes_per_second;
        self.free_at = now.max(self.free_at) + Duration::from_nanos(nanos);
        Some(self.free_at + DELAY)
    }
}

/// Starts three nodes, and elects `LEADER`.
fn start(bytes_per_second: u64) -> Cluster<SlowLink> {
    let link = SlowLink { bytes_per_second, free_at: Timestamp(0), sent_bytes: 0 };
    let mut cluster = Cluster::bootstrap(3, |id| Config::new(id, id.get()), link, Timestamp(0));
    cluster.nodes.values_mut().for_each(|node| node.is_state_durable = true);
    cluster.step(LEADER, Input::Campaign);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.leaders().next(), Some(LEADER));
    cluster
}

fn propose(cluster: &mut Cluster<SlowLink>, entry_bytes: usize) {
    let (id, command) = (ProposalId(cluster.now.0), Bytes::from(vec![7; entry_bytes]));
    cluster.step(LEADER, Input::Propose(vec![Proposal { id, command, is_session: false }]));
}

fn lag(cluster: &Cluster<SlowLink>) -> u64 {
    let last = |id: NodeId| cluster.nodes[&id].core.status().last.index.get();
    last(LEADER) - last(SLOW)
}

fn needed_bytes(cluster: &Cluster<SlowLink>) -> usize {
    cluster.nodes[&LEADER].log.entries.iter().map(Entry::byte_len).sum()
}

/// The follower lacks `behind` entries, and one more is written every 100 ms while it catches
/// up. Returns how long that takes, and the bytes sent for each byte needed.
fn catch_up(bytes_per_second: u64, entry_bytes: usize, behind: usize) -> (Duration, f64) {
    let mut cluster = start(bytes_per_second);
    for _ in 0..behind {
        propose(&mut cluster, entry_bytes);
        cluster.run_for(2 * DELAY);
    }
    let began = cluster.now;
    while 1 < lag(&cluster) {
        propose(&mut cluster, entry_bytes);
        cluster.run_for(Duration::from_millis(100));
        assert!(cluster.now < began + Duration::from_secs(1_000), "the follower does not catch up");
    }
    #[expect(clippy::cast_precision_loss, reason = "a ratio of sizes far below 2^52")]
    let sent_for_needed = cluster.network.sent_bytes as f64 / needed_bytes(&cluster) as f64;
    (cluster.now - began, sent_for_needed)
}

#[test]
fn a_slow_link_carries_each_entry_once() {
    // 60 MB behind, 100 Mbit/s, and 1 MB/s is written.
    let (took, sent_for_needed) = catch_up(12_500_000, 100_000, 600);
    assert!(sent_for_needed < 1.1, "{sent_for_needed} bytes sent for each byte needed");
    assert!(took < Duration::from_secs(6), "{took:?}");
}

/// The first message exceeds the initial loss timeout, and the leader adapts.
#[test]
fn a_very_slow_link_causes_few_retransmissions() {
    let (_, sent_for_needed) = catch_up(1_500_000, 100_000, 100);
    assert!(sent_for_needed < 1.1, "{sent_for_needed} bytes sent for each byte needed");
}

/// The link is far below the assumed minimum bandwidth, so each message takes seconds.
#[test]
fn a_modem_speed_link_causes_few_retransmissions() {
    for rate in [30_000, 100_000, 400_000] {
        let (_, sent_for_needed) = catch_up(rate, 2_000, 2_000);
        assert!(sent_for_needed < 1.2, "{rate}: {sent_for_needed} bytes sent for each byte needed");
    }
}

/// No follower is behind, and each entry takes longer than the initial loss timeout.
#[test]
fn a_slow_link_carries_single_writes_once() {
    let mut cluster = start(50_000);
    for _ in 0..100 {
        propose(&mut cluster, 10_000);
        cluster.run_for(Duration::from_millis(500));
    }
    let (sent, needed) = (cluster.network.sent_bytes, needed_bytes(&cluster));
    assert!(sent * 10 < needed * 11, "{sent} bytes sent for {needed}");
}
