//! The store ID of a node with seeds that has no log yet.
//!
//! The directory may be part of a machine image, and then starts many times in the same state. Each
//! process therefore reports a new ID. It also remembers those of its predecessors, because the
//! seeds may have bootstrapped with one of them just before a restart. No cluster lists the IDs in
//! an image, unless the image was taken from a process that went on to become a member.

use std::path::Path;

use kontiki_disk::{Disk, SmallFile};
use kontiki_log::is_unused_dir;
use kontiki_raft::{Membership, NodeId, StoreId};

use super::record::{Origin, Record};
use crate::StartError;

/// A seed that restarts more often than this during a bootstrap joins as a new member.
const EARLIER_MAX: usize = 256;

/// The store IDs that a directory has reported to the seeds.
#[derive(Clone, Debug)]
pub struct Reservation {
    store: StoreId,
    /// Oldest first.
    earlier: Vec<StoreId>,
}

impl Reservation {
    /// Durably reserves the random ID `fresh` for the directory `dir`, which has no log.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or written, or if the directory has data that has lost its
    /// identity file.
    pub fn renew(disk: &dyn Disk, dir: &Path, fresh: StoreId) -> Result<Self, StartError> {
        let found = Record::read(disk, dir).map_err(StartError::Lineage)?;
        // Any other record has outlived its log, so the earlier IDs stand for votes that are lost.
        let is_reserved = found.is_some_and(|record| record.origin == Origin::Reserved);
        let mut earlier = Vec::new();
        if is_reserved {
            // Without the list, the node only joins as a new member.
            let content = file(dir).read(disk).ok().flatten().unwrap_or_default();
            let (ids, _) = content.as_chunks();
            let ids = &ids[ids.len().saturating_sub(EARLIER_MAX)..];
            earlier.extend(ids.iter().map(|id| StoreId(u64::from_le_bytes(*id))));
        } else if !is_unused_dir(disk, dir).map_err(|error| StartError::Log(error.into()))? {
            let what = format!(
                "{} has a node's data, but no identity file; move the directory away to let the \
                 node rejoin its cluster",
                dir.display()
            );
            return Err(StartError::Log(what.into()));
        }
        // The list comes first, so that the record never validates that of a lost log.
        let ids = earlier.iter().chain([&fresh]);
        let content: Vec<u8> = ids.flat_map(|id| id.get().to_le_bytes()).collect();
        file(dir).replace(disk, &content).map_err(StartError::Lineage)?;
        let record = Record { origin: Origin::Reserved, ..Record::without_lineage(0, fresh) };
        record.write(disk, dir).map_err(StartError::Lineage)?;
        Ok(Self { store: fresh, earlier })
    }

    /// Returns the ID that this process reports.
    #[must_use]
    pub fn store(&self) -> StoreId {
        self.store
    }

    /// Returns whether an earlier process has reported `store`.
    pub(super) fn was(&self, store: StoreId) -> bool {
        self.earlier.contains(&store)
    }
}

/// Deletes the list of a directory that has become a member's. One that remains is ignored.
pub(super) fn release(disk: &dyn Disk, dir: &Path) {
    drop(disk.remove(file(dir).path()));
}

/// Returns two members that have the same store ID. Version 0.1.3 gave it to the clones of an image.
#[must_use]
pub(super) fn twins(membership: &Membership) -> Option<(NodeId, NodeId)> {
    let members = &membership.members;
    members.iter().enumerate().find_map(|(position, one)| {
        let store = one.store?;
        let other = members[position + 1..].iter().find(|other| other.store == Some(store))?;
        Some((one.id, other.id))
    })
}

fn file(dir: &Path) -> SmallFile {
    SmallFile::new(dir.join("reserved"), *b"KTKRESRV")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_disk::RealDisk;

    use super::*;
    use crate::node_logic::lifecycle::{
        report::{Details, Invitation, Report, State},
        seeds::{Next, Search, Settings},
    };

    /// Returns what the second of two seeds does if the first lists it with the store ID 1.
    fn search(reservation: Reservation, has_leader: bool) -> Next {
        let mut membership = Membership::of_voters([(NodeId(1), "a:1"), (NodeId(2), "b:1")]);
        membership.members[1].store = Some(StoreId(1));
        let current = Arc::new(membership);
        let active = has_leader.then(|| Arc::clone(&current));
        let invitation = Invitation { token: 0, initial: Arc::clone(&current), current };
        let reports = [Ok(Report {
            store: StoreId(9),
            incarnation: 0,
            address: "a:1".into(),
            state: State::Member { cluster: 5, invitation: Some(invitation) },
            details: Some(Details { id: NodeId(1), active, origin: None }),
        })];
        let seeds = vec!["a:1".to_owned(), "b:1".to_owned()];
        let settings =
            Settings { address: "b:1".into(), seeds, token: 0, limits: 0, is_witness: false };
        let mut search = Search::new(settings, reservation, 0);
        search.on_round(&reports);
        search.on_round(&reports)
    }

    #[test]
    fn an_earlier_store_id_is_resumed_only_without_a_leader_and_before_any_log() {
        let dir = tempfile::tempdir().unwrap();
        let renew = |id| Reservation::renew(&RealDisk, dir.path(), StoreId(id)).unwrap();
        for id in [1, 2] {
            assert_eq!(renew(id).store(), StoreId(id));
        }
        let resumed = search(renew(3), false);
        assert!(matches!(&resumed, Next::Start(identity) if identity.new_store == StoreId(1)));
        assert!(matches!(search(renew(4), true), Next::Request { .. }));

        Record::without_lineage(5, StoreId(1)).write(&RealDisk, dir.path()).unwrap();
        assert!(matches!(search(renew(5), false), Next::Request { .. }));
    }

    #[test]
    fn only_equal_store_ids_make_twins() {
        let mut membership = Membership::of_voters([1, 2, 3].map(|id| (NodeId(id), "")));
        membership.members[0].store = Some(StoreId(7));
        assert_eq!(twins(&membership), None);
        membership.members[2].store = Some(StoreId(7));
        assert_eq!(twins(&membership), Some((NodeId(1), NodeId(3))));
    }
}
