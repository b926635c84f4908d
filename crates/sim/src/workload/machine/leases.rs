//! The model of a store's leases.

use kontiki_raft::Index;
use kontiki_store::LeaseCommand;

use super::{Effect, Machine};
use crate::kernel::splitmix;

/// A granted lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Granted {
    ttl: i64,
    /// The index of the command that granted or last renewed the lease.
    renewed_at: Index,
}

impl Machine {
    pub(crate) fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Restores a lease and its attached keys.
    pub(crate) fn restore_lease(
        &mut self,
        (id, ttl, renewed_at): (i64, i64, u64),
        keys: impl Iterator<Item = u64>,
    ) {
        self.set_lease(id, Some(Granted { ttl, renewed_at: Index(renewed_at) }));
        keys.for_each(|key| self.set_lease_of(key, id));
    }

    pub(super) fn apply_lease(&mut self, command: &LeaseCommand) -> Effect {
        let renewed_at = self.applied;
        match command {
            LeaseCommand::Grant { id, ttl } => {
                if self.leases.contains_key(id) {
                    return Effect::Refused;
                }
                self.set_lease(*id, Some(Granted { ttl: *ttl, renewed_at }));
            }
            LeaseCommand::Renew { ids } => {
                let mut effect = Effect::Done;
                for id in ids {
                    match self.leases.get(id).copied() {
                        None => effect = Effect::Refused,
                        Some(lease) => self.set_lease(*id, Some(Granted { renewed_at, ..lease })),
                    }
                }
                return effect;
            }
            LeaseCommand::Revoke { id } => {
                if !self.leases.contains_key(id) {
                    return Effect::Refused;
                }
                self.end_lease(*id);
            }
            LeaseCommand::Expire { leases } => {
                for (id, renewed_at) in leases {
                    let lease = self.leases.get(id);
                    if lease.is_some_and(|lease| lease.renewed_at.get() == *renewed_at) {
                        self.end_lease(*id);
                    }
                }
            }
            other => unreachable!("unexpected lease command {other:?}"),
        }
        Effect::Done
    }

    fn end_lease(&mut self, id: i64) {
        let leased = self.leased.iter().filter(|(_, lease)| **lease == id);
        let keys: Vec<u64> = leased.map(|(key, _)| *key).collect();
        keys.iter().for_each(|key| self.delete(*key));
        self.set_lease(id, None);
        if !keys.is_empty() {
            self.ended.push(keys);
        }
    }

    fn set_lease(&mut self, id: i64, lease: Option<Granted>) {
        let old = match lease {
            Some(lease) => self.leases.insert(id, lease),
            None => self.leases.remove(&id),
        };
        for Granted { ttl, renewed_at } in old.into_iter().chain(lease) {
            let ttl = splitmix(ttl.unsigned_abs());
            self.digest ^= splitmix(splitmix(id.unsigned_abs()) ^ ttl ^ renewed_at.get());
        }
    }
}
