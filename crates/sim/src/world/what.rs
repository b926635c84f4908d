//! The faults and operator actions that a scenario can schedule.

macro_rules! whats {
    ($($(#[$doc:meta])* $name:ident $word:literal $count:literal,)*) => {
        /// A fault or operator action in a scenario.
        ///
        /// A node argument is either `LEADER` or a number that wraps around the existing nodes. A
        /// member argument wraps around the committed membership.
        #[doc(alias = "StepKind", alias = "fault")]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(clippy::exhaustive_enums, reason = "a runner must handle every action")]
        pub enum What { $($(#[$doc])* $name,)* }

        impl What {
            /// All actions.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the action's keyword in the text format and its number of arguments.
            #[doc(alias = "keyword")]
            #[must_use]
            pub const fn word(self) -> (&'static str, usize) {
                match self { $(Self::$name => ($word, $count),)* }
            }
        }
    };
}

whats! {
    /// Simulates a power loss on a node.
    Crash "crash" 1,
    /// Simulates a power loss on all nodes.
    CrashAll "crash-all" 0,
    /// Kills a node's process.
    Kill "kill" 1,
    /// Starts a node.
    Start "start" 1,
    /// Starts all stopped nodes and resumes all paused nodes.
    StartAll "start-all" 0,
    /// Pauses a node's process.
    Pause "pause" 1,
    /// Resumes a paused process.
    Resume "resume" 1,
    /// Partitions one direction of a link.
    Cut "cut" 2,
    /// Partitions a node from all peers.
    Isolate "isolate" 1,
    /// Drops all outgoing messages of a node.
    Mute "mute" 1,
    /// Drops all incoming messages of a node.
    Deafen "deafen" 1,
    /// Partitions the nodes in a bit mask from the rest of the cluster.
    #[doc(alias = "partition")]
    Split "split" 1,
    /// Partitions the cluster into two groups that can both still reach the given node.
    Bridge "bridge" 2,
    /// Drops a node's large packets. The second argument selects outgoing (1), incoming (2) or both
    /// (3).
    #[doc(alias = "MTU")]
    Narrow "narrow" 2,
    /// Limits a node's links to the given number of bytes per second.
    Slow "slow" 2,
    /// Suspends a machine, which pauses both its process and its clock.
    Suspend "suspend" 1,
    /// Advances a node's clock by the given number of milliseconds.
    Jump "clock-jumps" 2,
    /// Restores all links of a node.
    Heal "heal" 1,
    /// Restores all links.
    HealAll "heal-all" 0,
    /// Sets the message loss rate, in parts per million.
    Loss "loss" 1,
    /// Transfers leadership to the given node. With 0, the leader chooses the target.
    Transfer "transfer" 1,
    /// Makes a node's disk fail with `EIO` after the given number of operations.
    DiskFails "disk-fails" 2,
    /// Limits a node's free disk space to the given number of bytes.
    DiskFull "disk-full" 2,
    /// Removes the capacity limit from all disks.
    DiskSpace "disk-space" 0,
    /// Delays the next `sync` on a node's disk by the given number of milliseconds.
    Stall "stall" 2,
    /// Simulates a power loss on a node and flips a bit on its disk.
    #[doc(alias = "corruption")]
    Rot "rot" 2,
    /// Permanently destroys a node's disk.
    Destroy "destroy" 1,
    /// Creates a snapshot on a node.
    Snapshot "snapshot" 1,
    /// Adds a learner. With 1, the learner is promoted automatically.
    AddLearner "add-learner" 1,
    /// Promotes a learner to voter.
    Promote "promote" 1,
    /// Demotes a voter to learner.
    Demote "demote" 1,
    /// Removes a member.
    Remove "remove" 1,
    /// Replaces a member with a new node.
    Replace "replace" 1,
    /// Changes a member's address.
    Update "update" 1,
    /// Restarts a node with the newer version.
    Upgrade "upgrade" 1,
    /// Restarts a node with the older version, unless every node has already run the newer one.
    Downgrade "downgrade" 1,
    /// Like [`Rot`](Self::Rot), but also allowed during a membership change.
    RotInChange "rot-in-change" 2,
    /// Saves a copy of a node's disk.
    BackUp "back-up" 1,
    /// Simulates a power loss on a node, rolls its disk back to the saved copy, and restarts it.
    #[doc(alias = "rollback")]
    SetBack "set-back" 1,
    /// Simulates a power loss on a node, then flips one bit in its last log write and one earlier
    /// in the same segment.
    RotAtEnd "rot-at-end" 2,
}
