//! The `lineage` file: what a data directory knows about its origin, and whether it may serve.
//!
//! The file names its cluster and store IDs, and is ignored if they differ from the directory's. A
//! rebuild therefore clears it, even if an older release performs it. Layout:
//! `docs/internals/log-format.md`. Earlier releases reject further fields, so a demotion has its own file.

use std::path::Path;

use kontiki_disk::{Disk, DiskError, SmallFile};
use kontiki_log::Identity;
use kontiki_raft::{
    Index, MemberRole, Membership, NodeId, RaftCore, Recovered, Role, StoreId, Term,
};

use super::{
    lineage::{self, Lineage},
    reservation,
};
use crate::{
    Fence, StartError,
    codec::{DecodeError, Reader, put, put_bytes},
};

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The cluster ID. 0 while the directory is [reserved](Origin::Reserved).
    pub cluster: u64,
    /// The ID of the data directory.
    pub store: StoreId,
    /// How the node became a member.
    pub origin: Origin,
    /// What the node knows about its cluster's lineage.
    pub lineage: Lineage,
    /// See [`Builder::scope`](crate::Builder::scope).
    pub scope: Option<String>,
    /// Set if the directory must not serve.
    pub fence: Option<Fence>,
    /// Whether the node was demoted on request, so that it never [asks for a vote](super::standby).
    pub is_demoted: bool,
}

/// How a node became a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "each has an encoding")]
pub enum Origin {
    /// It has only a store ID so far, which it has reported to the seeds.
    Reserved,
    /// It bootstrapped a cluster alone, with no proof that the cluster is new.
    SoleFounder,
    /// It is one of several initial members that did not know each other's store IDs.
    Cofounder,
    /// It joined, was restored or rebuilt, or was initialized by an older release.
    Other,
}

/// The scope settings of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Scope {
    /// See [`Builder::scope`](crate::Builder::scope).
    pub current: Option<String>,
    /// See [`Builder::previous_scope`](crate::Builder::previous_scope).
    pub previous: Option<String>,
}

/// A node whose log has just been opened.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Opening<'a> {
    /// The identity of the log.
    pub identity: &'a Identity,
    /// The contents of the log.
    pub recovered: &'a Recovered,
    /// Whether the node can store a lineage and exchange it with its peers.
    pub shares_lineage: bool,
    /// The hash of the cluster token.
    pub token: u64,
    /// The scope settings.
    pub scope: &'a Scope,
}

impl Record {
    /// Returns the record of a directory that has no file.
    #[must_use]
    pub fn without_lineage(cluster: u64, store: StoreId) -> Self {
        Self {
            cluster,
            store,
            origin: Origin::Other,
            lineage: Lineage::NONE,
            scope: None,
            fence: None,
            is_demoted: false,
        }
    }

    /// Loads or creates the record in `dir`, and checks that the node may start.
    ///
    /// # Errors
    ///
    /// Fails if the directory is fenced or has another scope, or if the file is unusable.
    pub fn open(disk: &dyn Disk, dir: &Path, opening: Opening<'_>) -> Result<Self, StartError> {
        let Identity { cluster, store, .. } = *opening.identity;
        let found = Self::read(disk, dir).map_err(StartError::Lineage)?;
        let found = found.filter(|it| it.origin != Origin::Reserved);
        let found = found.filter(|it| it.cluster == cluster && it.store == store);
        let is_new = found.is_none() && is_unused(opening.recovered);
        let stored = found.unwrap_or_else(|| Self::without_lineage(cluster, store));
        let mut record = if is_new { Self::new(opening) } else { stored.clone() };
        if let Some(cause) = record.fence {
            return Err(StartError::Fenced { cause, last_index: opening.recovered.last.index });
        }
        record.enter(opening.scope)?;
        record.lineage.is_partial |= !opening.shares_lineage;
        if is_new || record != stored {
            match record.write(disk, dir) {
                // A member must be able to start in order to free space. The next start retries.
                Err(DiskError::NoSpace { .. }) if !is_new => {}
                written => written.map_err(StartError::Lineage)?,
            }
        }
        if is_new {
            reservation::release(disk, dir);
        }
        Ok(record)
    }

    /// Returns the record of a node that has never voted or stored an entry.
    fn new(opening: Opening<'_>) -> Self {
        let Identity { cluster, store, genesis, .. } = opening.identity;
        let is_initial = genesis.members.iter().all(|member| member.role == MemberRole::Voter);
        let stores = lineage::of_stores(genesis);
        let origin = match genesis.members.len() {
            1 => Origin::SoleFounder,
            _ if is_initial && stores.is_none() => Origin::Cofounder,
            _ => Origin::Other,
        };
        let is_alone = origin == Origin::SoleFounder;
        // The ID of a cluster that was bootstrapped from seeds is its lineage.
        let of_seeds = stores.filter(|stores| stores == cluster);
        let own = is_alone.then(|| lineage::of_store_ids([*store].into_iter()));
        let lineage = Lineage {
            id: of_seeds.or(own).filter(|_| opening.shares_lineage),
            is_partial: false,
            token: is_alone.then_some(opening.token),
        };
        Self { origin, lineage, ..Self::without_lineage(*cluster, *store) }
    }

