//! The stream of a host's events.

use std::fmt;

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::Term;
use tokio::sync::{mpsc, oneshot};

use crate::{
    multi::{
        GroupError, Host,
        engine::{Command, Input},
    },
    runtime::mailbox::Mailbox,
};

/// The number of events that a subscriber may fall behind, in addition to the initial ones.
const BACKLOG_MAX: usize = 16_384;

/// A change on one [`Host`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum HostEvent {
    /// A new replica is running, because its group was created or was moved here.
    ReplicaCreated {
        /// The group.
        group: GroupId,
    },
    /// An existing replica is running.
    ReplicaOpened {
        /// The group.
        group: GroupId,
    },
    /// A replica has stopped after an error, or could not be opened. [`Host::open`] restarts it,
    /// unless it is [superseded](GroupError::Superseded).
    ReplicaFailed {
        /// The group.
        group: GroupId,
        /// The error that [`Host::group`] now returns.
        error: GroupError,
    },
    /// A replica was [shut down](crate::Raft::shutdown) while its host keeps running, or is being
    /// [recovered](Host::force_recover).
    ReplicaStopped {
        /// The group.
        group: GroupId,
    },
    /// A replica is being discarded, and no longer serves requests.
    ReplicaRemoved {
        /// The group.
        group: GroupId,
        /// Whether the whole group was deleted.
        is_deleted: bool,
    },
    /// A running replica has learned of a new leader, or has lost its leader. To act as the leader,
    /// use [`Raft::leadership`](crate::Raft::leadership), which confirms it.
    LeaderChanged {
        /// The group.
        group: GroupId,
        /// The leader's host.
        leader: Option<HostId>,
        /// The replica's term.
        term: Term,
    },
    /// Another host has become reachable, or has failed or restarted.
    PeerChanged {
        /// The other host.
        host: HostId,
        /// Whether its heartbeats arrive and report no stalled disk.
        is_healthy: bool,
    },
    /// The subscriber has fallen behind, and events were dropped. Discard what you have derived from
    /// earlier events. The stream continues with the current state, like a new one.
    Lagged,
}

pub(crate) type Subscription = oneshot::Sender<mpsc::Receiver<HostEvent>>;

/// The events of a host. Created by [`Host::events`]. It does not keep the host running.
pub struct HostEvents {
    inbox: Mailbox<Input>,
    source: Source,
}

enum Source {
    Requested(oneshot::Receiver<mpsc::Receiver<HostEvent>>),
    Open(mpsc::Receiver<HostEvent>),
    Ended,
}

impl Host {
    /// Subscribes to this host's events. The stream starts with the current state: the replicas that
    /// are running, stopped or failed, their leaders, and the healthy peers. It wakes no group.
    ///
    /// ```rust
    /// use kontiki::{Host, HostEvent};
    ///
    /// async fn supervise(host: &Host) {
    ///     let mut events = host.events();
    ///     while let Some(event) = events.recv().await {
    ///         match event {
    ///             HostEvent::ReplicaFailed { error, .. } => eprintln!("{error}"),
    ///             HostEvent::LeaderChanged { group, leader, .. } => println!("{group}: {leader:?}"),
    ///             _ => {}
    ///         }
    ///     }
    /// }
    /// ```
    #[doc(alias("subscribe", "watch"))]
    #[must_use]
    pub fn events(&self) -> HostEvents {
        let inbox = self.0.inbox.clone();
        HostEvents { source: Source::request(&inbox), inbox }
    }
}

impl Source {
    fn request(inbox: &Mailbox<Input>) -> Self {
        let (reply, response) = oneshot::channel();
        inbox.push(Input::Command(Command::Subscribe(reply)));
        Self::Requested(response)
    }
}

impl HostEvents {
    /// Waits for the next event. Returns `None` once the host has stopped.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&mut self) -> Option<HostEvent> {
        let mut has_lagged = false;
        loop {
            self.source = match &mut self.source {
                Source::Requested(response) => response.await.map_or(Source::Ended, Source::Open),
                Source::Open(events) => match events.recv().await {
                    Some(HostEvent::Lagged) => {
                        has_lagged = true;
                        Source::request(&self.inbox)
                    }
                    Some(event) => return Some(event),
                    None => Source::Ended,
                },
                Source::Ended => return None,
            };
            if has_lagged {
                return Some(HostEvent::Lagged);
            }
        }
    }
}

impl fmt::Debug for HostEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostEvents").finish_non_exhaustive()
    }
}

/// The engine's end of all streams. A slow subscriber never blocks it.
#[derive(Default)]
pub(crate) struct Subscribers(Vec<mpsc::Sender<HostEvent>>);

impl Subscribers {
    pub(crate) fn add(&mut self, reply: Subscription, initial: Vec<HostEvent>) {
        let (sender, events) = mpsc::channel(initial.len() + BACKLOG_MAX);
        initial.into_iter().for_each(|event| drop(sender.try_send(event)));
        self.0.retain(|sender| !sender.is_closed());
        self.0.push(sender);
        drop(reply.send(events));
    }

    /// Ends a stream with [`HostEvent::Lagged`] instead of filling its last slot.
    pub(crate) fn emit(&mut self, event: &HostEvent) {
        self.0.retain(|sender| {
            let has_space = 1 < sender.capacity();
            let event = if has_space { event.clone() } else { HostEvent::Lagged };
            sender.try_send(event).is_ok() && has_space
        });
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn a_slow_subscriber_restarts_with_the_current_state() {
        let (inbox, mut subscribers) = (Mailbox::default(), Subscribers::default());
        let subscribe = |subscribers: &mut Subscribers| {
            let Some(Input::Command(Command::Subscribe(reply))) = inbox.take(Waker::noop()).pop()
            else {
                panic!("no subscription was requested");
            };
            subscribers.add(reply, vec![HostEvent::ReplicaOpened { group: GroupId(1) }]);
        };
        let mut events = HostEvents { source: Source::request(&inbox), inbox: inbox.clone() };
        subscribe(&mut subscribers);
        let stopped = HostEvent::ReplicaStopped { group: GroupId(2) };
        (0..2 * BACKLOG_MAX).for_each(|_| subscribers.emit(&stopped));
        let mut count = 0;
        while !matches!(events.recv().await.unwrap(), HostEvent::Lagged) {
            count += 1;
        }
        assert_eq!(count, BACKLOG_MAX);
        subscribe(&mut subscribers);
        drop(subscribers);
        assert!(matches!(events.recv().await, Some(HostEvent::ReplicaOpened { .. })));
        assert!(events.recv().await.is_none());
    }
}
