//! The bounds that are checked.

use kontiki_raft::NodeId;

use crate::{
    node::{
        Event::{
            self, Campaign, Crash, Exited, Forward, Heartbeat, LeaseRead, LoseVote, Promote,
            Propose, ProposeExempt, Quiesce, Read, Remove, RollBack, Timeout, Transfer, Wake,
        },
        Setup,
    },
    prefix::Step::{
        self, Deliver, DeliverAll, Duplicate, Elect, LoseAll, LoseVotes, Perform, PerformUnsynced,
    },
    properties::Goal,
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Configuration {
    pub(crate) name: &'static str,
    pub(crate) setup: Setup,
    pub(crate) prefix: &'static [Step],
    /// How often an event may occur in total, and at which nodes.
    pub(crate) budgets: &'static [(u8, Event, &'static [NodeId])],
    /// The nodes that sync in a separate step, and so can crash between a write and its sync.
    pub(crate) deferred_sync: &'static [NodeId],
    pub(crate) term_max: u64,
    /// The append requests that a leader may send after its election, and after each heartbeat.
    /// Duplicated responses could otherwise cause retransmissions forever.
    pub(crate) appends_max: u64,
    pub(crate) goals: &'static [Goal],
    /// Situations that must be unreachable.
    pub(crate) never: &'static [Goal],
}

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const N4: NodeId = NodeId(4);
const ALL: &[NodeId] = &[N1, N2, N3];

const PLAIN: Setup = Setup {
    is_sticky: false,
    lease_reader: None,
    witness: None,
    learner: None,
    requires_two_copies: false,
    has_extensions: false,
    follower_commit: &[],
    cut: None,
    awaits_all_founders: false,
};
const UNANIMOUS: Setup = Setup { awaits_all_founders: true, ..PLAIN };
const STICKY: Setup = Setup { is_sticky: true, ..PLAIN };
const LEASES: Setup = Setup { lease_reader: Some(N1), ..STICKY };
const WITNESS: Setup = Setup { witness: Some(N3), ..PLAIN };
const TWO_COPIES: Setup = Setup { requires_two_copies: true, ..WITNESS };
const THIRD_LEARNS: Setup = Setup { learner: Some(N3), ..PLAIN };
const FOURTH_LEARNS: Setup = Setup { learner: Some(N4), ..PLAIN };
const EXTENSIONS: Setup = Setup { has_extensions: true, ..PLAIN };
const FOLLOWER_COMMIT: Setup = Setup { follower_commit: &[N1, N2, N3, N4], ..EXTENSIONS };
const FOLLOWER_COMMIT_LEASES: Setup =
    Setup { is_sticky: true, lease_reader: Some(N1), ..FOLLOWER_COMMIT };
const FOLLOWER_COMMIT_CUT: Setup = Setup { cut: Some([N1, N3]), ..FOLLOWER_COMMIT };

/// The defaults of a configuration.
pub(crate) const BASE: Configuration = Configuration {
    name: "",
    setup: PLAIN,
    prefix: STABLE,
    budgets: &[],
    deferred_sync: &[],
    term_max: 2,
    appends_max: 4,
    goals: &[],
    never: &[],
};

/// n1 is the leader, and no follower has received its first append.
const ELECTED: &[Step] = &[Elect { candidate: N1, voter: N3 }];

/// n1 is the leader, and every node has committed its no-op entry.
pub(crate) const STABLE: &[Step] = &[Elect { candidate: N1, voter: N2 }, DeliverAll];

/// Figure 8 (c) with three nodes: n1 is the leader of term 3 with the log `[1@1, 2@3]`, n2 has an
/// empty log, and n3 has `[1@2]`.
const FIGURE_8: &[Step] = &[
    Elect { candidate: N1, voter: N2 },
    Elect { candidate: N3, voter: N2 },
    Elect { candidate: N1, voter: N2 },
];

