//! Decides which groups run, with a ready queue and a deadline heap.
//!
//! A group runs when it is woken, when it receives an input, or when its deadline passes. A group
//! without a deadline costs nothing.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, VecDeque},
    sync::Arc,
    task::{Wake, Waker},
};

use kontiki_log::shared::GroupId;
use kontiki_raft::Timestamp;

use super::{event_loop::Next, mailbox::Mailbox};

/// The maximum number of groups per round, so that the event loop's other work is not delayed.
const ROUND_MAX: usize = 1024;

pub(crate) struct Scheduler<G> {
    slots: BTreeMap<GroupId, Slot<G>>,
    ready: VecDeque<GroupId>,
    /// May contain outdated deadlines, which are skipped.
    deadlines: BinaryHeap<Reverse<(Timestamp, GroupId)>>,
    /// The groups that other tasks and threads have woken.
    woken: Mailbox<GroupId>,
}

struct Slot<G> {
    group: G,
    waker: Waker,
    is_ready: bool,
    /// The earliest deadline in the heap. The group's actual deadline may be later.
    armed: Option<Timestamp>,
}

struct GroupWaker(GroupId, Mailbox<GroupId>);

impl Wake for GroupWaker {
    fn wake(self: Arc<Self>) {
        self.1.push(self.0);
    }
}

impl<G> Default for Scheduler<G> {
    fn default() -> Self {
        let (slots, ready, deadlines) = (BTreeMap::new(), VecDeque::new(), BinaryHeap::new());
        Self { slots, ready, deadlines, woken: Mailbox::default() }
    }
}

impl<G> Scheduler<G> {
    /// Adds a group, which runs in the next round.
    pub(crate) fn insert(&mut self, id: GroupId, group: G) {
        let waker = Arc::new(GroupWaker(id, self.woken.clone())).into();
        self.slots.insert(id, Slot { group, waker, is_ready: false, armed: None });
        self.schedule(id);
    }

    pub(crate) fn get(&self, id: GroupId) -> Option<&G> {
        self.slots.get(&id).map(|slot| &slot.group)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupId, &G)> {
        self.slots.iter().map(|(&id, slot)| (id, &slot.group))
    }

    /// Returns a group without scheduling it.
    pub(crate) fn get_mut(&mut self, id: GroupId) -> Option<&mut G> {
        self.slots.get_mut(&id).map(|slot| &mut slot.group)
    }

    /// Returns a group, and makes it run in the next round.
    pub(crate) fn schedule(&mut self, id: GroupId) -> Option<&mut G> {
        let slot = self.slots.get_mut(&id)?;
        if !std::mem::replace(&mut slot.is_ready, true) {
            self.ready.push_back(id);
        }
        Some(&mut slot.group)
    }

    /// Gives each ready group one turn, and moves those that stop to `stopped`. `waker` is woken
    /// when any group is.
    pub(crate) fn run_round(
        &mut self,
        now: Timestamp,
        waker: &Waker,
        stopped: &mut Vec<(GroupId, G)>,
        mut turn: impl FnMut(&mut G, &Waker) -> Next,
    ) {
        for id in self.woken.take(waker) {
            self.schedule(id);
        }
        while let Some(&Reverse((at, id))) = self.deadlines.peek().filter(|next| next.0.0 <= now) {
            self.deadlines.pop();
            let slot = self.slots.get_mut(&id);
            if slot.and_then(|slot| slot.armed.take_if(|armed| *armed == at)).is_some() {
                self.schedule(id);
            }
        }
        for _ in 0..self.ready.len().min(ROUND_MAX) {
            let Some(id) = self.ready.pop_front() else { break };
            let Some(slot) = self.slots.get_mut(&id) else { continue };
            slot.is_ready = false;
            match turn(&mut slot.group, &slot.waker) {
                Next::Wait(Some(at)) if now < at => {
                    if slot.armed.is_none_or(|armed| at < armed) {
                        slot.armed = Some(at);
                        self.deadlines.push(Reverse((at, id)));
                    }
                }
                Next::Wait(None) => {}
                Next::Again | Next::Wait(Some(_)) => {
                    slot.is_ready = true;
                    self.ready.push_back(id);
                }
                Next::Stop => stopped.extend(self.slots.remove(&id).map(|slot| (id, slot.group))),
            }
        }
    }

    /// Returns when the next round is due, unless a group is woken earlier.
    pub(crate) fn next(&self) -> Next {
        match self.ready.is_empty() {
            true => Next::Wait(self.deadlines.peek().map(|Reverse((at, _))| *at)),
            false => Next::Again,
        }
    }
}
