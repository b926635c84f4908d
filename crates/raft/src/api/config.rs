//! Node configuration: identity, timeouts and resource limits.

use std::{fmt, time::Duration};

use crate::NodeId;

/// The configuration of a node. [`Config::new`] provides the defaults.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// This node's ID. Must not be 0.
    pub id: NodeId,
    /// The seed of the core's RNG. The same seed and inputs produce the same effects.
    pub seed: u64,
    /// The interval between leader heartbeats. Default: 100 ms, as in etcd.
    pub heartbeat_interval: Duration,
    /// The base election timeout `t`. A follower campaigns after a random delay in `(t, 2t]`
    /// (§5.2), and rejects vote requests for `t` after hearing from a leader. Must be at least
    /// twice `heartbeat_interval`. Default: 1 s, as in etcd.
    pub election_timeout: Duration,
    /// A leader steps down if one of its own log writes is pending for longer than this. With health
    /// reports, one that every quorum needs stays until its disk has completed nothing for this long.
    /// Default: 5 s, an estimate intended to exceed the stalls of a busy cloud disk.
    pub storage_stall_timeout: Duration,
    /// The maximum size of a command in bytes. Default: 8 MiB, well above etcd's request limit.
    pub entry_bytes_max: usize,
    /// The maximum total size of the entries in one message. A larger entry is sent on its own.
    /// Default: 1 MiB.
    #[doc(alias = "max_size_per_msg")]
    pub append_bytes_max: usize,
    /// The maximum number of in-flight append messages per follower. Default: 256, half of etcd's
    /// limit because each message carries more entries.
    #[doc(alias = "max_inflight_msgs")]
    pub inflight_messages_max: usize,
    /// The maximum size of in-flight entries per follower. Default: 16 MiB.
    pub inflight_bytes_max: usize,
    /// The maximum size of uncommitted entries. Further proposals are rejected with
    /// [`Busy`](crate::Rejection::Busy). Default: 64 MiB.
    pub uncommitted_bytes_max: usize,
    /// The maximum size of entries passed to the state machine but not yet applied. Default: 64
    /// MiB.
    pub unapplied_bytes_max: usize,
    /// The size of the in-memory cache of recent entries. Older entries are read from the log. The
    /// cache fills only while a member or the state machine lags. Default: 32 MiB.
    pub log_cache_bytes_max: usize,
    /// The maximum number of reads waiting for leadership confirmation. Further reads are rejected
    /// with [`Busy`](crate::Rejection::Busy). Default: 65,536.
    pub pending_reads_max: usize,
    /// The maximum clock drift between nodes, in parts per million. Lease reads depend on this
    /// bound. The default, 0, disables them: they fall back to ReadIndex.
    pub clock_drift_ppm_max: u32,
    /// The election priority. A node with a higher priority campaigns sooner, and a leader
    /// transfers leadership to an up-to-date follower with a higher priority. Priority never
    /// affects whether a vote is granted. Default: 0.
    ///
    /// The random part of the election delay shrinks by at most a factor of eight. A node that has
    /// lost the leadership gets it back only after it has kept up for 10 election timeouts. That
    /// period doubles with each further loss, up to 640 timeouts.
    pub priority: u8,
    /// The size of the log suffix that is retained even after every member has stored it, so that a
    /// briefly unavailable node can catch up without a snapshot. Default: 16 MiB.
    pub log_keep_bytes: u64,
    /// The log size above which entries are purged even if a follower still needs them. That
    /// follower then receives a snapshot, for which the log may
    /// [exceed this size](crate::RaftCore::set_snapshot_bytes). Default: 1 GiB.
    pub log_bytes_max: u64,
    /// The minimum number of entries that a purge must remove. Default: 1,024.
    pub purge_entries_min: u64,
    /// Whether the state machine supports client sessions. If false, this node rejects session
    /// commands while it is the leader, because they would stop every node without session support.
    /// Default: true.
    pub keeps_sessions: bool,
    /// Whether a candidate with an empty log needs the votes of all voters, so that a new cluster waits
    /// for all of its initial members. Default: true.
    ///
    /// **Without this, a majority that has lost its disks elects a leader that has no data.** Disable it
    /// only if a node that has lost its log can never start with an empty one.
    #[doc(alias("unanimous", "bootstrap_expect"))]
    pub awaits_all_founders: bool,
    /// How long a sole voter with an empty log waits before it campaigns. If it has lost its disk, the
    /// transport can stop it in that time, once a former peer connects. Default: zero.
    pub sole_founder_delay: Duration,
    /// Whether this member was added as a witness. It then emits no [`Apply`](crate::Apply), needs
    /// no snapshots, and rejects proposals and reads. Default: false. The `kontiki` crate overwrites it.
    pub is_witness: bool,
    /// Whether this node has ever contacted a peer, for a driver that records that outside the log.
    /// Default: false. The `kontiki` crate overwrites it.
    ///
    /// A corrupted log may have lost the entries that added the other members. If this is set, such
    /// a node starts and waits for a leader even though it appears to be the only member.
    pub has_had_peers: bool,
}

impl Config {
    /// Returns the default configuration for node `id`.
    #[must_use]
    pub fn new(id: NodeId, seed: u64) -> Self {
        const MIB: usize = 1 << 20;
        Self {
            id,
            seed,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            storage_stall_timeout: Duration::from_secs(5),
            entry_bytes_max: 8 * MIB,
            append_bytes_max: MIB,
            inflight_messages_max: 256,
            inflight_bytes_max: 16 * MIB,
            uncommitted_bytes_max: 64 * MIB,
            unapplied_bytes_max: 64 * MIB,
            log_cache_bytes_max: 32 * MIB,
            pending_reads_max: 65_536,
            clock_drift_ppm_max: 0,
            priority: 0,
            log_keep_bytes: 16 << 20,
            log_bytes_max: 1 << 30,
            purge_entries_min: 1_024,
            keeps_sessions: true,
            awaits_all_founders: true,
            sole_founder_delay: Duration::ZERO,
            is_witness: false,
            has_had_peers: false,
        }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// Returns the first violated constraint.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let rules = [
            (self.id.get() != 0, "the node id must not be 0"),
            (!self.heartbeat_interval.is_zero(), "heartbeat_interval must not be 0"),
            (
                self.heartbeat_interval * 2 <= self.election_timeout,
                "election_timeout must be at least twice heartbeat_interval",
            ),
            (!self.storage_stall_timeout.is_zero(), "storage_stall_timeout must not be 0"),
            (0 < self.inflight_messages_max, "inflight_messages_max must not be 0"),
            (self.clock_drift_ppm_max < 1_000_000, "clock_drift_ppm_max must be less than 1000000"),
            (
                self.log_keep_bytes <= self.log_bytes_max,
                "log_bytes_max must be at least log_keep_bytes",
            ),
            (0 < self.pending_reads_max, "pending_reads_max must not be 0"),
            (
                self.entry_bytes_max <= self.uncommitted_bytes_max,
                "uncommitted_bytes_max must be at least entry_bytes_max",
            ),
        ];
        match rules.into_iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(ConfigError(rule)),
            None => Ok(()),
        }
    }
}

/// An invalid [`Config`]. The message names the violated constraint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfigError(pub(crate) &'static str);

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for ConfigError {}
