//! Mutants of membership changes.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "commit with one half of a joint membership (§6)",
        krate: "raft",
        patches: &[("quorum_value", "incoming.min(", "incoming.max(")],
    },
    Mutant {
        name: "elect with one half of a joint membership (§6)",
        krate: "raft",
        patches: &[("has_quorum", "incoming && is_majority", "incoming || is_majority")],
    },
    Mutant {
        name: "count a learner as a voter (thesis §4.2.1)",
        krate: "raft",
        patches: &[(
            "voters",
            "self.members.iter().filter(|m| m.role == MemberRole::Voter).map(|m| m.id)",
            "self.members.iter().filter(|m| m.role != MemberRole::Leaving).map(|m| m.id)",
        )],
    },
    Mutant {
        name: "change the membership before the no-op entry is committed (pitfall B1)",
        krate: "raft",
        patches: &[(
            "plan_change",
            "if node.commit_index() < replication.noop_index { return Err(Rejection::NotReady);",
            "if node.commit_index() < Index::ZERO { return Err(Rejection::NotReady);",
        )],
    },
    Mutant {
        name: "start a membership change while another is in progress",
        krate: "raft",
        patches: &[(
            "plan_change",
            "if node.commit_index() < at.index || current.is_joint() {",
            "if node.commit_index() < Index::ZERO {",
        )],
    },
    Mutant {
        name: "keep a membership whose entry was truncated (thesis §4.1)",
        krate: "raft",
        patches: &[("truncate_log", "self.memberships.get_mut().truncate(from);", "drop(from);")],
    },
    Mutant {
        name: "change voters without joint consensus (§6)",
        krate: "raft",
        patches: &[("enter", "target.outgoing = outgoing;", "target.outgoing = Vec::new();")],
    },
    Mutant {
        name: "leave a joint membership before it is committed (pitfall M2)",
        krate: "raft",
        patches: &[(
            "is_membership_settled",
            "replication.noop_index.max(node.memberships.current_at().index) <= node.commit_index()",
            "replication.noop_index <= node.commit_index()",
        )],
    },
    Mutant {
        name: "never leave a joint membership that an earlier leader entered (pitfall M1)",
        krate: "raft",
        patches: &[(
            "next_membership",
            "if current.is_joint() { return Some(reconfigure::leave(current));",
            "if current.is_joint() {
             if node.memberships.current_at().index < self.replication.noop_index {
             return None;
             }
             return Some(reconfigure::leave(current));",
        )],
    },
    Mutant {
        name: "remain the leader after being removed (thesis §4.2.2)",
        krate: "raft",
        patches: &[(
            "maybe_retire",
            "if is_voter || !is_membership_settled(node, &self.replication) || self.transfer.is_some() {",
            "if is_voter || self.replication.noop_index <= node.commit_index() || self.transfer.is_some() {",
        )],
    },
    Mutant {
        name: "step down before the peers know that the leader's removal is committed (pitfall B18)",
        krate: "raft",
        patches: &[(
            "Retirement::step",
            "since < replication.quorum_round(node)",
            "replication.quorum_round(node).get() < u64::MAX",
        )],
    },
    Mutant {
        name: "continue the session of a server that was removed and added again (pitfall M5)",
        krate: "raft",
        patches: &[(
            "on_append_entries_reply",
            "if self.round < round || last < received || !progress.accept_session(session) {",
            "if self.round < round || last < received || (!progress.accept_session(session) && false) {",
        )],
    },
    Mutant {
        name: "assign a node ID twice (pitfall M7)",
        krate: "raft",
        patches: &[("add_learner", "self.next_id = NodeId(id.get() + 1);", "self.next_id = id;")],
    },
    Mutant {
        name: "do not recheck pending reads when the membership changes (pitfall R4)",
        krate: "raft",
        patches: &[("Leading::append", "self.reads.confirm_reads(node, &self.replication);", "")],
    },
    Mutant {
        name: "count a voter whose log is under repair when a voter is removed (thesis §4.2)",
        krate: "raft",
        patches: &[(
            "would_decide",
            "let may_vote = progress.readmission().is_none();",
            "let may_vote = progress.readmission().is_none() || true;",
        )],
    },
];
