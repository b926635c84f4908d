//! The simulated network. Each direction of a link has its own faults.

use std::{collections::BTreeMap, time::Duration};

use kontiki::transport::Lane;
use kontiki_raft::{Message, NodeId, Purpose, Timestamp};

use super::{connections::Connections, place};
use crate::kernel::{Dice, Fifo, Stream, nanos};

/// Network behavior. Probabilities are per million messages.
#[derive(Clone, Debug)]
pub struct NetworkSettings {
    /// The minimum and maximum latency.
    pub delay: (Duration, Duration),
    /// The rate of lost messages.
    pub loss: u64,
    /// The rate of duplicated messages.
    pub duplicates: u64,
    /// The rate of messages that are delayed by up to one second.
    pub stragglers: u64,
    /// Whether two thirds of all responses are delayed by 0.2 to 2.2 s ("long reordering" in the
    /// labs).
    pub has_long_reordering: bool,
    /// Whether each link delivers messages in order, like a TCP connection.
    pub is_ordered: bool,
    /// Whether messages already in flight are still delivered after a link is partitioned.
    pub keeps_in_flight: bool,
    /// The bandwidth in bytes per second, or zero for no limit. Excess traffic is queued.
    pub rate: u64,
    /// Whether small and large messages use separate connections.
    pub has_lanes: bool,
}

impl NetworkSettings {
    /// Returns the reliable lab network, with 1 to 10 ms of latency, ordered delivery and no loss.
    #[must_use]
    pub const fn reliable() -> Self {
        Self {
            delay: (Duration::from_millis(1), Duration::from_millis(10)),
            loss: 0,
            duplicates: 0,
            stragglers: 0,
            has_long_reordering: false,
            is_ordered: true,
            keeps_in_flight: false,
            rate: 0,
            has_lanes: false,
        }
    }

    /// Returns the unreliable lab network, with 1 to 27 ms of latency, reordering and 10% loss.
    #[must_use]
    pub const fn unreliable() -> Self {
        Self {
            delay: (Duration::from_millis(1), Duration::from_millis(27)),
            loss: 100_000,
            is_ordered: false,
            ..Self::reliable()
        }
    }
}

/// All links of a simulated cluster.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) settings: NetworkSettings,
    dice: Dice,
    /// The queue size of a slow link. Further messages are rejected.
    pub(crate) queue_bytes_max: u64,
    /// By sender, then by receiver.
    links: Vec<Vec<Link>>,
    /// The latest arrival time on each snapshot connection, by sender and connection number.
    last_bulk: BTreeMap<(NodeId, u64), u64>,
    pub(crate) connections: Connections,
    /// When the restored links have sent what they had queued, which leaves at the throttled rate.
    pub(crate) drained_at: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    is_cut: bool,
    /// Packets larger than [`PACKET_BYTES`] are dropped.
    is_narrow: bool,
    /// This link's own bandwidth limit, in bytes per second.
    rate: u64,
    sent: u64,
    /// The arrival time of the last message in each lane, used for ordered delivery.
    last_arrival: [u64; 2],
    /// Each lane's send queue, which has the link's whole bandwidth. The snapshot lane is last.
    queues: [Fifo; 3],
    /// The total bytes sent.
    bytes: u64,
    bulk_sent: u64,
}

/// The largest packet that passes a link with a misconfigured MTU, slightly less than an Ethernet
/// frame.
const PACKET_BYTES: usize = 1_400;

/// The index of the snapshot lane, which follows the message lanes.
const SNAPSHOTS: usize = 2;

/// The arrival times of a message, which is delivered zero, one or two times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrivals {
    /// The queue was full.
    Full,
    None,
    Once(u64),
    Twice(u64, u64),
}

impl Network {
    pub(crate) fn new(settings: NetworkSettings, dice: Dice, queue_bytes_max: u64) -> Self {
        Self {
            settings,
            dice,
            queue_bytes_max,
            links: Vec::new(),
            last_bulk: BTreeMap::new(),
            connections: Connections::default(),
            drained_at: Duration::ZERO,
        }
    }

    /// Returns the total number of bytes sent to this node.
    pub(crate) fn bytes_to(&self, to: NodeId) -> u64 {
        self.links.iter().map(|links| links[place(to)].bytes).sum()
    }

    /// Adds a fully connected node.
    pub(crate) fn add(&mut self, id: NodeId) {
        let count = place(id) + 1;
        self.links.resize(count, Vec::new());
        for links in &mut self.links {
            links.resize(count, Link::default());
        }
    }

