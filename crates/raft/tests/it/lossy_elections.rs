//! Measures failover time with 10% message loss, in virtual time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kontiki_raft::{
    Apply, Config, Effects, EntryId, Envelope, Index, Input, Membership, NodeId, Outbound,
    RaftCore, Recovered, Role, Timestamp,
};

const LOST_PERCENT: u64 = 10;

/// Cores with instant disks, connected by lossy links with latency.
struct World {
    now: Timestamp,
    random: u64,
    nodes: BTreeMap<NodeId, RaftCore>,
    /// Keyed by arrival time, with a sequence number to break ties.
    in_flight: BTreeMap<(Timestamp, u64), (NodeId, Envelope)>,
    sent: u64,
}

impl World {
    fn new(seed: u64, size: u64) -> Self {
        let now = Timestamp(1_000_000_000);
        let genesis = Arc::new(Membership::of_voters((1..=size).map(|id| (NodeId(id), ""))));
        let start = |id| {
            let recovered = Recovered {
                memberships: vec![(EntryId::ZERO, Arc::clone(&genesis))],
                is_pristine: true,
                ..Recovered::default()
            };
            let config = Config::new(id, seed * 16 + id.get());
            (id, RaftCore::new(config, recovered, now).expect("a new node starts"))
        };
        let nodes = (1..=size).map(NodeId).map(start).collect();
        Self { now, random: seed, nodes, in_flight: BTreeMap::new(), sent: 0 }
    }

    fn pick(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % below
    }

    fn step(&mut self, id: NodeId, input: Input) {
        let Some(core) = self.nodes.get_mut(&id) else { return };
        core.step(self.now, input);
        let mut effects = Effects::default();
        let mut messages = Vec::new();
        loop {
            core.poll(self.now, &mut effects);
            if effects.is_empty() {
                break;
            }
            messages.append(&mut effects.messages);
            if let Some(write) = effects.write.take() {
                core.step(self.now, Input::Persisted(write.ticket));
            }
            for apply in effects.apply.drain(..) {
                let Apply::Entries(entries) = apply else { continue };
                let upto = entries.last().map_or(Index::ZERO, |entry| entry.id.index);
                core.step(self.now, Input::Applied { upto, durable: Index::ZERO });
            }
        }
        for message in messages {
            let Outbound::Send(envelope) = message else { continue };
            let delay = Duration::from_micros(500 + self.pick(2_000));
            if LOST_PERCENT <= self.pick(100) {
                self.sent += 1;
                self.in_flight.insert((self.now + delay, self.sent), (id, envelope));
            }
        }
    }

    /// Processes the next message or timer.
    fn advance(&mut self) {
        let timers = self.nodes.iter().filter_map(|(&id, core)| Some((core.next_deadline()?, id)));
        let timer = timers.min().expect("a timer is set");
        if let Some((&(at, number), _)) = self.in_flight.first_key_value()
            && at <= timer.0
        {
            let (from, envelope) = self.in_flight.remove(&(at, number)).expect("it exists");
            self.now = at;
            let Envelope { to, message } = envelope;
            self.step(to, Input::Message { from, message });
        } else {
            self.now = self.now.max(timer.0);
            self.step(timer.1, Input::Timeout);
        }
    }

    fn until_led(&mut self) -> NodeId {
        loop {
            let is_leader = |core: &RaftCore| core.status().soft_state.role == Role::Leader;
            if let Some((&id, _)) = self.nodes.iter().find(|(_, core)| is_leader(core)) {
                return id;
            }
            self.advance();
        }
    }
}

/// Returns the time to elect a new leader after the leader fails.
fn failover_time(seed: u64, size: u64) -> Duration {
    let mut world = World::new(seed, size);
    let end = world.now + Duration::from_millis(3_000 + world.pick(1_000));
    while world.now < end {
        world.advance();
    }
    let leader = world.until_led();
    world.nodes.remove(&leader);
    let began = world.now;
    world.until_led();
    world.now - began
}

/// A lost vote request or response costs only a fraction of an election timeout (§5.1).
#[test]
fn lost_votes_do_not_cost_whole_elections() {
    for size in [3, 5] {
        let mut times: Vec<Duration> = (0..2_000).map(|seed| failover_time(seed, size)).collect();
        times.sort_unstable();
        let [median, p99, longest] = [1_000, 1_980, 1_999].map(|at| times[at]);
        println!("{size} servers: median {median:?}, p99 {p99:?}, longest {longest:?}");
        let timeout = Config::new(NodeId(1), 0).election_timeout;
        assert!(p99 < timeout * 9 / 4, "{size} servers: p99 is {p99:?}");
    }
}
