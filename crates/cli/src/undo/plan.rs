//! Compares the keys before a mistake with the current ones, and decides what to write.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fmt, io,
};

use kontiki_server::proto::{etcdserverpb as pb, mvccpb::KeyValue};

use super::{Undo, history::Earlier};
use crate::{
    failure::Failure,
    migration::copy::{Pages, Spool},
    output::quoted,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Recreate,
    Revert,
    Delete,
    SkipChanged,
    SkipExpired,
}

/// The number of keys for each [`Action`].
pub(super) type Counts = [u64; 5];

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Recreate => "recreate",
            Self::Revert => "revert",
            Self::Delete => "delete",
            Self::SkipChanged => "skip (changed later)",
            Self::SkipExpired => "skip (lease ended)",
        })
    }
}

impl Action {
    pub(super) const fn of(write: &KeyValue) -> Self {
        match (write.version, write.mod_revision) {
            (0, _) => Self::Delete,
            (_, 0) => Self::Recreate,
            _ => Self::Revert,
        }
    }
}

pub(super) struct Plan {
    /// Each `mod_revision` is the one that the key must still have. Version 0 is a deletion.
    pub(super) writes: Spool<()>,
    pub(super) counts: Counts,
}

/// Whether a key is already as `write` would leave it.
pub(super) fn is_done(write: &KeyValue, current: Option<&KeyValue>) -> bool {
    current.map(|it| (&it.value, it.lease))
        == (write.version != 0).then_some((&write.value, write.lease))
}

impl Undo<'_> {
    /// Also prints the differences.
    pub(super) async fn plan(
        &self,
        earlier: &Earlier,
        stdout: &mut dyn io::Write,
    ) -> Result<Plan, Failure> {
        let failed = |status| self.cluster.failure(&status);
        let mut pages =
            Pages::open(&self.cluster, self.prefix, 0, Vec::new()).await.map_err(failed)?;
        let deleted = self.later_deletions(earlier, pages.revision).await?;
        let is_mistake = |pair: &KeyValue, revision| {
            self.mistake.contains(&revision)
                && (earlier.assumed_from <= revision
                    || earlier.puts.contains(&(pair.key.clone(), revision)))
        };
        let (mut plan, mut leases) = (
            Plan { writes: Spool::new()?, counts: Counts::default() },
            BTreeMap::from([(0, true)]),
        );
        let mut old_pairs = (0..earlier.keys.keys().count()).map(|at| earlier.keys.read(at));
        let (mut next_old, mut next_current) = (None, None);
        self.progress.begin("Comparing", pages.count);
        loop {
            if next_old.is_none() {
                next_old = old_pairs.next().transpose()?;
            }
            if next_current.is_none() {
                next_current = pages.next().await.map_err(failed)?;
            }
            let Some(key) = next_old.iter().chain(&next_current).map(|it| it.key.clone()).min()
            else {
                break;
            };
            let [old, current] =
                [&mut next_old, &mut next_current].map(|next| next.take_if(|it| it.key == key));
            self.progress.add(current.is_some().into());
            // A key that was created after the mistake is never deleted.
            if old.is_none()
                && current.as_ref().is_some_and(|it| !is_mistake(it, it.create_revision))
            {
                continue;
            }
            let is_changed = match &current {
                Some(current) => !is_mistake(current, current.mod_revision),
                // Whatever the later history lacks, only a deletion by the mistake is undone.
                None if earlier.deleted.as_ref().is_some_and(|it| !it.contains(&key)) => true,
                None => deleted.contains(&key),
            };
            let mod_revision = current.as_ref().map_or(0, |it| it.mod_revision);
            let mut write = KeyValue { key, mod_revision, ..old.unwrap_or_default() };
            if is_done(&write, current.as_ref()) {
                continue;
            }
            let has_lease = self.has_lease(write.lease, &mut leases).await?;
            write.lease = if has_lease { write.lease } else { 0 };
            let action = if is_done(&write, current.as_ref()) {
                continue;
            } else if is_changed && !self.args.overwrite {
                Action::SkipChanged
            } else if !has_lease && !self.args.detach_leases {
                Action::SkipExpired
            } else {
                plan.writes.add((), &write)?;
                Action::of(&write)
            };
            plan.counts[action as usize] += 1;
            self.print(action, &write, current.as_ref(), stdout)?;
        }
        plan.writes.sort()?;
        Ok(plan)
    }

    async fn has_lease(&self, id: i64, known: &mut BTreeMap<i64, bool>) -> Result<bool, Failure> {
        if let Entry::Vacant(entry) = known.entry(id) {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let response =
                self.cluster.ask(async |mut server| server.lease_time_to_live(request).await).await;
            entry.insert(0 <= response.map_err(|status| self.cluster.failure(&status))?.ttl);
        }
        Ok(known[&id])
    }

    pub(super) fn print(
        &self,
        action: Action,
        write: &KeyValue,
        current: Option<&KeyValue>,
        stdout: &mut dyn io::Write,
    ) -> io::Result<()> {
        writeln!(stdout, "{action} {}", quoted(&write.key))?;
        for (sign, pair) in [('-', current), ('+', Some(write))] {
            if let Some(pair) = pair.filter(|it| self.args.show_values && it.version != 0) {
                writeln!(stdout, "  {sign} {}", quoted(&pair.value))?;
            }
        }
        Ok(())
    }
}
