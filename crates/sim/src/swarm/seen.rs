//! Coverage counters, which let a caller verify that the runs reached the cases under test.

macro_rules! seen {
    ($($name:ident $text:literal,)*) => {
        /// Counts of the faults and events that occurred in one or more runs. Use them to verify
        /// that the runs exercised the intended behavior.
        #[doc(alias = "Coverage", alias = "Stats")]
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Seen { $(#[doc = concat!("The number of ", $text, ".")] pub $name: u64,)* }

        impl Seen {
            /// Returns the sum of both sets of counts.
            #[doc(alias = "merge")]
            #[must_use]
            pub const fn and(self, other: Self) -> Self {
                Self { $($name: self.$name + other.$name,)* }
            }

            /// Returns each event class with its count.
            #[must_use]
            pub fn rows(&self) -> Vec<(&'static str, u64)> {
                vec![$(($text, self.$name),)*]
            }
        }
    };
}

seen! {
    worlds "runs",
    virtual_millis "virtual milliseconds",
    leader_changes "elections",
    truncations "log truncations",
    torn_records "torn tails",
    lost_writes "unacknowledged writes lost",
    acknowledged "acknowledged writes",
    repeats "deduplicated retries",
    reads "reads",
    lease_reads "lease reads requested",
    leases "leader leases",
    rejected "rejected requests",
    superseded "superseded proposals",
    unknown "unknown outcomes",
    crashes "crashes",
    kills "process kills",
    pauses "process pauses",
    suspensions "suspended machines",
    clock_jumps "clock jumps",
    cuts "partitions",
    one_way_cuts "one-way partitions",
    narrow_links "links that drop large packets",
    slow_links "slow links",
    refused_messages "messages dropped by a full queue",
    storms "changes of the message loss rate",
    transfers "leadership transfers",
    disk_failures "failed disks",
    full_disks "full disks",
    stalls "stalled disks",
    destroyed "destroyed disks",
    damaged "bit flips",
    damaged_restarts "restarts with a corrupt log",
    recycled_restarts "restarts with a recycled segment",
    repairs "repaired logs",
    set_back "disk rollbacks",
    told_lost "disk rollbacks detected",
    stored_reads "log reads from disk",
    slow_reads "slow log reads",
    purges "log purges",
    snapshots_made "snapshots created",
    snapshots_sent "snapshots sent",
    snapshots_broken "snapshot transfers interrupted",
    snapshots_resumed "snapshot transfers resumed",
    chunks_damaged "corrupt snapshot chunks",
    snapshots_installed "snapshots installed",
    given_back "messages reported as unsent",
    store_flushes "store flushes",
    store_audits "store audits",
    damaged_stores "corrupt stores",
    lost_states "restarts with lost state",
    watched_events "watch events delivered",
    watched_history "watch catch-ups from disk",
    watchers_moved "watcher failovers",
    watchers_refused "watchers canceled by compaction",
    expired_leases "key leases expired",
    revoked_leases "key leases revoked",
    locks "locks acquired",
    membership_changes "membership changes",
    joint_changes "joint memberships",
    members_joined "members joined",
    upgrades "node upgrades",
    downgrades "node downgrades",
    newer_commands "commands that require the newer version",
    diverged "divergences repaired",
    trials "trials",
}
