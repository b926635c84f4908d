//! A follower behind a slow link gets each entry about once.
//!
//! As over TCP, nothing is lost, entries keep their order, and heartbeats overtake them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kontiki_raft::{
    Apply, Body, Bytes, Config, Effects, Entry, EntryId, Index, Input, Membership, Message, NodeId,
    Outbound, Proposal, ProposalId, RaftCore, Recovered, Role, Timestamp,
};

const LEADER: NodeId = NodeId(1);
const SLOW: NodeId = NodeId(3);
const DELAY: Duration = Duration::from_millis(1);

/// Three nodes with instant disks. Entries from the leader to `SLOW` are rate-limited.
struct World {
    now: Timestamp,
    nodes: BTreeMap<NodeId, RaftCore>,
    /// Scheduled inputs, ordered by time and then by creation.
    agenda: BTreeMap<(Timestamp, u64), (NodeId, Input)>,
    log: BTreeMap<Index, Entry>,
    bytes_per_second: u64,
    entry_bytes: usize,
    link_free_at: Timestamp,
    count: u64,
    /// Bytes of entries that were sent to `SLOW`.
    sent_bytes: usize,
}

impl World {
    fn new(bytes_per_second: u64, entry_bytes: usize) -> Self {
        let voters = [1, 2, 3].map(|id| (NodeId(id), id.to_string()));
        let genesis = Arc::new(Membership::of_voters(voters));
        let nodes = [1, 2, 3].map(NodeId).map(|id| {
            let recovered = Recovered {
                memberships: vec![(EntryId::ZERO, Arc::clone(&genesis))],
                is_pristine: true,
                ..Recovered::default()
            };
            let config = Config::new(id, id.get());
            (id, RaftCore::new(config, recovered, Timestamp(0)).expect("it is new"))
        });
        let mut world = Self {
            now: Timestamp(0),
            nodes: nodes.into_iter().collect(),
            agenda: BTreeMap::new(),
            log: BTreeMap::new(),
            bytes_per_second,
            entry_bytes,
            link_free_at: Timestamp(0),
            count: 0,
            sent_bytes: 0,
        };
        world.step(LEADER, Input::Campaign);
        world.run(Duration::from_secs(1));
        assert_eq!(world.nodes[&LEADER].status().soft_state.role, Role::Leader);
        world
    }

    fn plan(&mut self, at: Timestamp, to: NodeId, input: Input) {
        self.count += 1;
        self.agenda.insert((at, self.count), (to, input));
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        let bytes = match &message.body {
            Body::AppendEntries(append) => append.entries.iter().map(Entry::byte_len).sum(),
            _ => 0,
        };
        let mut at = self.now;
        if to == SLOW && 0 < bytes {
            self.sent_bytes += bytes;
            let nanos =
                u64::try_from(bytes).expect("small") * 1_000_000_000 / self.bytes_per_second;
            at = at.max(self.link_free_at) + Duration::from_nanos(nanos);
            self.link_free_at = at;
        }
        self.plan(at + DELAY, to, Input::Message { from, message });
    }

    fn step(&mut self, id: NodeId, input: Input) {
        let now = self.now;
        let mut inputs = vec![input];
        while !inputs.is_empty() {
            let core = self.nodes.get_mut(&id).expect("it exists");
            inputs.drain(..).for_each(|input| core.step(now, input));
            let mut effects = Effects::default();
            core.poll(now, &mut effects);
            if let Some(write) = effects.write.take() {
                if id == LEADER {
                    let entries = write.batch.entries.into_iter();
                    self.log.extend(entries.map(|entry| (entry.id.index, entry)));
                }
                inputs.push(Input::Persisted(write.ticket));
            }
            for apply in effects.apply.drain(..) {
                let upto = match apply {
                    Apply::Entries(entries) => entries.last().expect("not empty").id.index,
                    Apply::Stored(range) => *range.end(),
                    Apply::Snapshot(meta) => meta.last.index,
                };
                inputs.push(Input::Applied { upto, durable: upto });
            }
            for outbound in effects.messages.drain(..) {
                let envelope = match outbound {
                    Outbound::Send(envelope) => envelope,
                    Outbound::SendStored { mut envelope, range, bytes_max, .. } => {
                        let mut bytes = 0;
                        let entries = self.log.range(range).map(|(_, entry)| entry.clone());
                        let entries = entries.take_while(|entry| {
                            bytes += entry.byte_len();
                            bytes <= bytes_max
                        });
                        if let Body::AppendEntries(append) = &mut envelope.message.body {
                            append.entries = entries.collect();
                        }
                        envelope
                    }
                };
                self.send(id, envelope.to, envelope.message);
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let timer =
                self.nodes.iter().filter_map(|(&id, core)| Some((core.next_deadline()?, id)));
            let (due, id) = timer.min().expect("a timer is set");
            let next = self.agenda.first_key_value().map(|(&(at, _), _)| at);
            let at = next.map_or(due, |next| next.min(due));
            if end < at {
                self.now = end;
                return;
            }
            self.now = self.now.max(at);
            if next.is_some_and(|next| next <= due) {
                let (_, (to, input)) = self.agenda.pop_first().expect("it exists");
                self.step(to, input);
            } else {
                self.step(id, Input::Timeout);
            }
        }
    }

    fn propose(&mut self) {
        self.count += 1;
        let command = Bytes::from(vec![7; self.entry_bytes]);
        let id = ProposalId(self.count);
        self.step(LEADER, Input::Propose(vec![Proposal { id, command, is_session: false }]));
    }

    fn lag(&self) -> u64 {
        let last = |id: NodeId| self.nodes[&id].status().last.index.get();
        last(LEADER) - last(SLOW)
    }
}

/// The follower lacks `behind` entries, and one more is written every 100 ms while it catches
/// up. Returns how long that takes, and the bytes sent for each byte needed.
fn catch_up(bytes_per_second: u64, entry_bytes: usize, behind: usize) -> (Duration, f64) {
    let mut world = World::new(bytes_per_second, entry_bytes);
    for _ in 0..behind {
        world.propose();
        world.run(2 * DELAY);
    }
    let began = world.now;
    while 1 < world.lag() {
        world.propose();
        world.run(Duration::from_millis(100));
        assert!(world.now < began + Duration::from_secs(1_000), "it never catches up");
    }
    let needed: usize = world.log.values().map(Entry::byte_len).sum();
    #[expect(clippy::cast_precision_loss, reason = "a ratio of sizes far below 2^52")]
    let sent_for_needed = world.sent_bytes as f64 / needed as f64;
    (world.now - began, sent_for_needed)
}

#[test]
fn a_follower_behind_a_slow_link_is_sent_everything_once() {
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
    let mut world = World::new(50_000, 10_000);
    for _ in 0..100 {
        world.propose();
        world.run(Duration::from_millis(500));
    }
    let needed: usize = world.log.values().map(Entry::byte_len).sum();
    assert!(world.sent_bytes * 10 < needed * 11, "{} bytes sent for {needed}", world.sent_bytes);
}
