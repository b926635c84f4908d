//! A data node that falls behind on a saturated link catches up, because the leader paces the witness.
//!
//! Four clients each write 20 kB within 2 ms of the commit of their previous write.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use kontiki_raft::{
    Body, Bytes, Config, Entry, EntryId, Envelope, Index, Input, Member, Membership, NodeId,
    Proposal, ProposalId, RaftCore, Recovered, Timestamp,
};

use crate::timed_cluster::{Cluster, Network, Node, voters};

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const WITNESS: NodeId = NodeId(3);
const CLIENTS: usize = 4;
const COMMAND_BYTES: usize = 20_000;
const DELAY: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const FOUR_MEGABITS: u64 = 500_000;
const TEN_GIGABITS: u64 = 1_250_000_000;

/// A network in which the link to `FOLLOWER` is rate-limited.
struct Link {
    bytes_per_second: u64,
    /// Whether messages without entries bypass the queue.
    has_priority_lane: bool,
    free_at: Timestamp,
    paused_until: Timestamp,
}

impl Network for Link {
    fn transmit(&mut self, now: Timestamp, envelope: &Envelope) -> Option<Timestamp> {
        if envelope.to != FOLLOWER {
            return Some(now + DELAY);
        }
        let bytes: usize = match &envelope.message.body {
            Body::AppendEntries(append) => append.entries.iter().map(Entry::byte_len).sum(),
            _ => 0,
        };
        let start = now.max(self.paused_until);
        if bytes == 0 && self.has_priority_lane {
            return Some(start + DELAY);
        }
        let nanos = u64::try_from(bytes).expect("small") * 1_000_000_000 / self.bytes_per_second;
        self.free_at = start.max(self.free_at) + Duration::from_nanos(nanos);
        Some(self.free_at + DELAY)
    }
}

/// A cluster with a witness, and its clients.
struct Load {
    cluster: Cluster<Link>,
    /// The index and proposal time of each uncommitted write.
    pending: VecDeque<(Index, Timestamp)>,
}

impl Load {
    fn start(bytes_per_second: u64, has_priority_lane: bool) -> Self {
        let mut membership = Membership::clone(&voters(3));
        membership.members[2].context = Member::witness_context(&[]);
        let recovered = Recovered {
            memberships: vec![(EntryId::ZERO, Arc::new(membership))],
            is_pristine: true,
            ..Recovered::default()
        };
        let now = Timestamp(1);
        let nodes = [LEADER, FOLLOWER, WITNESS].map(|id| {
            let mut config = Config::new(id, id.get());
            config.is_witness = id == WITNESS;
            let core = RaftCore::new(config, recovered.clone(), now);
            Node::new(core.expect("the state is valid"), Vec::new())
        });
        let link = Link { bytes_per_second, has_priority_lane, free_at: now, paused_until: now };
        let mut cluster = Cluster::new(nodes, link, now);
        cluster.step(LEADER, Input::Campaign);
        cluster.run_for(SECOND);
        Self { cluster, pending: VecDeque::new() }
    }

    fn leader(&self) -> &RaftCore {
        &self.cluster.nodes[&LEADER].core
    }

    fn is_degraded(&self) -> bool {
        self.leader().redundancy().is_degraded
    }

    fn is_redundant(&self) -> bool {
        !self.is_degraded() && self.leader().redundancy().single_copy_entries == 0
    }

    /// Stops the follower's link for `time`, and runs the clients meanwhile.
    fn pause(&mut self, time: Duration) -> Duration {
        self.run_for(SECOND / 10);
        self.cluster.network.paused_until = self.cluster.now + time;
        let latency = self.run_for(time);
        assert!(self.is_degraded());
        latency
    }

    /// Runs the clients, and returns the longest time that a write has waited.
    fn run_for(&mut self, time: Duration) -> Duration {
        let end = self.cluster.now + time;
        let mut longest = Duration::ZERO;
        while self.cluster.now < end {
            let commit = self.leader().status().commit_index;
            self.pending.retain(|&(index, _)| commit < index);
            while self.pending.len() < CLIENTS {
                self.propose();
            }
            longest = longest.max(self.cluster.now - self.pending[0].1);
            self.cluster.run_for(2 * DELAY);
        }
        longest
    }

    fn propose(&mut self) {
        static COMMAND: [u8; COMMAND_BYTES] = [7; COMMAND_BYTES];
        let index = self.leader().status().last.index.next();
        let command = Bytes::from_static(&COMMAND);
        let proposal = Proposal { id: ProposalId(index.get()), command, is_session: false };
        self.cluster.step(LEADER, Input::Propose(vec![proposal]));
        assert_eq!(self.leader().status().last, EntryId::new(index.get(), 1), "a write failed");
        self.pending.push_back((index, self.cluster.now));
    }
}

#[test]
fn redundancy_returns_after_a_pause_on_a_saturated_link() {
    for has_priority_lane in [true, false] {
        let mut load = Load::start(FOUR_MEGABITS, has_priority_lane);
        load.run_for(2 * SECOND);
        assert!(load.is_redundant());
        let mut latency = load.pause(SECOND);
        let deadline = load.cluster.now + 30 * SECOND;
        while !load.is_redundant() {
            latency = latency.max(load.run_for(SECOND / 10));
            assert!(load.cluster.now < deadline, "{:?}", load.leader().redundancy());
        }
        assert!(latency <= SECOND, "{latency:?}");
        load.run_for(5 * SECOND);
        assert!(load.is_redundant());
    }
}