    fn link(&mut self, from: NodeId, to: NodeId) -> &mut Link {
        &mut self.links[place(from)][place(to)]
    }

    /// Cuts or heals one direction. Returns whether the state changed.
    pub(crate) fn set_cut(&mut self, from: NodeId, to: NodeId, is_cut: bool) -> bool {
        let link = self.link(from, to);
        std::mem::replace(&mut link.is_cut, is_cut) != is_cut
    }

    /// Sets whether large packets are dropped in one direction. Returns whether the state changed.
    pub(crate) fn set_narrow(&mut self, from: NodeId, to: NodeId, is_narrow: bool) -> bool {
        let link = self.link(from, to);
        std::mem::replace(&mut link.is_narrow, is_narrow) != is_narrow
    }

    /// Limits one direction, in bytes per second. Zero removes its own limit.
    pub(crate) fn set_rate(&mut self, from: NodeId, to: NodeId, rate: u64) -> bool {
        let link = self.link(from, to);
        let has_changed = std::mem::replace(&mut link.rate, rate) != rate;
        if has_changed && rate == 0 {
            let ends = link.queues[..SNAPSHOTS].iter().map(|queue| queue.backlog(Timestamp(0)));
            self.drained_at = ends.max().unwrap_or_default().max(self.drained_at);
        }
        has_changed
    }

    pub(crate) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.links[place(from)][place(to)].is_cut
    }

    /// Whether a message that is due now is delivered.
    pub(crate) fn delivers(&self, from: NodeId, to: NodeId) -> bool {
        self.settings.keeps_in_flight || !self.is_cut(from, to)
    }

    /// Decides whether and when a message arrives.
    pub(crate) fn send(
        &mut self,
        now: u64,
        from: NodeId,
        to: NodeId,
        message: &Message,
        bytes: usize,
    ) -> Arrivals {
        let key = key(from, to);
        let dice = self.dice;
        let lane = usize::from(self.settings.has_lanes && Lane::of(message) == Lane::Append);
        let link = self.link(from, to);
        link.sent += 1;
        let count = link.sent;
        let is_too_large = link.is_narrow && PACKET_BYTES < bytes;
        if link.is_cut || dice.chance(self.settings.loss, Stream::Loss, key, count) {
            return Arrivals::None;
        }
        let Some(left) = self.leave(now, from, to, lane, bytes) else { return Arrivals::Full };
        if is_too_large {
            return Arrivals::None;
        }
        let first = self.arrival(left, from, to, (lane, is_reply(message)), count * 2);
        if dice.chance(self.settings.duplicates, Stream::Duplicate, key, count) {
            let second = self.arrival(left, from, to, (lane, is_reply(message)), count * 2 + 1);
            return Arrivals::Twice(first, second);
        }
        Arrivals::Once(first)
    }

    /// When a message's last byte is sent, or `None` if the queue is full.
    fn leave(
        &mut self,
        now: u64,
        from: NodeId,
        to: NodeId,
        lane: usize,
        bytes: usize,
    ) -> Option<u64> {
        const NANOS: u64 = 1_000_000_000;
        let (all, queue_bytes_max) = (self.settings.rate, self.queue_bytes_max);
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let link = self.link(from, to);
        let rate = [all, link.rate].into_iter().filter(|&rate| rate != 0).min();
        let Some(rate) = rate else {
            link.bytes += bytes;
            return Some(now);
        };
        let queue = &mut link.queues[lane];
        let waiting = nanos(queue.backlog(Timestamp(now))).saturating_mul(rate) / NANOS;
        // An empty queue accepts a message of any size.
        if lane != SNAPSHOTS && 0 < waiting && queue_bytes_max < waiting.saturating_add(bytes) {
            return None;
        }
        link.bytes += bytes;
        let duration = Duration::from_nanos(bytes.saturating_mul(NANOS) / rate);
        Some(queue.schedule(Timestamp(now), duration).get())
    }

    /// When data on a snapshot connection arrives. It arrives in order or not at all.
    pub(crate) fn send_bulk(
        &mut self,
        now: u64,
        from: NodeId,
        to: NodeId,
        connection: u64,
        bytes: usize,
    ) -> Option<u64> {
        let (dice, key) = (self.dice, key(from, to) << 32);
        let loss = self.settings.loss / 4;
        let delay = nanos(self.settings.delay.0)..=nanos(self.settings.delay.1);
        let left = self.leave(now, from, to, SNAPSHOTS, bytes)?;
        let link = self.link(from, to);
        link.bulk_sent += 1;
        let is_too_large = link.is_narrow && PACKET_BYTES < bytes;
        if link.is_cut || is_too_large || dice.chance(loss, Stream::Loss, key, link.bulk_sent) {
            return None;
        }
        let at = left + dice.within(&delay, Stream::Delay, key, link.bulk_sent);
        let last = self.last_bulk.entry((from, connection)).or_default();
        *last = at.max(*last + 1);
        Some(*last)
    }

    fn arrival(
        &mut self,
        now: u64,
        from: NodeId,
        to: NodeId,
        (lane, is_reply): (usize, bool),
        count: u64,
    ) -> u64 {
        let (dice, key) = (self.dice, key(from, to));
        let settings = &self.settings;
        let delay = nanos(settings.delay.0)..=nanos(settings.delay.1);
        let mut arrival = now + dice.within(&delay, Stream::Delay, key, count);
        if dice.chance(settings.stragglers, Stream::Delay, !key, count) {
            arrival += dice.below(MAX_STRAGGLE, Stream::Delay, !key, !count);
        }
        if settings.has_long_reordering
            && is_reply
            && dice.below(3, Stream::Reorder, key, count) < 2
        {
            // As in the course's network: 200 ms plus up to 2 s, with longer delays less likely.
            let bound = 1 + dice.below(2_000, Stream::Reorder, !key, count);
            let more = 200 + dice.below(bound, Stream::Reorder, key, !count);
            arrival += more * 1_000_000;
        }
        if settings.is_ordered {
            let link = self.link(from, to);
            arrival = arrival.max(link.last_arrival[lane] + 1);
            link.last_arrival[lane] = arrival;
        }
        arrival
    }
}