/// n2 leads term 2 in degraded mode. It has a command of term 1 that n1 has lost in a crash.
const UNSYNCED_INHERITANCE: &[Step] = &[
    Elect { candidate: N1, voter: N2 },
    DeliverAll,
    PerformUnsynced(N1, Propose),
    Deliver(N1, N2),
    Perform(N1, Crash),
    Elect { candidate: N2, voter: N3 },
    Perform(N2, Exited(N1)),
    Deliver(N2, N3),
    Deliver(N3, N2),
];

/// Only n1 has the promotion of n4, at index 2. n2 leads term 2, and only n4 has its no-op entry at
/// that index. n4 has then rejected a pre-vote of n1. The other appends of n2 are still in flight.
const OVERWRITTEN_PROMOTION: &[Step] = &[
    Elect { candidate: N1, voter: N2 },
    DeliverAll,
    Perform(N1, Promote(N4)),
    Deliver(N1, N2),
    Deliver(N1, N4),
    Deliver(N2, N1),
    Deliver(N4, N1),
    Perform(N1, Timeout),
    Elect { candidate: N2, voter: N3 },
    Deliver(N2, N4),
    // The first pre-vote teaches n1 the term, and the second reaches the comparison of logs.
    Perform(N1, Timeout),
    Deliver(N1, N4),
    Deliver(N4, N1),
    Perform(N1, Timeout),
    Deliver(N1, N4),
    LoseVotes,
];

/// n1 has committed a command, and n2 leads term 2 without knowing that.
const UNKNOWN_COMMIT: &[Step] = &[
    Elect { candidate: N1, voter: N2 },
    DeliverAll,
    Perform(N1, Propose),
    Deliver(N1, N2),
    Deliver(N1, N3),
    Deliver(N2, N1),
    Elect { candidate: N2, voter: N3 },
];

/// All nodes have a command. n3 leads term 2 with the vote of n2, and n1 is unaware of that. No
/// message is in flight.
const fn deposed_after(fault: Event) -> [Step; 7] {
    [
        Elect { candidate: N1, voter: N2 },
        DeliverAll,
        Perform(N1, Propose),
        DeliverAll,
        Elect { candidate: N3, voter: N2 },
        LoseAll,
        Perform(N2, fault),
    ]
}

const LOST_VOTE: &[Step] = &deposed_after(LoseVote);
const ROLLED_BACK: &[Step] = &deposed_after(RollBack);

/// Like [`ROLLED_BACK`], but n1 has detected the loss, and a delayed message can restore the entry.
const KNOWN_LOSS: &[Step] = &[
    Elect { candidate: N1, voter: N2 },
    DeliverAll,
    Perform(N1, Propose),
    Duplicate(N2),
    DeliverAll,
    Elect { candidate: N3, voter: N2 },
    LoseAll,
    Perform(N2, RollBack),
    Perform(N1, Heartbeat),
    Deliver(N1, N2),
    Deliver(N2, N1),
    LoseAll,
];

/// n1 has stored a command of n2. The appends and the announcement are in flight.
const ANNOUNCED: &[Step] =
    &[Elect { candidate: N1, voter: N2 }, DeliverAll, Perform(N2, Forward), Deliver(N2, N1)];

/// Like [`FIGURE_8`], but n2 has stored `1@1`, and n1 knows that. n3 has learned the term from n2.
const FIGURE_8_REPLICATED: &[Step] = &[
    Elect { candidate: N1, voter: N2 },
    Elect { candidate: N3, voter: N2 },
    Elect { candidate: N1, voter: N2 },
    Deliver(N1, N2),
    Deliver(N2, N1),
    Deliver(N1, N2),
    Deliver(N2, N1),
    Perform(N3, Heartbeat),
    Deliver(N3, N2),
    Deliver(N2, N3),
];

/// Like [`ANNOUNCED`], but n2 has since helped to elect n3, and has lost that vote.
const ANNOUNCED_BEFORE_LOST_VOTE: &[Step] = &[
    Elect { candidate: N1, voter: N2 },
    DeliverAll,
    Perform(N2, Forward),
    Deliver(N2, N1),
    Duplicate(N2),
    Elect { candidate: N3, voter: N2 },
    LoseAll,
    Perform(N2, LoseVote),
];