/// The link carries less than one write per client and election timeout.
#[test]
fn no_entry_is_paced_for_longer_than_an_election_timeout() {
    let mut load = Load::start(30_000, true);
    load.pause(SECOND);
    load.run_for(5 * SECOND);
    let latency = load.run_for(10 * SECOND);
    // The leader releases an overdue entry with its next heartbeat at the latest.
    assert!(SECOND * 9 / 10 < latency && latency <= SECOND + SECOND / 10, "{latency:?}");
}

#[test]
fn a_silent_follower_on_a_fast_link_does_not_pace_the_writes() {
    let mut load = Load::start(TEN_GIGABITS, true);
    load.run_for(SECOND);
    load.cluster.nodes.remove(&FOLLOWER);
    load.run_for(SECOND * 7 / 10);
    assert!(load.run_for(2 * SECOND) < 10 * DELAY);
}

#[test]
fn a_follower_that_has_exited_does_not_pace_the_writes() {
    let mut load = Load::start(FOUR_MEGABITS, true);
    load.run_for(SECOND);
    load.cluster.nodes.remove(&FOLLOWER);
    load.run_for(5 * DELAY); // its last reply arrives
    load.cluster.step(LEADER, Input::PeerExited { id: FOLLOWER });
    load.run_for(20 * DELAY);
    assert!(load.run_for(2 * SECOND) < 10 * DELAY);
}

#[test]
fn pacing_ends_when_the_follower_dies() {
    let mut load = Load::start(FOUR_MEGABITS, true);
    load.pause(SECOND);
    load.run_for(SECOND);
    assert!(100 * DELAY < load.run_for(SECOND));
    load.cluster.nodes.remove(&FOLLOWER);
    load.run_for(2 * SECOND + SECOND / 10);
    assert!(load.run_for(SECOND) < 10 * DELAY);
}

#[test]
fn a_slow_disk_does_not_pace_the_writes() {
    let mut load = Load::start(TEN_GIGABITS, true);
    load.cluster.nodes.get_mut(&FOLLOWER).expect("running").sync_time = 2 * SECOND;
    load.run_for(2 * SECOND);
    assert!(load.is_degraded());
    let latency = load.run_for(8 * SECOND);
    assert!(latency < 10 * DELAY, "{latency:?}");
}

/// Each write takes 2 s to arrive, and waits for 8 s. The progress keeps the leader in its term.
#[test]
fn a_slow_link_delays_writes_that_need_two_copies_but_fails_none() {
    let mut load = Load::start(10_000, true);
    let leader = load.cluster.nodes.get_mut(&LEADER).expect("running");
    leader.configure(|options| options.single_copy_filter = Some(|_| false));
    for _ in 0..30 {
        load.run_for(SECOND);
        assert_eq!(load.leader().redundancy().single_copy_entries, 0);
    }
    assert!(Index(8) < load.leader().status().commit_index);
}

/// Proposes a command that needs two copies every 100 ms, or one of `first_bytes` and nothing else.
/// Returns the leader's term after `time`.
fn term_with_two_copies(load: &mut Load, time: Duration, first_bytes: Option<usize>) -> u64 {
    let leader = load.cluster.nodes.get_mut(&LEADER).expect("running");
    leader.configure(|options| options.single_copy_filter = Some(|_| false));
    let end = load.cluster.now + time;
    for number in 0.. {
        if number == 0 || first_bytes.is_none() {
            let command = Bytes::from(vec![7; first_bytes.unwrap_or(1)]);
            let proposal = Proposal { id: ProposalId(number), command, is_session: false };
            load.cluster.step(LEADER, Input::Propose(vec![proposal]));
        }
        load.cluster.run_for(SECOND / 10);
        if end <= load.cluster.now {
            break;
        }
    }
    load.leader().status().term().get()
}

#[test]
fn one_large_write_on_a_slow_link_does_not_end_the_term() {
    let mut load = Load::start(FOUR_MEGABITS / 2, true);
    assert_eq!(term_with_two_copies(&mut load, 15 * SECOND, Some(1_400_000)), 1);
    assert_eq!(load.leader().status().commit_index, Index(2));
}

#[test]
fn a_disk_that_stays_too_slow_for_two_copies_ends_only_one_term() {
    let mut load = Load::start(TEN_GIGABITS, true);
    load.cluster.nodes.get_mut(&FOLLOWER).expect("running").sync_time = 6 * SECOND;
    assert_eq!(term_with_two_copies(&mut load, 60 * SECOND, None), 2);

    load.cluster.nodes.get_mut(&FOLLOWER).expect("running").sync_time = Duration::ZERO;
    let before = load.leader().status().commit_index;
    assert_eq!(term_with_two_copies(&mut load, 15 * SECOND, None), 2);
    assert!(before.get() + 50 < load.leader().status().commit_index.get(), "writes have resumed");
}

/// The gaps between rare writes must not pass for delivery times, which would extend the wait.
#[test]
fn a_slow_disk_with_rare_writes_does_not_pass_for_a_slow_link() {
    let mut load = Load::start(TEN_GIGABITS, true);
    load.cluster.nodes.get_mut(&FOLLOWER).expect("running").sync_time = 12 * SECOND;
    assert_eq!(term_with_two_copies(&mut load, 4 * SECOND, Some(1)), 1);
    assert_eq!(term_with_two_copies(&mut load, 2 * SECOND, Some(1)), 2);
}
