//! Disaster recovery after permanent quorum loss: turns one node into a new single-member cluster.
//!
//! This abandons Raft's guarantees, so it is an operator's decision. Uncommitted entries on this
//! node become committed, and committed entries beyond its log are lost. The new cluster has a new
//! ID, so that a returning node of the old cluster cannot join it by mistake.
//!
//! The identity is changed first. A crash after that leaves a node with the new cluster ID and the
//! old membership, which cannot make progress until the operation is rerun. In the opposite order,
//! a crash would leave a single-node quorum under the old cluster ID, risking split brain.

use std::{fmt, ops::RangeInclusive, path::Path, sync::Arc};

use kontiki_disk::Disk;
use kontiki_raft::{
    Bytes, Entry, EntryId, ForcePlan, HardState, Index, Member, MemberRole, Membership, NodeId,
    Payload,
};

use crate::{
    Identity, IdentityRequest, Log, LogError, LogOptions, OnDamage, Opened, Snapshots, corruption,
    identity, log, peers,
};

/// Parameters for [`force_single_member`].
#[derive(Clone, Debug)]
#[expect(clippy::exhaustive_structs, reason = "callers must set every field")]
pub struct ForceRequest {
    /// The ID of the new cluster. It should be random and must differ from the old cluster ID.
    pub cluster: u64,
    /// The node's new peer address, or `None` to keep the current one.
    pub address: Option<Arc<str>>,
    /// Whether to proceed if log entries are corrupt, which loses those entries. If `applied` is
    /// set, this also allows the entire log to be missing.
    pub accept_loss: bool,
    /// The last entry that the state machine has applied durably, if it persists its state. If the
    /// log ends before this entry, or is corrupt and has another entry in its place, the log restarts
    /// after it and the state is preserved. Use term 0 if the state machine stores only the index.
    pub applied: Option<EntryId>,
    /// The options that the node normally opens its log with.
    pub log: LogOptions,
}

/// The result of [`force_single_member`]. Its `Display` output summarizes the possible data loss
/// for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForceReport {
    /// The ID of the surviving node.
    pub node: NodeId,
    /// The ID of the old cluster.
    pub old_cluster: u64,
    /// The ID of the new cluster.
    pub new_cluster: u64,
    /// The last entry in the node's log. Entries that other nodes committed after it, or after
    /// `begins_after` if that is set, are lost.
    pub last: EntryId,
    /// The node's commit index before the operation.
    pub commit: Index,
    /// The number of entries after `commit`, up to `last`, that were kept and had not been applied.
    /// They are now committed, although they may never have been committed or acknowledged in the old
    /// cluster.
    pub declared_committed: u64,
    /// The corrupt entries that neither the state machine nor a snapshot contains. They are lost.
    pub damaged: Option<RangeInclusive<Index>>,
    /// The position of the state machine or of a snapshot, if the log did not contain that entry. The
    /// log now starts after it.
    pub begins_after: Option<EntryId>,
    /// The other members of the old cluster.
    pub left_behind: Vec<NodeId>,
    /// The membership entry that forms the single-member cluster.
    pub membership: EntryId,
}

impl fmt::Display for ForceReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, old_cluster, new_cluster, last, commit, declared_committed, .. } = self;
        writeln!(
            f,
            "{node} left cluster {old_cluster:016x} and is the only member of cluster \
             {new_cluster:016x}."
        )?;
        writeln!(
            f,
            "Its log ends at {last} (index@term) and its commit index was {commit}. \
             {declared_committed} later entries are now committed, although they may never have \
             been acknowledged."
        )?;
        let kept = self.begins_after.unwrap_or(*last);
        write!(f, "Any entries that other servers committed after {kept} are lost.")?;
        if kept.index < last.index {
            let first = kept.index.next();
            let last = last.index;
            write!(
                f,
                "\nEntries {first} to {last} were discarded: they may not follow the state."
            )?;
        }
        if let Some(damaged) = &self.damaged {
            let (first, last) = (damaged.start(), damaged.end());
            write!(f, "\nEntries {first} to {last} were corrupt and are also lost.")?;
        }
        if let Some(at) = &self.begins_after {
            write!(f, "\nThe state up to {at} is intact and was kept; the log starts after it.")?;
        }
        Ok(())
    }
}