/// One second, in nanoseconds.
const MAX_STRAGGLE: u64 = 1_000_000_000;

/// The link's RNG key.
const fn key(from: NodeId, to: NodeId) -> u64 {
    from.get() << 16 | to.get()
}

fn is_reply(message: &Message) -> bool {
    message.body.purpose() == Purpose::Answer
}

#[cfg(test)]
mod tests {
    use kontiki_raft::{AppendEntries, Body, Entry, Payload, Term};

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const MILLI: u64 = 1_000_000;

    /// Creates two nodes whose links have no latency and carry one byte per microsecond.
    fn network(has_lanes: bool) -> Network {
        let settings = NetworkSettings {
            delay: (Duration::ZERO, Duration::ZERO),
            rate: 1_000_000,
            has_lanes,
            ..NetworkSettings::reliable()
        };
        let mut network = Network::new(settings, Dice::new(1), 10_000);
        network.add(A);
        network.add(B);
        network
    }

    fn message(is_large: bool) -> Message {
        let id = kontiki_raft::EntryId { index: kontiki_raft::Index(1), term: Term(1) };
        let entries = if is_large { vec![Entry::new(id, Payload::Blank)] } else { Vec::new() };
        let append = AppendEntries {
            session: kontiki_raft::Session(1),
            round: kontiki_raft::Round(1),
            prev: kontiki_raft::EntryId::ZERO,
            commit: kontiki_raft::Index::ZERO,
            held_by_all: kontiki_raft::Index::ZERO,
            readmission: None,
            entries,
        };
        Message { term: Term(1), body: Body::AppendEntries(append) }
    }

    #[test]
    fn limited_bandwidth_delays_later_messages() {
        for has_lanes in [false, true] {
            let mut network = network(has_lanes);
            let large = network.send(0, A, B, &message(true), 4_000);
            assert_eq!(large, Arrivals::Once(4 * MILLI));
            let small = network.send(0, A, B, &message(false), 1_000);
            let waits = if has_lanes { MILLI } else { 5 * MILLI };
            assert!(matches!(small, Arrivals::Once(at) if at <= waits + 1 && waits <= at));
            assert_eq!(network.send(0, A, B, &message(true), 9_000), Arrivals::Full);
            // The reverse direction has room, and so does this one after its queue drains.
            assert_ne!(network.send(0, B, A, &message(true), 9_000), Arrivals::Full);
            assert_ne!(network.send(9 * MILLI, A, B, &message(true), 9_000), Arrivals::Full);
        }
    }

    #[test]
    fn a_narrow_link_drops_large_packets_in_one_direction() {
        let mut network = network(true);
        network.set_narrow(A, B, true);
        assert_eq!(network.send(0, A, B, &message(true), 1_500), Arrivals::None);
        assert_ne!(network.send(0, A, B, &message(true), 1_400), Arrivals::None);
        assert_ne!(network.send(0, B, A, &message(true), 1_500), Arrivals::None);
        assert_eq!(network.send_bulk(0, A, B, 1, 1_500), None);
    }
}
