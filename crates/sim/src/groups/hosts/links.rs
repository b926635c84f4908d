//! Carries frames from the send queues to their receivers, with the injected network faults.

use std::{collections::BTreeSet, time::Duration};

use kontiki::unstable::HostLane;

use super::{Hosts, event_loop::Event};
use crate::{groups::environment::Actor, kernel::lock};

/// The behavior of the network.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Links {
    /// The pairs of sender and receiver whose frames are dropped.
    pub cut: BTreeSet<(u64, u64)>,
    /// The percentage of frames that are dropped.
    pub loss_percent: u64,
    /// The percentage of frames that are also delivered again, up to three seconds later.
    pub duplicate_percent: u64,
    /// If set, every frame is delivered again after this delay.
    pub replays_after: Option<Duration>,
    /// The maximum additional delay of a frame. Frames on one lane keep their order.
    pub jitter: Duration,
    /// The additional delay of every frame.
    pub delay: Duration,
    /// The hosts that act like version 0.1.2, which neither announces nor receives extensions.
    pub without_extensions: BTreeSet<u64>,
}

/// The layout of a frame, from `docs/internals/peer-protocol.md`.
const SEQUENCE_OFFSET: usize = 16;
const ITEM_HEADER_BYTES: usize = 5;
const HEARTBEAT: u8 = 1;
const EXTENSION: u8 = 30;
const UNKNOWN: u8 = u8::MAX;

impl Links {
    /// Edits the items of a frame that an earlier version would not have sent or understood.
    fn downgrade(&self, from: u64, to: u64, frame: &mut [u8]) {
        let sequence = frame[SEQUENCE_OFFSET..].iter().take_while(|byte| 0x80 <= **byte);
        let mut at = SEQUENCE_OFFSET + sequence.count() + 1;
        while let Some(&[tag, a, b, c, d]) = frame.get(at..at + ITEM_HEADER_BYTES) {
            let end = at + ITEM_HEADER_BYTES + u32::from_le_bytes([a, b, c, d]) as usize;
            match tag {
                HEARTBEAT if self.without_extensions.contains(&from) => frame[end - 1] = 0,
                EXTENSION if self.without_extensions.contains(&to) => frame[at] = UNKNOWN,
                _ => {}
            }
            at = end;
        }
    }
}

impl Hosts {
    /// Forwards the frames that a link has finished transmitting.
    pub(super) fn turn_link(&mut self, from: u64, to: u64) {
        let now = self.environment.now();
        let mut connections = lock(&self.environment.connections);
        let Some(link) = connections.links.get_mut(&(from, to)) else { return };
        let frames: Vec<_> = std::iter::from_fn(|| link.pop(now)).collect();
        let next = link.next_completion();
        drop(connections);
        frames.into_iter().for_each(|(lane, frame)| self.forward(from, to, lane, frame));
        if let Some(at) = next {
            self.schedule_turn(Actor::Link(from, to), at);
        }
    }

    fn forward(&mut self, from: u64, to: u64, lane: HostLane, mut frame: Vec<u8>) {
        self.sent_bytes += frame.len() as u64;
        if self.links.cut.contains(&(from, to)) || self.draws.percent(self.links.loss_percent) {
            return;
        }
        if !self.links.without_extensions.is_empty() {
            self.links.downgrade(from, to, &mut frame);
        }
        let is_duplicated = self.draws.percent(self.links.duplicate_percent);
        let duplicate = is_duplicated.then(|| self.after(Duration::from_secs(3)));
        let replay = self.links.replays_after.map(|delay| self.environment.now() + delay);
        if let Some(at) = duplicate.or(replay) {
            self.events.schedule(at, Event::Deliver { from, to, frame: frame.clone() });
        }
        let earliest =
            self.after(self.links.jitter) + self.links.delay + Duration::from_micros(200);
        let last = self.arrivals.entry((from, to, lane)).or_default();
        *last = earliest.max(*last);
        self.events.schedule(*last, Event::Deliver { from, to, frame });
    }
}
