//! Decides whether a comparison has outvoted this node's copy, without I/O.
//!
//! A majority for each table is not enough, because every copy may then be wrong in one of them.

use std::collections::BTreeSet;

use kontiki_raft::{Index, Membership, NodeId};

use crate::db::digest::Tables;

/// The digests of one member's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ballot<'a> {
    pub(super) tables: &'a Tables,
    /// The release of its engine.
    pub(super) engine: Option<&'a str>,
}

/// What a majority of all voters proves about this node's copy.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::db) enum Verdict {
    Confirmed,
    Outvoted(Majority),
}

/// The members whose copies were identical at a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::db) struct Majority {
    pub(in crate::db) at: Index,
    pub(in crate::db) members: BTreeSet<NodeId>,
}

/// A learner has no vote. A witness has no copy, so it counts like a voter that has not responded.
pub(super) fn judge(
    at: Index,
    own: Ballot<'_>,
    ballots: &[(NodeId, Ballot<'_>)],
    membership: &Membership,
) -> Option<Verdict> {
    let (ballot, members) = ballots.iter().find_map(|(_, ballot)| {
        let agreeing = ballots.iter().filter(|(_, other)| other == ballot);
        let members: BTreeSet<NodeId> = agreeing.map(|(id, _)| *id).collect();
        membership.has_quorum(|id| members.contains(&id)).then_some((ballot, members))
    })?;
    if ballot.tables == own.tables {
        return Some(Verdict::Confirmed);
    }
    // Another release may have another result that is just as right.
    (ballot.engine == own.engine).then_some(Verdict::Outvoted(Majority { at, members }))
}

#[cfg(test)]
mod tests {
    use kontiki_raft::{MemberRole, Promotion};

    use super::*;
    use crate::db::digest::TableHash;

    /// Returns the verdict on the first member. Each member is a voter or a learner, and then has the
    /// release of its engine and the hashes of two tables, unless it has not responded.
    fn verdict(members: &str) -> Option<Verdict> {
        let members: Vec<_> = (1..).map(NodeId).zip(members.split(' ')).collect();
        let mut membership = Membership::of_voters(members.iter().copied());
        for member in &mut membership.members {
            if member.address.starts_with('L') {
                member.role = MemberRole::Learner { promotion: Promotion::ByHand };
            }
        }
        let tables = |text: &str| -> Tables {
            let hashes = text.bytes().map(|rows| TableHash { schema: 0, rows: rows.into() });
            ["a", "b"].map(str::to_owned).into_iter().zip(hashes).collect()
        };
        let copies: Vec<_> = members
            .iter()
            .filter_map(|(id, text)| Some((*id, text.get(1..2)?, tables(&text[2..]))))
            .collect();
        let ballots: Vec<_> = copies
            .iter()
            .map(|(id, engine, tables)| (*id, Ballot { tables, engine: Some(engine) }))
            .collect();
        judge(Index(7), ballots[0].1, &ballots, &membership)
    }

    #[test]
    fn only_identical_copies_of_a_majority_of_all_voters_on_one_release_outvote_a_node() {
        let by = |members: &[u64]| {
            let members = members.iter().copied().map(NodeId).collect();
            Some(Verdict::Outvoted(Majority { at: Index(7), members }))
        };
        for (members, expected) in [
            ("V1xy V1xx V1xx", by(&[2, 3])),
            ("V1xy V1xx V1xx V1xx V", by(&[2, 3, 4])),
            ("L1xy V1xx L1xx", by(&[2, 3])),
            ("V1xx V1xx V1xy", Some(Verdict::Confirmed)),
            ("V2xx V1xx V1xx", Some(Verdict::Confirmed)),
            ("V1xy L1xx L1xx", Some(Verdict::Confirmed)),
            ("V1xy V1yx V1xx", None),
            ("V1xy V1xx", None),
            ("V1xy V1xx L1xx V", None),
            ("V1xy V1xx V1xx V V", None),
            ("V1xy V1xx V2xx", None),
            ("V2xy V1xx V1xx", None),
        ] {
            assert_eq!(verdict(members), expected, "{members}");
        }
    }
}
