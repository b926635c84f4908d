//! Compares a point of the archive with the committed states.

use std::time::Duration;

use kontiki_server::{archive::RestorePoint, simulation::auth_of};

use super::{BULK_PREFIX, Keys, Model, State};
use crate::world::Checked;

impl State {
    pub(crate) fn can_be_archived(&self) -> bool {
        !self.is_importing
    }
}

impl Model {
    /// The revision that was committed at `time`.
    pub(crate) fn revision_at(&self, time: Duration) -> i64 {
        self.states
            .iter()
            .take_while(|it| it.committed_at <= time)
            .last()
            .map_or(0, |it| it.revision)
    }

    /// The keys must be those of the point's revision, which was committed by the given time. Every
    /// key must have its lease, and the users and roles must be those at that revision, unless the point
    /// reports that they are older.
    pub(crate) fn check_restore_point(
        &self,
        point: &RestorePoint,
        committed_by: Duration,
    ) -> Checked {
        let mut keys = Keys::new();
        let read = point.for_each_key(&mut |pair| {
            if pair.key < BULK_PREFIX {
                keys.insert(pair.key.clone(), pair);
            }
            Ok(())
        });
        let (is_enabled, users, roles) =
            read.and_then(|()| auth_of(point)).map_err(|error| error.to_string())?;
        if keys.values().any(|it| it.lease != 0 && !point.leases().contains_key(&it.lease)) {
            return Err("a key lacks its lease".to_owned());
        }
        let revision = point.point().revision;
        let committed =
            self.states.iter().take_while(|it| it.committed_at <= committed_by).cloned();
        let mut matching: Vec<State> = committed
            .chain(self.state_within_entry(revision))
            .filter(|it| it.revision == revision && *it.keys == keys && !it.is_importing)
            .collect();
        if matching.is_empty() {
            let at =
                self.states.iter().find(|it| revision <= it.revision).map(|it| it.committed_at);
            return Err(format!(
                "no state that was committed by {committed_by:?} has revision {revision} \
                 (committed at {at:?}) and the keys {keys:?}"
            ));
        }
        if let Some(since) = point.stale_since() {
            matching.extend(
                self.states.iter().filter(|it| (since..=revision).contains(&it.revision)).cloned(),
            );
        }
        matching.retain(|State { auth, .. }| {
            auth.is_enabled == is_enabled
                && auth.users.keys().eq(&users)
                && auth.roles.keys().eq(&roles)
        });
        if matching.is_empty() {
            return Err(format!(
                "no state at revision {revision} has the users {users:?} and the roles {roles:?}"
            ));
        }
        Ok(())
    }

    /// The state at a revision that is not the last of its entry, as when several leases expire.
    fn state_within_entry(&self, revision: i64) -> Option<State> {
        let at = super::position(self.revisions.get(&revision)?.0);
        let before = self.states.get(at - 1).filter(|_| revision < self.states[at].revision)?;
        let mut keys = Keys::clone(&before.keys);
        for pair in self.revisions.range(before.revision + 1..=revision).flat_map(|(_, it)| &it.1) {
            keys.insert(pair.key.clone(), pair.clone());
        }
        keys.retain(|_, pair| pair.version != 0);
        Some(State { revision, keys: keys.into(), ..before.clone() })
    }
}
