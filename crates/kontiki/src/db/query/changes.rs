//! Wakes the waiting queries whose tables have changed.
//!
//! They are woken one after another, and their reruns leave threads to new queries. Waking thousands at
//! once would delay every other task.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::threads::THREADS_MAX;
use crate::{db::Tables, platform::lock};

/// How many threads may run reruns.
const RERUNS_MAX: usize = THREADS_MAX - 2;

/// Reruns take turns, so that they use one core. After this long, a slow one lets the next start.
pub(super) const TURN_TIME: Duration = Duration::from_millis(5);

/// How many changes are analyzed after the last query has stopped waiting. It is probably running again.
const TRACKED_CHANGES: u64 = 1_024;

/// What the result of one run depends on.
#[derive(Clone)]
pub(super) struct Dependency {
    /// The [count](Changes::count) before its view was opened.
    pub(super) seen: u64,
    /// `None` if any change can affect the result.
    pub(super) tables: Option<Tables>,
}

/// The right to run a waiting query again.
pub(super) struct Rerun {
    /// Kept until the query's thread is free again.
    pub(super) slot: Arc<OwnedSemaphorePermit>,
    /// Kept for at most [`TURN_TIME`].
    pub(super) turn: Option<OwnedSemaphorePermit>,
}

pub(in crate::db) struct Changes {
    /// Only changes while `state` is locked.
    count: AtomicU64,
    state: Mutex<State>,
    slots: Arc<Semaphore>,
    turn: Arc<Semaphore>,
}

#[derive(Default)]
struct State {
    /// The count after the last change that may have affected any table.
    all_changed_at: u64,
    /// The same for each table that has changed since.
    changed_at: BTreeMap<String, u64>,
    /// The queue of the queries that depend on the same tables. It gets one permit when one changes.
    waiting: BTreeMap<Option<Tables>, Arc<Semaphore>>,
    tracked_until: u64,
}

impl Default for Changes {
    fn default() -> Self {
        Self {
            count: AtomicU64::new(0),
            state: Mutex::default(),
            slots: Arc::new(Semaphore::new(RERUNS_MAX)),
            turn: Arc::new(Semaphore::new(1)),
        }
    }
}

impl Changes {
    /// Counts the announced changes. A view that is opened afterwards has them all.
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Returns whether any query gains from knowing the tables of the next change.
    pub(in crate::db) fn is_tracked(&self) -> bool {
        self.count() < lock(&self.state).tracked_until
    }

    /// Call this after a commit has changed the `written` tables. `None` stands for all.
    pub(in crate::db) fn announce(&self, written: Option<&Tables>) {
        let mut state = lock(&self.state);
        let count = self.count.fetch_add(1, Ordering::AcqRel) + 1;
        if let Some(written) = written {
            state.changed_at.extend(written.iter().map(|table| (table.clone(), count)));
        } else {
            state.all_changed_at = count;
            state.changed_at.clear();
        }
        state.waiting.retain(|read, queue| {
            let both = read.as_ref().zip(written);
            let is_affected = both.is_none_or(|(read, written)| !read.is_disjoint(written));
            if is_affected {
                queue.add_permits(1);
            }
            !is_affected && 1 < Arc::strong_count(queue)
        });
        if !state.waiting.is_empty() {
            state.tracked_until = count + TRACKED_CHANGES;
        }
    }

    /// Waits for a change that affects `dependency`, and then for this query's turn.
    pub(super) async fn rerun(&self, dependency: &Dependency) -> Rerun {
        let _first_in_line = match self.subscribe(dependency) {
            Some(queue) => Some(acquire(&queue).await),
            None => None,
        };
        let turn = Some(acquire(&self.turn).await);
        Rerun { slot: Arc::new(acquire(&self.slots).await), turn }
    }

    pub(super) fn has_changed(&self, dependency: &Dependency) -> bool {
        self.affects(&lock(&self.state), dependency)
    }

    fn affects(&self, state: &State, Dependency { seen, tables }: &Dependency) -> bool {
        let Some(tables) = tables else { return *seen < self.count() };
        let each = tables.iter().filter_map(|table| state.changed_at.get(table).copied());
        *seen < each.fold(state.all_changed_at, u64::max)
    }

    /// Returns `None` if the change has already happened.
    fn subscribe(&self, dependency: &Dependency) -> Option<Arc<Semaphore>> {
        let mut state = lock(&self.state);
        if dependency.tables.is_some() {
            state.tracked_until = self.count() + TRACKED_CHANGES;
        }
        if self.affects(&state, dependency) {
            return None;
        }
        let queue = state.waiting.entry(dependency.tables.clone());
        Some(Arc::clone(queue.or_insert_with(|| Arc::new(Semaphore::new(0)))))
    }
}

pub(super) async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(semaphore).acquire_owned().await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tables(names: &str) -> Option<Tables> {
        (names != "*").then(|| names.chars().map(String::from).collect())
    }

    #[test]
    fn a_change_wakes_the_same_queries_before_and_after_they_subscribe() {
        for (read, written, is_affected) in [
            ("ab", "bc", true),
            ("ab", "c", false),
            ("", "c", false),
            ("", "*", true),
            ("*", "", true),
        ] {
            let changes = Changes::default();
            changes.announce(None);
            let dependency = Dependency { seen: changes.count(), tables: tables(read) };
            let queue = changes.subscribe(&dependency).unwrap();
            changes.announce(tables(written).as_ref());
            assert_eq!(queue.available_permits() == 1, is_affected, "{read} and {written}");
            assert_eq!(
                changes.subscribe(&dependency).is_none(),
                is_affected,
                "{read} and {written}"
            );
        }
    }

    #[test]
    fn changes_are_tracked_while_a_query_waits_for_some_tables() {
        let changes = Changes::default();
        let write_often =
            || (0..=TRACKED_CHANGES).for_each(|_| changes.announce(tables("b").as_ref()));
        assert!(!changes.is_tracked());
        let queue = changes.subscribe(&Dependency { seen: 0, tables: tables("a") });
        write_often();
        assert!(changes.is_tracked());
        drop(queue);
        write_often();
        assert!(!changes.is_tracked());
    }
}
