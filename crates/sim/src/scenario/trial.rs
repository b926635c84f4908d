//! The trials with which a scenario can end.

/// A targeted test that bounds a cost, such as recovery time or network traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Trial {
    /// No trial.
    None,
    /// Injects no faults. Bounds the number of leader changes.
    Calm,
    /// A lagging follower catches up over slow links under load, from the log or through a
    /// snapshot. Bounds the time and the bytes sent to it.
    SlowLink,
    /// Leaders crash while the network drops messages. Bounds the time without a leader.
    LossyElections,
    /// The network drops the leader's large packets. Bounds the time without a commit.
    LargePacketsLost,
    /// One node repeatedly loses its network connection. Bounds the number of leader changes.
    FlakyServer,
    /// The leader crashes while a follower's disk is full. Bounds the time without a leader.
    FullFollower,
    /// One state machine diverges. Bounds the time until its node detects the divergence and is
    /// repaired.
    Diverged,
    /// Right after an election, an operator tries to remove a member that is needed for quorum.
    /// Bounds the time without a commit.
    NeededServerRemoved,
    /// The nodes run the etcd-compatible server, and each of its services is probed at the end.
    /// Requires the `server` feature.
    Server,
    /// Backups are taken while faults are injected. One is restored into a new cluster, which adds
    /// members and meets the same faults.
    Restore,
    /// Nodes receive true and false evidence of exited peers while faults are injected. Bounds the
    /// time without a leader after an exit, and requires forwarded writes to succeed.
    Failover,
    /// Like [`Failover`](Self::Failover), with a witness. It is the last of 3, 5 or 7 initial nodes, or
    /// is added later. Bounds the time without a commit, and the time to restore redundancy.
    Witness,
    /// Like [`Witness`](Self::Witness), but writes require two copies.
    TwoCopies,
    /// Like [`Server`](Self::Server), with true and false evidence of exited peers.
    ServerFailover,
    /// Like [`ServerFailover`](Self::ServerFailover), with stalled and idle connections. After the
    /// faults, members that are reported as safe to stop are killed, the only usable store is
    /// corrupted, and the cluster is rebuilt from one member.
    ServerRecovery,
    /// Like [`ServerRecovery`](Self::ServerRecovery), but the operator first adds a witness.
    ServerWitness,
    /// Like [`ServerWitness`](Self::ServerWitness), but writes require two copies.
    ServerTwoCopies,
    /// Like [`ServerFailover`](Self::ServerFailover), with three members that have different memory
    /// limits. At the end, the data outgrows the smallest member, and is then deleted.
    ServerMemory,
    /// Concurrent callers submit batches while faults are injected. Some have deadlines or give up.
    Batches,
}

impl Trial {
    /// The trials that affect only the end of a run.
    pub const ALL: [Self; 9] = [
        Self::None,
        Self::Calm,
        Self::SlowLink,
        Self::LossyElections,
        Self::LargePacketsLost,
        Self::FlakyServer,
        Self::FullFollower,
        Self::Diverged,
        Self::NeededServerRemoved,
    ];

    /// The trials that also change the run before them.
    pub(crate) const MODES: [Self; 11] = [
        Self::Server,
        Self::Restore,
        Self::Failover,
        Self::Witness,
        Self::TwoCopies,
        Self::ServerFailover,
        Self::ServerRecovery,
        Self::ServerWitness,
        Self::ServerTwoCopies,
        Self::ServerMemory,
        Self::Batches,
    ];

    pub(crate) const fn is_server(self) -> bool {
        self.has_drills()
            || matches!(self, Self::Server | Self::ServerFailover | Self::ServerMemory)
    }

    /// Whether a server run continues with drills after its faults.
    pub(crate) const fn has_drills(self) -> bool {
        matches!(self, Self::ServerRecovery | Self::ServerWitness | Self::ServerTwoCopies)
    }

    pub(crate) const fn has_witness(self) -> bool {
        matches!(self, Self::Witness | Self::TwoCopies)
    }

    pub(crate) const fn has_failover(self) -> bool {
        self.has_witness()
            || self.has_drills()
            || matches!(self, Self::Failover | Self::ServerFailover | Self::ServerMemory)
    }
}
