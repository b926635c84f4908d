//! Lets the callers of equal queries share their runs.
//!
//! The members of a group take turns. The first one runs the query and waits for changes. Each later one
//! continues from the last run, or copies its answer.

use std::{
    any::Any,
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, Mutex},
};

use tokio::sync::{Mutex as AsyncMutex, MutexGuard};

use super::changes::Dependency;
use crate::platform::lock;

#[derive(Default)]
pub(in crate::db) struct Groups(Mutex<BTreeMap<Arc<[u8]>, Group>>);

#[derive(Default)]
struct Group {
    members: usize,
    /// Counts all members so far.
    arrivals: u64,
    last_run: Arc<AsyncMutex<LastRun>>,
}

#[derive(Default)]
enum LastRun {
    #[default]
    None,
    Pending(Dependency),
    Answered {
        answer: Box<dyn Any + Send>,
        /// See [`Dependency::seen`].
        seen: u64,
        arrivals: u64,
    },
}

pub(super) struct Member<'a> {
    groups: &'a Groups,
    key: Arc<[u8]>,
    arrival: u64,
    /// The count of the changes that this member's answer must include.
    required: u64,
    last_run: Arc<AsyncMutex<LastRun>>,
}

/// The other members wait while this exists.
pub(super) struct Turn<'a> {
    member: &'a Member<'a>,
    last_run: MutexGuard<'a, LastRun>,
}

impl Groups {
    pub(super) fn join(&self, key: Vec<u8>, required: u64) -> Member<'_> {
        let mut groups = lock(&self.0);
        let entry = groups.entry(key.into());
        let key = Arc::clone(entry.key());
        let group = entry.or_default();
        group.members += 1;
        group.arrivals += 1;
        let last_run = Arc::clone(&group.last_run);
        Member { groups: self, key, arrival: group.arrivals, required, last_run }
    }
}

impl Member<'_> {
    pub(super) async fn turn(&self) -> Turn<'_> {
        Turn { member: self, last_run: self.last_run.lock().await }
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut group) = lock(&self.groups.0).entry(Arc::clone(&self.key)) {
            group.get_mut().members -= 1;
            if group.get().members == 0 {
                group.remove();
            }
        }
    }
}

impl Turn<'_> {
    /// Returns the answer of another member, if it is recent enough for this one. It may depend on the
    /// time, so it must also have been returned after this member's arrival.
    pub(super) fn answer<T: 'static>(&self) -> Option<&T> {
        let LastRun::Answered { answer, seen, arrivals } = &*self.last_run else { return None };
        let is_recent = self.member.required <= *seen && self.member.arrival <= *arrivals;
        answer.downcast_ref().filter(|_| is_recent)
    }

    /// Returns what must change before the query can have an answer, if another member has found that.
    pub(super) fn dependency(&self) -> Option<Dependency> {
        let LastRun::Pending(dependency) = &*self.last_run else { return None };
        Some(dependency.clone())
    }

    /// Ends the turn if the result may depend on more than tables, as on the time. Each member then runs
    /// the query itself.
    pub(super) fn on_pending(mut self, dependency: &Dependency) -> Option<Self> {
        if dependency.tables.is_none() {
            *self.last_run = LastRun::None;
            return None;
        }
        *self.last_run = LastRun::Pending(dependency.clone());
        Some(self)
    }

    pub(super) fn on_answer<T: Send + 'static>(
        mut self,
        seen: u64,
        copy: impl FnOnce() -> Option<T>,
    ) {
        let arrivals = lock(&self.member.groups.0)
            .get(&self.member.key)
            .and_then(|group| (1 < group.members).then_some(group.arrivals));
        *self.last_run = arrivals
            .and_then(|arrivals| {
                Some(LastRun::Answered { answer: Box::new(copy()?), seen, arrivals })
            })
            .unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_reaches_only_the_earlier_members_whose_changes_it_has_seen() {
        let groups = Groups::default();
        let [first, second, ahead] = [5, 6, 7].map(|required| groups.join(vec![1], required));
        let other = groups.join(vec![2], 5);
        first.turn().await.on_answer(6, || Some("rows"));
        let late = groups.join(vec![1], 6);
        assert_eq!(second.turn().await.answer(), Some(&"rows"));
        for member in [&ahead, &other, &late] {
            assert_eq!(member.turn().await.answer::<&str>(), None);
        }
        drop([first, second, ahead, other, late]);
        assert!(lock(&groups.0).is_empty());
    }
}
