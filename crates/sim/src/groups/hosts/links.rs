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

    fn forward(&mut self, from: u64, to: u64, lane: HostLane, frame: Vec<u8>) {
        self.sent_bytes += frame.len() as u64;
        if self.links.cut.contains(&(from, to)) || self.draws.percent(self.links.loss_percent) {
            return;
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
