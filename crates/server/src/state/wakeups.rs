//! Who hears of changes goes on when something was written, and after whoever has written it.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::Notify;

use crate::{environment::Env, net::budget::ConnectionId};

/// Connections go on in so many groups. More would make those wait that come last.
const GROUPS: usize = 4;

/// Streams for which there is something.
///
/// Writes are applied on another thread, for which it is a call to the system to wake up a task: here
/// that is one for all streams. They go on in groups, with everything else in between: a writer that
/// waits for its answer can do nothing until then, and neither can the leader without those of its
/// followers. The streams of a connection go on together, and so send together.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    streams: Mutex<BTreeMap<ConnectionId, Vec<Arc<Notify>>>>,
    are_there: Notify,
}

impl Wakeups {
    pub(crate) fn add(&self, connection: ConnectionId, stream: &Arc<Notify>) {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = streams.is_empty();
        streams.entry(connection).or_default().push(Arc::clone(stream));
        if is_first {
            self.are_there.notify_one();
        }
    }

    /// Passes them on, for as long as the server runs.
    pub(crate) async fn dispatch(self: Arc<Self>, env: Env) {
        loop {
            self.are_there.notified().await;
            let streams =
                mem::take(&mut *self.streams.lock().unwrap_or_else(PoisonError::into_inner));
            let streams: Vec<_> = streams.into_values().collect();
            // They are called before the node hears that it is done. What that brings about comes next.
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

    /// A connection whose stream says when it goes on.
    fn stream(name: &'static str, said: &Arc<Mutex<Vec<&'static str>>>) -> Arc<Notify> {
        let (notify, said) = (Arc::new(Notify::new()), Arc::clone(said));
        let woken = Arc::clone(&notify);
        tokio::spawn(async move {
            loop {
                woken.notified().await;
                said.lock().unwrap().push(name);
            }
        });
        notify
    }

    #[tokio::test]
    async fn a_writer_is_answered_before_watchers_go_on() {
        let (wakeups, said) = (Arc::new(Wakeups::default()), Arc::default());
        tokio::spawn(Arc::clone(&wakeups).dispatch(System::current()));
        let streams = ["first", "second"].map(|name| stream(name, &said));
        task::yield_now().await;
        streams.iter().zip(1..).for_each(|(stream, connection)| wakeups.add(connection, stream));
        // The answer takes some tasks on its way to the client, one after the other.
        let answers = Arc::clone(&said);
        tokio::spawn(async move {
            for _ in 0..3 {
                tokio::spawn(async {}).await.unwrap();
            }
            answers.lock().unwrap().push("answer");
        });
        while said.lock().unwrap().len() < 3 {
            task::yield_now().await;
        }
        assert_eq!(*said.lock().unwrap(), ["answer", "first", "second"]);
    }
}