/// Makes the stopped node in `dir` the only member of a new cluster.
///
/// Use this only for disaster recovery, after quorum is permanently lost. It can lose acknowledged
/// writes, and it commits entries that may never have been acknowledged.
///
/// Run it on exactly one node: the survivor with the most up-to-date log. Compare the **term** of
/// each survivor's last entry first, and compare the last index only if the terms are equal. Do not
/// simply choose the longest log: a longer log with a lower last term can lack committed entries.
/// The other nodes then join as new members with empty data directories.
///
/// A running node reports its last entry in its status. For a stopped node, [`Log::open`] returns
/// it in [`Opened::recovered`]. If a state machine has applied entries past the end of its log,
/// compare its last applied entry instead.
///
/// A witness cannot be the survivor. A data node whose log ends before the witness's lacks
/// acknowledged writes, and this operation discards them.
///
/// If the operation is interrupted, run it again.
///
/// # Errors
///
/// Returns [`LogError::Witness`] for a witness, [`LogError::Locked`] if the node is running,
/// [`LogError::NoIdentity`] if `dir` is not a
/// data directory, and [`LogError::Damaged`] if entries are corrupt and
/// [`accept_loss`](ForceRequest::accept_loss) is not set. Also returns the errors of [`Log::open`]
/// and [`Log::write`]. If the cluster ID was already changed when the error occurred, the node
/// cannot make progress until a retry succeeds.
#[doc(alias = "force_new_cluster", alias = "disaster_recovery", alias = "rebuild")]
pub fn force_single_member(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    request: &ForceRequest,
) -> Result<ForceReport, LogError> {
    force_single_member_with(disk, dir, request, &Bytes::clone, None)
}

/// Like [`force_single_member`], but also replaces the member's [context](Member::context). The
/// `context` callback receives the old value and returns the new one.
///
/// The same write commits `command`. The node applies it after all entries that were kept, and before
/// any new one.
///
/// # Errors
///
/// Same as [`force_single_member`].
pub fn force_single_member_with(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    request: &ForceRequest,
    context: &dyn Fn(&Bytes) -> Bytes,
    command: Option<Bytes>,
) -> Result<ForceReport, LogError> {
    let identity = read_identity(&**disk, dir)?;
    if identity.genesis.is_witness(identity.node) {
        return Err(LogError::Witness { path: dir.to_owned() });
    }
    let (mut log, opened) = open(disk, dir, &identity, request)?;
    let recovered = &opened.recovered;
    if let Some(damaged) = recovered.damaged.as_ref().filter(|_| !request.accept_loss) {
        let what = format!("entries {} to {} are corrupt", damaged.start(), damaged.end());
        return Err(LogError::damaged(&dir.join("damaged"), 0, what).at(*damaged.start()));
    }
    // A snapshot matters only if it may contain entries that the log has lost. An intact log has lost those
    // of a snapshot that this node made alone.
    let snapshot = Snapshots::open(Arc::clone(disk), dir)?.newest_intact(|meta| {
        let is_own = meta.membership.replicas().into_iter().all(|id| id == identity.node);
        recovered.damaged.is_some() || (is_own && recovered.last.index < meta.last.index)
    })?;
    let plan = ForcePlan::new(recovered, request.applied, snapshot.as_ref().map(|it| &it.meta));
    let old = &plan.old_membership;
    let mut membership = single_member(&identity, old, request);
    for member in &mut membership.members {
        member.context = context(&member.context);
    }
    let begins_after = plan.restarts_log.then_some(plan.kept);
    let report = ForceReport {
        node: identity.node,
        old_cluster: identity.cluster,
        new_cluster: request.cluster,
        last: recovered.last,
        commit: recovered.hard_state.commit,
        declared_committed: plan.declared_committed,
        damaged: (recovered.damaged.as_ref())
            .and_then(|it| lost(it, begins_after.or(request.applied))),
        begins_after,
        left_behind: old.replicas().into_iter().filter(|&id| id != identity.node).collect(),
        membership: plan.membership_at,
    };

    let new = Identity { cluster: request.cluster, ..identity };
    identity::replace(&**disk, dir, &new)?;
    peers::forget(&**disk, dir)?;
    let mut batch = plan.write(new.node, membership);
    if let Some(command) = command {
        let at = EntryId { index: plan.membership_at.index.next(), ..plan.membership_at };
        batch.hard_state = batch.hard_state.map(|state| HardState { commit: at.index, ..state });
        batch.entries.push(Entry::new(at, Payload::Command(command)));
    }
    log.write(vec![batch])?;
    log.close()?;
    Ok(report)
}

