//! A link or a disk with a finite bandwidth.

use std::collections::{BTreeMap, VecDeque};

use kontiki_raft::Timestamp;

/// The bandwidth at which transfers take no time.
pub(crate) const UNLIMITED: u64 = u64::MAX;

/// Progress is counted in these fractions of a byte, so that one nanosecond transfers as many units
/// as the bandwidth has bytes per second.
const UNITS_PER_BYTE: u128 = 1_000_000_000;

/// Transfers items of type `T` on flows with keys of type `K`, such as connections or threads.
///
/// Each flow is a FIFO queue. The flows with queued items share the bandwidth equally, so a large
/// transfer slows other flows down but does not block them.
#[derive(Debug)]
pub(crate) struct Channel<K, T> {
    bytes_per_second: u64,
    /// Contains no empty flows.
    flows: BTreeMap<K, Flow<T>>,
    completed: VecDeque<(K, T)>,
    updated_at: Timestamp,
}

#[derive(Debug)]
struct Flow<T> {
    items: VecDeque<(usize, T)>,
    queued_bytes: usize,
    /// The transferred units of the first item.
    progress: u128,
}

impl<T> Flow<T> {
    fn remaining(&self) -> u128 {
        self.items.front().map_or(0, |(bytes, _)| *bytes as u128 * UNITS_PER_BYTE - self.progress)
    }
}

impl<K, T> Default for Channel<K, T> {
    fn default() -> Self {
        Self {
            bytes_per_second: UNLIMITED,
            flows: BTreeMap::new(),
            completed: VecDeque::new(),
            updated_at: Timestamp(0),
        }
    }
}

impl<K: Copy + Ord, T> Channel<K, T> {
    /// Changes the bandwidth, also for transfers in progress. At zero, the channel hangs.
    pub(crate) fn set_bandwidth(&mut self, now: Timestamp, bytes_per_second: u64) {
        self.advance(now);
        self.bytes_per_second = bytes_per_second;
    }

    /// Returns the free space of a flow whose queue holds `queue_bytes`.
    pub(crate) fn free_bytes(&self, flow: K, queue_bytes: usize) -> usize {
        queue_bytes.saturating_sub(self.flows.get(&flow).map_or(0, |it| it.queued_bytes))
    }

    /// Queues an item. The caller enforces the bound with [`free_bytes`](Self::free_bytes).
    pub(crate) fn push(&mut self, now: Timestamp, flow: K, bytes: usize, item: T) {
        self.advance(now);
        if self.bytes_per_second == UNLIMITED {
            return self.completed.push_back((flow, item));
        }
        let empty = || Flow { items: VecDeque::new(), queued_bytes: 0, progress: 0 };
        let flow = self.flows.entry(flow).or_insert_with(empty);
        flow.items.push_back((bytes, item));
        flow.queued_bytes += bytes;
    }

    /// Removes the next item whose transfer is complete.
    pub(crate) fn pop(&mut self, now: Timestamp) -> Option<(K, T)> {
        self.advance(now);
        self.completed.pop_front()
    }

    /// Returns when [`pop`](Self::pop) next returns an item, unless the channel is changed before.
    pub(crate) fn next_completion(&self) -> Option<Timestamp> {
        if self.completed.is_empty() {
            self.next_in_progress().map(|(at, _)| at)
        } else {
            Some(self.updated_at)
        }
    }

    /// Removes all items.
    pub(crate) fn clear(&mut self) {
        self.flows.clear();
        self.completed.clear();
    }

    /// Returns when the next transfer completes, and the units that each flow transfers until then.
    fn next_in_progress(&self) -> Option<(Timestamp, u128)> {
        let units = self.flows.values().map(Flow::remaining).min()?;
        let nanos = match self.bytes_per_second {
            0 => return None,
            UNLIMITED => 0,
            rate => (units * self.flows.len() as u128).div_ceil(rate.into()),
        };
        let nanos = u64::try_from(nanos).unwrap_or(u64::MAX);
        Some((Timestamp(self.updated_at.0.saturating_add(nanos)), units))
    }

    fn advance(&mut self, now: Timestamp) {
        while let Some((at, units)) = self.next_in_progress().filter(|(at, _)| *at <= now) {
            self.updated_at = at;
            self.transfer(units);
        }
        let nanos = u128::from(now.0.saturating_sub(self.updated_at.0));
        self.updated_at = self.updated_at.max(now);
        if 0 < nanos && !self.flows.is_empty() {
            self.transfer(nanos * u128::from(self.bytes_per_second) / self.flows.len() as u128);
        }
    }

    /// Advances each flow by `units`, which must not exceed the remainder of any first item.
    fn transfer(&mut self, units: u128) {
        self.flows.retain(|&key, flow| {
            flow.progress += units;
            if flow.remaining() == 0
                && let Some((bytes, item)) = flow.items.pop_front()
            {
                (flow.progress, flow.queued_bytes) = (0, flow.queued_bytes - bytes);
                self.completed.push_back((key, item));
            }
            !flow.items.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn millis(count: u64) -> Timestamp {
        Timestamp(count * 1_000_000)
    }

    fn drain(channel: &mut Channel<u8, char>) -> Vec<(char, Timestamp)> {
        let next = || {
            let at = channel.next_completion()?;
            Some((channel.pop(at)?.1, at))
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn flows_keep_their_order_and_share_the_bandwidth() {
        let mut channel = Channel::default();
        channel.set_bandwidth(millis(0), 1_000);
        channel.push(millis(0), 1, 100, 'a');
        channel.push(millis(0), 1, 1, 'b');
        channel.push(millis(50), 2, 10, 'c');
        assert_eq!(
            [channel.free_bytes(1, 150), channel.free_bytes(2, 5), channel.free_bytes(3, 5)],
            [49, 0, 5]
        );
        assert_eq!(
            drain(&mut channel),
            [('c', millis(70)), ('a', millis(110)), ('b', millis(111))]
        );
    }

    #[test]
    fn a_new_bandwidth_applies_to_transfers_in_progress() {
        let mut channel = Channel::default();
        channel.set_bandwidth(millis(0), 1_000);
        channel.push(millis(0), 1, 100, 'a');
        channel.set_bandwidth(millis(40), 0);
        assert_eq!((channel.next_completion(), channel.pop(millis(500))), (None, None));
        channel.set_bandwidth(millis(1_000), 2_000);
        assert_eq!(drain(&mut channel), [('a', millis(1_030))]);
        channel.push(millis(2_000), 1, 100, 'b');
        channel.set_bandwidth(millis(2_001), UNLIMITED);
        channel.push(millis(2_001), 1, 100, 'c');
        assert_eq!(drain(&mut channel), [('b', millis(2_001)), ('c', millis(2_001))]);
    }
}
