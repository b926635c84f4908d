//! Guards for a node whose settings bootstrap a cluster alone.
//!
//! After a loss of its disk, such a node cannot be told from a new one, and the unanimous vote of one
//! proves nothing. The library therefore keeps its cluster from growing. The server must grow from one
//! member, as etcd does, so it gives former peers time to [fence](super::fence) it instead.

use std::time::Duration;

use kontiki_raft::{Change, ChangeSet, Membership};

/// The server's [`sole_founder_delay`](kontiki_raft::Config::sole_founder_delay). A member dials a
/// missing peer at least once per second.
pub const CAMPAIGN_DELAY: Duration = Duration::from_secs(2);

/// Returns whether `change` would make the cluster larger. A cluster that has grown already may still
/// replace its members, because refusing that would only cost redundancy.
pub(crate) fn grows(membership: &Membership, change: &ChangeSet) -> bool {
    let is_alone = membership.members.len() == 1;
    let growth = change.changes.iter().map(|change| match change {
        Change::AddLearner { .. } => 1,
        Change::Replace { .. } => i64::from(is_alone),
        Change::Remove(_) => -1,
        Change::Promote(_) | Change::Demote(_) | Change::Update { .. } => 0,
    });
    0 < growth.sum::<i64>()
}

#[cfg(test)]
mod tests {
    use kontiki_raft::{Bytes, NodeId};

    use super::*;

    #[test]
    fn only_a_cluster_with_peers_may_replace_a_member() {
        let add =
            Change::AddLearner { address: "n9".into(), context: Bytes::new(), auto_promote: false };
        let replace =
            Change::Replace { old: NodeId(1), address: "n9".into(), context: Bytes::new() };
        let update = Change::Update { id: NodeId(1), address: "n9".into(), context: Bytes::new() };
        let cases = [
            (1, vec![add.clone()], true),
            (1, vec![replace.clone()], true),
            (1, vec![update], false),
            (3, vec![add.clone()], true),
            (3, vec![replace], false),
            (3, vec![Change::Remove(NodeId(3)), add], false),
        ];
        for (size, changes, expected) in cases {
            let membership =
                Membership::of_voters((1..=size).map(|id| (NodeId(id), id.to_string())));
            let change = ChangeSet { changes, expect: None };
            assert_eq!(grows(&membership, &change), expected, "{size} {change:?}");
        }
    }
}