/// Returns the last entry in the log of a stopped node.
///
/// # Errors
///
/// Returns the errors of [`Log::open`]. A corrupt log is one of them.
pub fn last_entry(disk: &Arc<dyn Disk>, dir: &Path) -> Result<EntryId, LogError> {
    let identity = read_identity(&**disk, dir)?;
    let log = LogOptions::default();
    let request = ForceRequest {
        cluster: identity.cluster,
        address: None,
        accept_loss: false,
        applied: None,
        log,
    };
    Ok(open(disk, dir, &identity, &request)?.1.recovered.last)
}

fn read_identity(disk: &dyn Disk, dir: &Path) -> Result<Identity, LogError> {
    Identity::of_dir(disk, dir)?.ok_or_else(|| LogError::NoIdentity { path: dir.join("identity") })
}

/// Returns the corrupt entries that the state machine has not applied.
fn lost(
    damaged: &RangeInclusive<Index>,
    applied: Option<EntryId>,
) -> Option<RangeInclusive<Index>> {
    let after = applied.map_or(Index::ZERO, |applied| applied.index.next());
    let first = after.max(*damaged.start());
    (first <= *damaged.end()).then(|| first..=*damaged.end())
}

fn open(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    identity: &Identity,
    request: &ForceRequest,
) -> Result<(Log, Opened), LogError> {
    let on_damage = if request.accept_loss { OnDamage::SetAside } else { OnDamage::Refuse };
    let options = LogOptions { on_damage, ..request.log.clone() };
    let lock = log::lock(&**disk, dir)?;
    if let Some(applied) = request.applied.filter(|_| request.accept_loss) {
        corruption::replace_lost(disk, dir, identity, &options, applied.index)?;
    }
    let own_identity = IdentityRequest {
        cluster: identity.cluster,
        node: identity.node,
        genesis: identity.genesis.clone(),
        new_store: identity.store,
    };
    Log::open_locked(Arc::clone(disk), dir, lock, Some(identity.clone()), &own_identity, &options)
}

/// Returns the single-member membership. It preserves `next_id`, so that IDs are never reused.
fn single_member(identity: &Identity, old: &Membership, request: &ForceRequest) -> Membership {
    let known = old.member(identity.node).or_else(|| identity.genesis.member(identity.node));
    let address = request.address.clone().or_else(|| known.map(|member| member.address.clone()));
    let member = Member {
        id: identity.node,
        role: MemberRole::Voter,
        address: address.unwrap_or_default(),
        store: Some(identity.store),
        context: known.map(|member| member.context.clone()).unwrap_or_default(),
    };
    let highest = old.replicas().into_iter().chain([identity.node]).max().unwrap_or_default();
    let next_id = old.next_id.max(NodeId(highest.get() + 1));
    Membership { members: vec![member], outgoing: Vec::new(), next_id }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_entries_are_not_reported_as_lost() {
        let damaged = Index(5)..=Index(9);
        let applied = |index| Some(EntryId::new(index, 1));
        assert_eq!(lost(&damaged, None), Some(damaged.clone()));
        assert_eq!(lost(&damaged, applied(3)), Some(damaged.clone()));
        assert_eq!(lost(&damaged, applied(6)), Some(Index(7)..=Index(9)));
        assert_eq!(lost(&damaged, applied(9)), None);
    }
}