/// The step `model` of `.ci/run`.
pub(crate) const SHORT: &[Configuration] = &[
    Configuration {
        name: "election",
        prefix: &[],
        budgets: &[(2, Timeout, ALL)],
        deferred_sync: &[],
        term_max: 2,
        appends_max: 2,
        goals: &[Goal::TwoLeaders, Goal::Commit, Goal::FounderOutvoted],
        ..BASE
    },
    Configuration {
        name: "founding",
        setup: UNANIMOUS,
        prefix: &[],
        budgets: &[(2, Timeout, ALL)],
        appends_max: 2,
        goals: &[Goal::TwoLeaders, Goal::Commit],
        never: &[Goal::FounderOutvoted],
        ..BASE
    },
    Configuration {
        name: "founding-crash",
        setup: UNANIMOUS,
        prefix: &[],
        budgets: &[(1, Timeout, &[N1]), (1, Timeout, &[N3]), (1, Crash, ALL)],
        deferred_sync: ALL,
        term_max: 1,
        appends_max: 2,
        goals: &[Goal::Commit, Goal::UnsyncedEntry],
        never: &[Goal::FounderOutvoted],
    },
    Configuration {
        name: "founding-witness",
        setup: Setup { witness: Some(N3), ..UNANIMOUS },
        prefix: &[],
        budgets: &[(2, Timeout, ALL)],
        appends_max: 2,
        goals: &[Goal::Commit],
        never: &[Goal::FounderOutvoted],
        ..BASE
    },
    Configuration {
        name: "election-crash",
        prefix: &[],
        budgets: &[(1, Timeout, &[N1]), (1, Timeout, &[N3]), (1, Crash, ALL)],
        deferred_sync: ALL,
        term_max: 1,
        appends_max: 2,
        goals: &[Goal::Commit, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "voter-crash",
        prefix: &[],
        budgets: &[
            (1, Timeout, &[N1]),
            (1, Timeout, &[N2]),
            (1, Timeout, &[N3]),
            (1, Crash, &[N2]),
        ],
        deferred_sync: &[],
        term_max: 1,
        appends_max: 2,
        goals: &[Goal::Commit],
        ..BASE
    },
    Configuration {
        name: "replication",
        prefix: STABLE,
        budgets: &[(1, Propose, &[N1]), (1, Crash, ALL)],
        deferred_sync: ALL,
        term_max: 1,
        appends_max: 4,
        goals: &[Goal::CommandApplied, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "failover",
        prefix: STABLE,
        budgets: &[(1, Propose, &[N1]), (1, Timeout, &[N2])],
        deferred_sync: &[],
        term_max: 2,
        appends_max: 4,
        goals: &[Goal::TwoLeaders, Goal::OldEntryCommitted, Goal::Conflict],
        ..BASE
    },
    Configuration {
        name: "quiescence",
        prefix: STABLE,
        budgets: &[(1, Quiesce, &[N1, N3]), (1, Propose, &[N1]), (1, Timeout, &[N2])],
        deferred_sync: &[],
        term_max: 2,
        appends_max: 4,
        goals: &[Goal::QuiescentLeaderReplaced, Goal::Conflict],
        ..BASE
    },
    Configuration {
        name: "figure-8",
        prefix: FIGURE_8,
        budgets: &[(1, Timeout, &[N3])],
        deferred_sync: &[],
        term_max: 4,
        appends_max: 4,
        goals: &[Goal::QuorumOverruled, Goal::Conflict, Goal::OldEntryCommitted],
        ..BASE
    },
    Configuration {
        name: "membership",
        prefix: STABLE,
        budgets: &[(1, Remove(N3), &[N1]), (1, Timeout, &[N2, N3])],
        deferred_sync: &[],
        term_max: 2,
        appends_max: 8,
        goals: &[Goal::MembershipChanged, Goal::TwoLeaders],
        ..BASE
    },
    Configuration {
        name: "fast-failover",
        setup: STICKY,
        budgets: &[(2, Exited(N1), &[N2, N3]), (1, Propose, &[N1])],
        goals: &[Goal::TwoLeaders, Goal::OldEntryCommitted, Goal::Conflict],
        ..BASE
    },
    Configuration {
        name: "false-evidence",
        setup: STICKY,
        budgets: &[(2, Exited(N1), &[N2]), (1, Exited(N2), &[N3]), (1, Propose, &[N1])],
        never: &[Goal::TwoLeaders],
        goals: &[Goal::CommandApplied],
        ..BASE
    },
    Configuration {
        name: "lease",
        setup: LEASES,
        budgets: &[(2, Exited(N1), &[N2, N3]), (2, Campaign, &[N2]), (1, Crash, &[N3])],
        prefix: ELECTED,
        appends_max: 2,
        goals: &[Goal::Lease, Goal::TwoLeaders],
        ..BASE
    },
    Configuration {
        name: "witness",
        setup: WITNESS,
        budgets: &[(1, Propose, &[N1]), (1, Exited(N2), &[N1]), (1, Crash, ALL)],
        deferred_sync: ALL,
        term_max: 1,
        appends_max: 7,
        goals: &[Goal::SingleCopy, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "witness-election",
        setup: WITNESS,
        prefix: ELECTED,
        budgets: &[(1, Exited(N2), &[N1]), (1, Timeout, &[N2, N3])],
        appends_max: 5,
        goals: &[Goal::SingleCopy, Goal::TwoLeaders],
        ..BASE
    },
    Configuration {
        name: "witness-lease",
        setup: Setup { witness: Some(N3), ..LEASES },
        budgets: &[
            (1, Exited(N2), &[N1]),
            (1, Exited(N1), &[N3]),
            (2, Campaign, &[N2]),
            (1, Crash, &[N3]),
        ],
        prefix: ELECTED,
        appends_max: 5,
        goals: &[Goal::Lease, Goal::SingleCopy, Goal::TwoLeaders],
        ..BASE
    },
    // The stickiness of n2 expires, so the lease depends on the witness alone.
    Configuration {
        name: "witness-stickiness",
        setup: Setup { witness: Some(N3), ..LEASES },
        budgets: &[(1, Timeout, &[N2]), (1, Exited(N1), &[N3]), (1, Crash, &[N3])],
        goals: &[Goal::Lease],
        ..BASE
    },
    Configuration {
        name: "witness-removal",
        setup: WITNESS,
        budgets: &[(1, Remove(N1), &[N1]), (1, Exited(N2), &[N1])],
        term_max: 1,
        appends_max: 14,
        goals: &[Goal::MembershipChanged],
        ..BASE
    },
    Configuration {
        name: "two-copies",
        setup: TWO_COPIES,
        budgets: &[(1, Propose, &[N1]), (1, Exited(N2), &[N1])],
        appends_max: 7,
        goals: &[Goal::Reelected, Goal::ResponseWithheld, Goal::InheritedAcknowledged],
        ..BASE
    },
    // The exempt command keeps the leader degraded after n2 has replied again.
    Configuration {
        name: "two-copies-exempt",
        setup: TWO_COPIES,
        budgets: &[(1, ProposeExempt, &[N1]), (1, Propose, &[N1]), (1, Exited(N2), &[N1])],
        term_max: 1,
        appends_max: 7,
        goals: &[Goal::CommandBlocked],
        ..BASE
    },
    // The new leader inherits a command that the old one has not synced.
    Configuration {
        name: "two-copies-failover",
        setup: TWO_COPIES,
        prefix: UNSYNCED_INHERITANCE,
        budgets: &[(1, Crash, &[N2, N3])],
        deferred_sync: &[N1],
        appends_max: 7,
        goals: &[Goal::ResponseWithheld],
        ..BASE
    },
    Configuration {
        name: "learner",
        setup: THIRD_LEARNS,
        budgets: &[(1, Propose, &[N1]), (1, Timeout, &[N1]), (1, Timeout, &[N2, N3])],
        goals: &[Goal::OnlyLearnerHasCopy, Goal::CommandApplied],
        never: &[Goal::LearnerLeads],
        ..BASE
    },
    Configuration {
        name: "promotion",
        setup: THIRD_LEARNS,
        budgets: &[(1, Promote(N3), &[N1]), (1, Crash, ALL)],
        deferred_sync: ALL,
        appends_max: 8,
        goals: &[Goal::MembershipChanged, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "learner-campaign",
        setup: FOURTH_LEARNS,
        prefix: OVERWRITTEN_PROMOTION,
        budgets: &[(1, Timeout, &[N4])],
        term_max: 3,
        appends_max: 3,
        goals: &[Goal::LearnerLeads, Goal::TwoLeaders, Goal::Conflict],
        ..BASE
    },
    Configuration {
        name: "read-index",
        budgets: &[(1, Read, &[N1, N3]), (1, Timeout, &[N2])],
        goals: &[Goal::ReadServed, Goal::ReadAtDeposedLeader],
        ..BASE
    },
    Configuration {
        name: "read-new-leader",
        setup: EXTENSIONS,
        prefix: UNKNOWN_COMMIT,
        budgets: &[(1, Read, &[N2, N3])],
        goals: &[Goal::ReadServed],
        ..BASE
    },
    Configuration {
        name: "read-transfer",
        setup: EXTENSIONS,
        budgets: &[(1, Read, &[N2, N3]), (1, Transfer(N2), &[N1])],
        goals: &[Goal::ReadServed, Goal::TwoLeaders],
        ..BASE
    },
    Configuration {
        name: "read-learner",
        setup: Setup { learner: Some(N4), ..EXTENSIONS },
        prefix: &[
            Elect { candidate: N1, voter: N2 },
            DeliverAll,
            Elect { candidate: N3, voter: N2 },
            LoseAll,
        ],
        budgets: &[(1, Read, &[N4])],
        appends_max: 9,
        goals: &[Goal::ReadAtDeposedLeader],
        ..BASE
    },
    Configuration {
        name: "read-joint",
        setup: EXTENSIONS,
        budgets: &[(1, Remove(N3), &[N1]), (1, Read, &[N3])],
        term_max: 1,
        appends_max: 8,
        goals: &[Goal::ReadServed, Goal::MembershipChanged],
        ..BASE
    },
    Configuration {
        name: "read-lost-vote",
        setup: EXTENSIONS,
        prefix: LOST_VOTE,
        budgets: &[(1, Heartbeat, &[N1]), (1, Read, &[N2])],
        goals: &[Goal::ReadAtDeposedLeader],
        ..BASE
    },
    Configuration {
        name: "read-rollback",
        setup: EXTENSIONS,
        prefix: ROLLED_BACK,
        budgets: &[(1, Heartbeat, &[N1]), (1, Read, &[N2])],
        goals: &[Goal::ReadAtDeposedLeader],
        ..BASE
    },
    Configuration {
        name: "read-known-loss",
        setup: EXTENSIONS,
        prefix: KNOWN_LOSS,
        budgets: &[(1, Read, &[N2])],
        goals: &[Goal::ReadAtDeposedLeader],
        ..BASE
    },
    Configuration {
        name: "follower-commit",
        setup: FOLLOWER_COMMIT,
        budgets: &[(1, Forward, &[N2]), (1, Crash, &[N1, N2])],
        deferred_sync: &[N1, N2],
        term_max: 1,
        goals: &[Goal::FollowerAhead, Goal::UnsyncedEntry, Goal::CommandApplied],
        ..BASE
    },
    Configuration {
        name: "follower-commit-read",
        setup: FOLLOWER_COMMIT,
        prefix: ANNOUNCED,
        budgets: &[(1, Read, ALL)],
        appends_max: 6,
        goals: &[Goal::ReadBehindFollower, Goal::ReadServed],
        ..BASE
    },
    Configuration {
        name: "follower-commit-lease",
        setup: FOLLOWER_COMMIT_LEASES,
        prefix: ANNOUNCED,
        budgets: &[(1, LeaseRead, ALL)],
        goals: &[Goal::Lease, Goal::ReadBehindFollower, Goal::ReadServed],
        ..BASE
    },
    Configuration {
        name: "follower-commit-older",
        setup: Setup { follower_commit: &[N1, N2], ..EXTENSIONS },
        prefix: ANNOUNCED,
        budgets: &[(1, Read, &[N3]), (1, Crash, &[N1])],
        deferred_sync: &[N2, N3],
        goals: &[Goal::ReadBehindFollower, Goal::ReadServed],
        never: &[Goal::ReadBeforeCommit],
        ..BASE
    },
    Configuration {
        name: "follower-commit-stall",
        setup: Setup { cut: Some([N1, N3]), ..FOLLOWER_COMMIT_LEASES },
        prefix: ANNOUNCED,
        budgets: &[
            (1, Heartbeat, &[N1]),
            (1, Read, &[N1]),
            (1, LeaseRead, &[N1]),
            (1, Crash, &[N2]),
        ],
        deferred_sync: &[N2],
        goals: &[Goal::ReadBeforeCommit, Goal::ReadBehindFollower],
        ..BASE
    },
    Configuration {
        name: "follower-commit-failover",
        setup: FOLLOWER_COMMIT,
        prefix: ANNOUNCED,
        budgets: &[(1, Read, &[N2]), (1, Timeout, &[N3])],
        appends_max: 2,
        goals: &[Goal::ReadBehindFollower, Goal::Conflict, Goal::OldEntryCommitted],
        ..BASE
    },
    Configuration {
        name: "follower-commit-figure-8",
        setup: FOLLOWER_COMMIT_CUT,
        prefix: FIGURE_8_REPLICATED,
        budgets: &[(1, Forward, &[N2]), (1, Timeout, &[N3])],
        term_max: 4,
        appends_max: 5,
        goals: &[Goal::FollowerAhead, Goal::QuorumOverruled],
        ..BASE
    },
    Configuration {
        name: "follower-commit-lost-vote",
        setup: FOLLOWER_COMMIT,
        prefix: ANNOUNCED_BEFORE_LOST_VOTE,
        goals: &[Goal::TwoLeaders],
        never: &[Goal::FollowerAhead],
        ..BASE
    },
    Configuration {
        name: "follower-commit-learner",
        setup: Setup { learner: Some(N4), ..FOLLOWER_COMMIT },
        budgets: &[(1, Forward, &[N4])],
        appends_max: 6,
        goals: &[Goal::OnlyLearnerHasCopy],
        never: &[Goal::FollowerAhead],
        ..BASE
    },
    Configuration {
        name: "follower-commit-removal",
        setup: FOLLOWER_COMMIT_CUT,
        prefix: ANNOUNCED,
        budgets: &[(1, Remove(N3), &[N1]), (1, Read, &[N2])],
        term_max: 1,
        appends_max: 10,
        goals: &[Goal::ReadBehindFollower, Goal::MembershipChanged],
        ..BASE
    },
];

/// The step `model_long` of `.ci/run`.
pub(crate) const LONG: &[Configuration] = &[
    Configuration {
        name: "three-timeouts",
        prefix: &[],
        budgets: &[(3, Timeout, ALL)],
        deferred_sync: &[],
        term_max: 2,
        appends_max: 2,
        goals: &[Goal::TwoLeaders, Goal::Commit],
        ..BASE
    },
    Configuration {
        name: "two-terms-crash",
        prefix: &[],
        budgets: &[(1, Timeout, &[N1]), (1, Timeout, &[N3]), (1, Crash, &[N2])],
        deferred_sync: &[N2],
        term_max: 2,
        appends_max: 2,
        goals: &[Goal::TwoLeaders, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "two-proposals",
        prefix: STABLE,
        budgets: &[(2, Propose, &[N1]), (1, Crash, ALL)],
        deferred_sync: ALL,
        term_max: 1,
        appends_max: 6,
        goals: &[Goal::CommandApplied, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "heartbeat",
        prefix: STABLE,
        budgets: &[(1, Propose, &[N1]), (1, Heartbeat, &[N1]), (1, Crash, &[N2])],
        deferred_sync: &[N1, N2],
        term_max: 1,
        appends_max: 4,
        goals: &[Goal::CommandApplied, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "failover-crash",
        prefix: STABLE,
        budgets: &[(1, Propose, &[N1]), (1, Timeout, &[N2]), (1, Crash, &[N1, N2])],
        deferred_sync: &[N1, N2],
        term_max: 2,
        appends_max: 4,
        goals: &[Goal::TwoLeaders, Goal::OldEntryCommitted, Goal::Conflict, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "quiescence-wake",
        prefix: STABLE,
        budgets: &[(2, Quiesce, ALL), (1, Wake, ALL), (1, Propose, &[N1]), (1, Timeout, &[N2])],
        deferred_sync: &[],
        term_max: 2,
        appends_max: 4,
        goals: &[Goal::QuiescentLeaderReplaced, Goal::Conflict],
        ..BASE
    },
    Configuration {
        name: "figure-8-crash",
        prefix: FIGURE_8,
        budgets: &[(1, Timeout, &[N3]), (1, Crash, &[N1])],
        deferred_sync: &[],
        term_max: 4,
        appends_max: 4,
        goals: &[Goal::QuorumOverruled, Goal::Conflict, Goal::OldEntryCommitted],
        ..BASE
    },
    Configuration {
        name: "remove-follower",
        prefix: STABLE,
        budgets: &[(1, Remove(N3), &[N1]), (1, Timeout, &[N2]), (1, Crash, &[N1])],
        deferred_sync: &[],
        term_max: 2,
        appends_max: 8,
        goals: &[Goal::MembershipChanged, Goal::TwoLeaders],
        ..BASE
    },
    Configuration {
        name: "remove-leader",
        prefix: STABLE,
        budgets: &[(1, Remove(N1), &[N1]), (1, Crash, ALL)],
        deferred_sync: ALL,
        term_max: 2,
        appends_max: 10,
        goals: &[Goal::MembershipChanged, Goal::TwoLeaders, Goal::UnsyncedEntry],
        ..BASE
    },
    Configuration {
        name: "learner-commit",
        setup: FOURTH_LEARNS,
        prefix: OVERWRITTEN_PROMOTION,
        budgets: &[(1, Timeout, &[N4])],
        term_max: 3,
        appends_max: 6,
        goals: &[Goal::LearnerCommits, Goal::TwoLeaders, Goal::Conflict],
        ..BASE
    },
    Configuration {
        name: "follower-commit-two-leaders",
        setup: FOLLOWER_COMMIT,
        prefix: ANNOUNCED,
        budgets: &[(1, Read, &[N2, N3]), (1, Timeout, &[N3])],
        goals: &[Goal::ReadBehindFollower, Goal::Conflict, Goal::OldEntryCommitted],
        ..BASE
    },
    Configuration {
        name: "follower-commit-promotion",
        setup: Setup { learner: Some(N3), ..FOLLOWER_COMMIT },
        prefix: &[
            Elect { candidate: N1, voter: N2 },
            DeliverAll,
            Perform(N2, Forward),
            Deliver(N2, N1),
            Deliver(N1, N3),
            Deliver(N3, N1),
        ],
        budgets: &[(1, Promote(N3), &[N1])],
        term_max: 1,
        appends_max: 10,
        goals: &[Goal::FollowerAhead, Goal::MembershipChanged],
        ..BASE
    },
    // The command, its announcement and the joint membership after it are in flight.
    Configuration {
        name: "follower-commit-joint-failover",
        setup: FOLLOWER_COMMIT,
        prefix: &[
            Elect { candidate: N1, voter: N2 },
            DeliverAll,
            Perform(N1, Remove(N3)),
            Perform(N2, Forward),
            Deliver(N1, N2),
            Deliver(N2, N1),
        ],
        budgets: &[(1, Timeout, &[N2, N3]), (1, Read, &[N3])],
        appends_max: 2,
        goals: &[Goal::ReadBehindFollower, Goal::TwoLeaders, Goal::Conflict],
        ..BASE
    },
];
