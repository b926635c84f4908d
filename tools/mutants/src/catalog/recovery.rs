//! Mutants of corruption repair, snapshots, leases and full disks.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "vote with a corrupt log",
        krate: "raft",
        patches: &[("objects_to_vote", "self.node.corruption.is_some() ||", "")],
    },
    Mutant {
        name: "campaign with a corrupt log",
        krate: "raft",
        patches: &[("can_campaign", "&& self.corruption.is_none()", "")],
    },
    Mutant {
        name: "readmit a corrupt node before a quorum without it has responded",
        krate: "raft",
        patches: &[(
            "note_report",
            "since.get() + TERMS_SKIPPED_MIN <= node.term().get()",
            "since.get() <= node.term().get()",
        )],
    },
    Mutant {
        name: "let a repaired node vote in the next term",
        krate: "raft",
        patches: &[
            (
                "maybe_skip_terms",
                "let skipped = TERMS_SKIPPED_MIN + node.rng.up_to(TERMS_SKIPPED_MIN);",
                "let skipped = 1;",
            ),
            (
                "note_report",
                "since.get() + TERMS_SKIPPED_MIN <= node.term().get()",
                "since.get() < node.term().get()",
            ),
        ],
    },
    Mutant {
        name: "count corrupt nodes in the quorum for a readmission",
        krate: "raft",
        patches: &[(
            "maybe_skip_terms",
            "Some(progress) if progress.corrupt.is_none() => progress.acked_round,",
            "Some(progress) if progress.acked_round != Round::default() => progress.acked_round,",
        )],
    },
    Mutant {
        name: "count the acknowledgments of a corrupt node",
        krate: "raft",
        patches: &[
            ("counted_index", "self.is_counted()", "true"),
            ("counted_round", "self.is_counted()", "true"),
        ],
    },
    Mutant {
        name: "accept a readmission for an earlier incarnation",
        krate: "raft",
        patches: &[(
            "note_readmission",
            "self.incarnation == readmission.life",
            "self.incarnation == readmission.life || readmission.life != 0",
        )],
    },
    Mutant {
        name: "end a repair before the lost entries are restored",
        krate: "raft",
        patches: &[("is_repaired", "upto.max(self.applied) <= matched", "upto != Index::ZERO")],
    },
    Mutant {
        name: "install a snapshot that is older than the commit index",
        krate: "raft",
        patches: &[(
            "on_snapshot_received",
            "if node.commit_index < last.index {",
            "if node.log.start().index < last.index {",
        )],
    },
    Mutant {
        name: "keep a log that conflicts with the snapshot (hashicorp #697, pitfall M9)",
        krate: "raft",
        patches: &[(
            "on_snapshot_received",
            "if node.log.id_at(last.index) == Some(last) {",
            "if node.log.id_at(last.index).is_some() {",
        )],
    },
    Mutant {
        name: "keep a membership that the snapshot has superseded (openraft #1808, pitfall M4)",
        krate: "raft",
        patches: &[(
            "reset_to",
            "self.0.clear();
             self.0.push_back((snapshot.last, Arc::clone(&snapshot.membership)));",
            "if self.current_at().index < snapshot.last.index {
             self.0.clear();
             self.0.push_back((snapshot.last, Arc::clone(&snapshot.membership)));
             }",
        )],
    },
    Mutant {
        name: "apply entries before the snapshot that they follow (pitfall M10)",
        krate: "raft",
        patches: &[(
            "emit_upto",
            "self.install.is_some() || self.is_awaiting_snapshot",
            "self.install.is_some() && target == Index::ZERO",
        )],
    },
    Mutant {
        name: "treat the end of a snapshot transfer as an acknowledgment (pitfall M11)",
        krate: "raft",
        patches: &[(
            "on_snapshot_sent",
            "progress.probe_after(sent.index.min(last));",
            "progress.on_match((sent.index.min(last), last.min(sent.index)), Index::ZERO, Default::default());",
        )],
    },
    Mutant {
        name: "resend a snapshot without a backoff (pitfall M16)",
        krate: "raft",
        patches: &[(
            "begin_snapshot",
            "if is_enough || !progress.sending.can_begin(node.now) {",
            "if is_enough {",
        )],
    },
    Mutant {
        name: "purge entries that the state machine has not persisted (pitfall D10)",
        krate: "raft",
        patches: &[(
            "maybe_purge",
            "let durable = node.applying.durable();",
            "let durable = node.applying.applied();",
        )],
    },
    Mutant {
        name: "purge entries that a follower still needs",
        krate: "raft",
        patches: &[(
            "maybe_purge",
            "let mut upto = node.held_by_all().min(durable);",
            "let mut upto = durable;",
        )],
    },
    Mutant {
        name: "ignore clock drift (lease reads)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "node.config.election_timeout.as_nanos() * (MILLION - drift) / (MILLION + drift);",
            "node.config.election_timeout.as_nanos() * (MILLION + drift) / (MILLION + drift);",
        )],
    },
    Mutant {
        name: "keep the lease during a leadership transfer (pitfall R8)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "if drift == 0 || node.commit_index() < needed || is_transferring {",
            "if drift == 0 || node.commit_index() < needed {",
        )],
    },
    Mutant {
        name: "use a lease before the no-op entry is committed (pitfall R1)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "let needed = replication.noop_index.max(self.blocked_until.unwrap_or_default());",
            "let needed = self.blocked_until.unwrap_or_default();",
        )],
    },
    Mutant {
        name: "use a lease immediately after a failed transfer (pitfall R8)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "let needed = replication.noop_index.max(self.blocked_until.unwrap_or_default());",
            "let needed = replication.noop_index;",
        )],
    },
    Mutant {
        name: "start the lease when its heartbeat round is acknowledged (pitfall R7)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "Some(Timestamp(replication.quorum_round(node).0) + promised)",
            "Some(node.now.max(Timestamp(replication.quorum_round(node).0)) + promised)",
        )],
    },
    Mutant {
        name: "remain the leader with a full disk",
        krate: "raft",
        patches: &[(
            "transfer_if_unfit",
            "LeaderFault::of(&self.node)",
            "LeaderFault::of(&self.node).filter(|_| false)",
        )],
    },
    Mutant {
        name: "publish a snapshot without verifying it",
        krate: "log",
        patches: &[("publish", "origin == Origin::Own", "false")],
    },
    Mutant {
        name: "remove the old snapshot before publishing the new one",
        krate: "log",
        patches: &[(
            "publish",
            "self.disk().rename(path, &named).map_err(DiskError::making(\"rename\", path))?;",
            "for old in self.list() {
             drop(self.remove(old.meta.last));
             }
             self.disk().rename(path, &named).map_err(DiskError::making(\"rename\", path))?;",
        )],
    },
    Mutant {
        name: "do not sync the directory after renaming a snapshot (pitfall D5)",
        krate: "log",
        patches: &[(
            "publish",
            "self.disk().sync_dir(dir).map_err(LogError::io(\"sync\", dir))?;
             let mut state = self.state();",
            "let mut state = self.state();",
        )],
    },
    Mutant {
        name: "do not verify snapshot chunk checksums",
        krate: "log",
        patches: &[(
            "check_chunk",
            "if crc != chunk_crc(last, number, chunk) {",
            "if crc != chunk_crc(last, number, chunk) && chunk.is_empty() {",
        )],
    },
];
