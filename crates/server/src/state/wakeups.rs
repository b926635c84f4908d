//! Batches watch stream wakeups and schedules them after the write response.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::Notify;

use crate::{environment::Env, memory::clients::ConnectionId};

/// The number of groups in which connections are woken. More would delay the last group.
const GROUPS: usize = 4;

/// Watch streams with pending events.
///
/// Waking a task from the apply thread costs a system call, so one wakeup covers all streams. They
/// are then woken in groups, yielding in between so that write responses and follower
/// acknowledgments are not delayed. The streams of a connection are woken together, which coalesces
/// their writes.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    streams: Mutex<BTreeMap<ConnectionId, Vec<Arc<Notify>>>>,
    has_pending: Notify,
}

impl Wakeups {
    pub(crate) fn add(&self, connection: ConnectionId, stream: &Arc<Notify>) {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = streams.is_empty();
        streams.entry(connection).or_default().push(Arc::clone(stream));
        if is_first {
            self.has_pending.notify_one();
        }
    }

    /// Dispatches wakeups until the server stops.
    pub(crate) async fn dispatch(self: Arc<Self>, env: Env) {
        loop {
            self.has_pending.notified().await;
            let streams =
                mem::take(&mut *self.streams.lock().unwrap_or_else(PoisonError::into_inner));
            let streams: Vec<_> = streams.into_values().collect();
            // Wakeups are queued before the node learns that the apply finished. Let it run first.
            env.yield_now().await;
            for group in streams.chunks(streams.len().div_ceil(GROUPS).max(1)) {
                env.yield_now().await;
                group.iter().flatten().for_each(|stream| stream.notify_one());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task;

    use super::*;
    use crate::environment::System;

    /// Spawns a fake stream that records each wakeup.
    fn stream(name: &'static str, wake_order: &Arc<Mutex<Vec<&'static str>>>) -> Arc<Notify> {
        let (notify, wake_order) = (Arc::new(Notify::new()), Arc::clone(wake_order));
        let woken = Arc::clone(&notify);
        tokio::spawn(async move {
            loop {
                woken.notified().await;
                wake_order.lock().unwrap().push(name);
            }
        });
        notify
    }

    #[tokio::test]
    async fn the_write_response_is_sent_before_watchers_wake() {
        let (wakeups, wake_order) = (Arc::new(Wakeups::default()), Arc::default());
        tokio::spawn(Arc::clone(&wakeups).dispatch(System::current()));
        let streams = ["first", "second"].map(|name| stream(name, &wake_order));
        task::yield_now().await;
        streams.iter().zip(1..).for_each(|(stream, connection)| wakeups.add(connection, stream));
        // The response passes through several tasks before it reaches the client.
        let answers = Arc::clone(&wake_order);
        tokio::spawn(async move {
            for _ in 0..3 {
                tokio::spawn(async {}).await.unwrap();
            }
            answers.lock().unwrap().push("answer");
        });
        while wake_order.lock().unwrap().len() < 3 {
            task::yield_now().await;
        }
        assert_eq!(*wake_order.lock().unwrap(), ["answer", "first", "second"]);
    }
}
