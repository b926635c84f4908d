//! The connections that a full shared port still accepts, in order to find those of peers.

use std::{collections::VecDeque, future::pending, time::Duration};

use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep_until, timeout},
};

const CONNECTIONS_MAX: usize = 32;

/// How long a connection may stay open without an upgrade.
const LIFETIME_MAX: Duration = Duration::from_secs(1);

/// How long it keeps its place while all are taken. A peer sends its request at once.
const LIFETIME_MIN: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(crate) struct Overflow {
    tasks: JoinSet<()>,
    /// When each task has started, oldest first.
    started: VecDeque<(Instant, AbortHandle)>,
}

impl Overflow {
    pub(crate) fn has_room(&self) -> bool {
        self.tasks.len() < CONNECTIONS_MAX
    }

    pub(crate) fn spawn(&mut self, connection: impl Future<Output = ()> + Send + 'static) {
        let task =
            self.tasks.spawn(async { timeout(LIFETIME_MAX, connection).await.unwrap_or(()) });
        self.started.push_back((Instant::now(), task));
    }

    /// Waits until a connection has ended. Without room, it ends the oldest one, so that silent
    /// clients do not hold up a peer in the kernel's backlog. This is cancel safe.
    pub(crate) async fn next_closed(&mut self) {
        self.started.retain(|(_, task)| !task.is_finished());
        let oldest = self.started.front().filter(|_| !self.has_room());
        let evict = async {
            if let Some((since, task)) = oldest {
                sleep_until(*since + LIFETIME_MIN).await;
                task.abort();
            }
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            Some(_) = self.tasks.join_next() => {}
            () = evict => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_loses_its_place_early_only_if_all_are_taken() {
        let mut overflow = Overflow::default();
        let start = Instant::now();
        while overflow.has_room() {
            overflow.spawn(pending());
        }
        overflow.next_closed().await;
        assert!(overflow.has_room());
        assert_eq!(start.elapsed(), LIFETIME_MIN);
        overflow.next_closed().await;
        assert_eq!(start.elapsed(), LIFETIME_MAX);
    }
}