    /// Adopts the configured scope, unless the directory was copied from another one.
    fn enter(&mut self, scope: &Scope) -> Result<(), StartError> {
        if let Some(recorded) = &self.scope
            && self.scope != scope.current
            && self.scope != scope.previous
        {
            let configured = scope.current.clone().unwrap_or_default();
            return Err(StartError::Scope { recorded: recorded.clone(), configured });
        }
        if let Some(from) = self.scope.as_ref().filter(|_| self.scope != scope.current) {
            let to = scope.current.as_deref().unwrap_or_default();
            tracing::warn!(from, to, "changing the scope of the data directory");
        }
        self.scope.clone_from(&scope.current);
        Ok(())
    }

    /// Derives a pending lineage from the log, if that is possible by now.
    pub fn observe(&mut self, core: &RaftCore) {
        if !self.lineage.is_pending() {
            return;
        }
        let status = core.status();
        let has_history = status.log_start.index == Index::ZERO && status.damaged.is_none();
        if self.origin == Origin::Cofounder && has_history {
            // Every leader records its peers' store IDs, and all logs agree on committed entries.
            let memberships = core.memberships();
            let committed = memberships.take_while(|(at, _)| at.index <= status.commit_index);
            self.lineage.id = committed.into_iter().find_map(|(_, it)| lineage::of_stores(it));
        } else if status.soft_state.role == Role::Leader {
            // None of its voters has a lineage either, so waiting would block sessions forever.
            self.lineage.is_partial = true;
        }
    }

    /// Whether the cluster consists of a founder that may have lost an earlier data directory.
    pub(super) fn is_unproven(&self, membership: &Membership) -> bool {
        let has_been_alone = matches!(
            &membership.members[..], [only] if only.id.get() + 1 == membership.next_id.get()
        );
        self.origin == Origin::SoleFounder && has_been_alone
    }

    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, DiskError> {
        let file = file(dir);
        let Some(content) = file.read(disk)? else { return Ok(None) };
        let mut record = Self::decode(Reader(content.into()))
            .map_err(|error| DiskError::damaged(file.path(), 0, error.to_string()))?;
        // Only a demoted node has this file, so an unreadable one must not keep it from starting.
        let demoted = demotion_file(dir).read(disk);
        let own = record.store.get().to_le_bytes();
        record.is_demoted = demoted.map_or(true, |store| store.is_some_and(|store| store == own));
        Ok(Some(record))
    }

    /// Replaces the file in `dir` durably.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full or broken. The file then has its old or its new contents.
    pub fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<(), DiskError> {
        let mut buf = Vec::new();
        put(&mut buf, self.cluster);
        put(&mut buf, self.store.get());
        buf.push(match self.origin {
            Origin::Reserved => 0,
            Origin::SoleFounder => 1,
            Origin::Cofounder => 2,
            Origin::Other => 3,
        });
        self.lineage.encode(&mut buf);
        put_bytes(&mut buf, self.scope.as_deref().unwrap_or_default().as_bytes());
        match self.fence {
            None => buf.push(0),
            Some(Fence::Wiped { cluster }) => {
                buf.push(1);
                put(&mut buf, cluster);
            }
            Some(Fence::Copy) => buf.push(2),
            Some(Fence::RolledBack { peer }) => {
                buf.push(3);
                put(&mut buf, peer.get());
            }
        }
        file(dir).replace(disk, &buf)?;
        if self.is_demoted {
            demotion_file(dir).replace(disk, &self.store.get().to_le_bytes())?;
        }
        Ok(())
    }

    fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let record = Self {
            cluster: reader.number()?,
            store: StoreId(reader.number()?),
            origin: match reader.u8()? {
                0 => Origin::Reserved,
                1 => Origin::SoleFounder,
                2 => Origin::Cofounder,
                3 => Origin::Other,
                tag => return Err(DecodeError::Tag { what: "origin", tag }),
            },
            lineage: Lineage::decode(&mut reader)?,
            scope: Some(reader.text()?.to_string()).filter(|scope| !scope.is_empty()),
            fence: match reader.u8()? {
                0 => None,
                1 => Some(Fence::Wiped { cluster: reader.number()? }),
                2 => Some(Fence::Copy),
                3 => Some(Fence::RolledBack { peer: NodeId(reader.number()?) }),
                tag => return Err(DecodeError::Tag { what: "fence", tag }),
            },
            is_demoted: false,
        };
        reader.finish()?;
        Ok(record)
    }
}

/// Whether a log has never stored a vote or an entry. Unlike `is_pristine`, this survives a crash
/// between the creation of the log and that of the record.
pub(super) fn is_unused(recovered: &Recovered) -> bool {
    recovered.hard_state.term == Term(0)
        && recovered.last.index == Index::ZERO
        && recovered.damaged.is_none()
}

fn file(dir: &Path) -> SmallFile {
    SmallFile::new(dir.join("lineage"), *b"KTKLINEA")
}

fn demotion_file(dir: &Path) -> SmallFile {
    SmallFile::new(dir.join("demoted"), *b"KTKDEMOT")
}
