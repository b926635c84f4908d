//! Mutants of corruption repair, snapshots, leases and full disks.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "vote with a damaged log",
        krate: "raft",
        patches: &[(
            "on_request_vote",
            "let is_up_to_date = is_up_to_date && self.node.corruption.is_none();",
            "let is_up_to_date = is_up_to_date;",
        )],
    },
    Mutant {
        name: "stand with a damaged log",
        krate: "raft",
        patches: &[(
            "can_campaign",
            "self.is_electable() && !self.is_storage_stalled() && self.corruption.is_none()",
            "self.is_electable() && !self.is_storage_stalled()",
        )],
    },
    Mutant {
        name: "readmit a damaged node before a quorum without it has answered",
        krate: "raft",
        patches: &[(
            "note_report",
            "since.get() + TERMS_SKIPPED_MIN <= node.term.get()",
            "since.get() <= node.term.get()",
        )],
    },
    Mutant {
        name: "let a damaged server vote again in the next term",
        krate: "raft",
        patches: &[
            (
                "maybe_skip_terms",
                "let skipped = TERMS_SKIPPED_MIN + node.rng.up_to(TERMS_SKIPPED_MIN);",
                "let skipped = 1;",
            ),
            (
                "note_report",
                "since.get() + TERMS_SKIPPED_MIN <= node.term.get()",
                "since.get() < node.term.get()",
            ),
        ],
    },
    Mutant {
        name: "let damaged nodes vouch for each other",
        krate: "raft",
        patches: &[(
            "maybe_skip_terms",
            "Some(progress) if progress.corrupt.is_none() => progress.acked_round,",
            "Some(progress) if progress.acked_round != Round::default() => progress.acked_round,",
        )],
    },
    Mutant {
        name: "count what a damaged node acknowledges",
        krate: "raft",
        patches: &[(
            "counted",
            "if !self.has_lost && self.corrupt.is_none_or(CorruptFollower::is_proven) {",
            "if self.corrupt.is_none_or(|corrupt| corrupt.is_proven() || true) {",
        )],
    },
    Mutant {
        name: "believe what was said to an earlier life of a damaged node",
        krate: "raft",
        patches: &[(
            "note_readmission",
            "&& corruption.incarnation == life",
            "&& (corruption.incarnation == life || life != 0)",
        )],
    },
    Mutant {
        name: "take part again before the hole is filled",
        krate: "raft",
        patches: &[(
            "maybe_recover",
            "if term != node.term || matched < upto.max(corruption.applied) {",
            "if term != node.term || upto == Index::ZERO {",
        )],
    },
    Mutant {
        name: "install a snapshot that is older than what is committed",
        krate: "raft",
        patches: &[(
            "on_snapshot_received",
            "if node.commit_index < last.index {",
            "if node.log.start().index < last.index {",
        )],
    },
    Mutant {
        name: "keep a log that contradicts the snapshot (hashicorp #697, pitfall M9)",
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
            "emit_apply",
            "if self.applying.install.is_some() || self.applying.is_awaiting_snapshot { return;",
            "if self.applying.install.is_some() && target == Index::ZERO { return;",
        )],
    },
    Mutant {
        name: "take the end of a transfer for an acknowledgement (pitfall M11)",
        krate: "raft",
        patches: &[(
            "on_snapshot_sent",
            "progress.probe_after(sent.index.min(last));",
            "progress.on_match((sent.index.min(last), last.min(sent.index)), Index::ZERO, Default::default());",
        )],
    },
    Mutant {
        name: "send a snapshot again at once (pitfall M16)",
        krate: "raft",
        patches: &[(
            "begin_snapshot",
            "if is_enough || sending.in_flight.is_some() || node.now < sending.again_at {",
            "if is_enough {",
        )],
    },
    Mutant {
        name: "purge what the state machine may still need (pitfall D10)",
        krate: "raft",
        patches: &[(
            "maybe_purge",
            "let durable = self.applying.durable;",
            "let durable = self.applying.applied;",
        )],
    },
    Mutant {
        name: "purge what a follower still needs",
        krate: "raft",
        patches: &[(
            "maybe_purge",
            "let mut upto = self.held_by_all.min(durable);",
            "let mut upto = durable;",
        )],
    },
    Mutant {
        name: "trust all clocks to agree (lease reads)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "node.config.election_timeout.as_nanos() * (MILLION - drift) / (MILLION + drift);",
            "node.config.election_timeout.as_nanos() * (MILLION + drift) / (MILLION + drift);",
        )],
    },
    Mutant {
        name: "keep a lease while handing over (pitfall R8)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "if drift == 0 || node.commit_index < needed || self.transfer.is_some() {",
            "if drift == 0 || node.commit_index < needed {",
        )],
    },
    Mutant {
        name: "have a lease before the term has committed (pitfall R1)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "let needed = self.noop_index.max(self.lease_blocked_until.unwrap_or_default());",
            "let needed = self.lease_blocked_until.unwrap_or_default();",
        )],
    },
    Mutant {
        name: "have a lease again right after a transfer that failed (pitfall R8)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "let needed = self.noop_index.max(self.lease_blocked_until.unwrap_or_default());",
            "let needed = self.noop_index;",
        )],
    },
    Mutant {
        name: "let a lease begin when its round is answered (pitfall R7)",
        krate: "raft",
        patches: &[(
            "lease_until",
            "Some(Timestamp(self.quorum_round(node).0) + promised)",
            "Some(node.now.max(Timestamp(self.quorum_round(node).0)) + promised)",
        )],
    },
    Mutant {
        name: "lead on with a full disk",
        krate: "raft",
        patches: &[(
            "transfer_if_unfit",
            "if !node.could_serve() { self.try_transfer_leadership(node);",
            "if !node.could_serve() && node.now < Timestamp(0) { self.try_transfer_leadership(node);",
        )],
    },
    Mutant {
        name: "name a snapshot before it was read back",
        krate: "log",
        patches: &[("publish", "source.verify()?; let dir", "let dir")],
    },
    Mutant {
        name: "remove the old snapshot before the new one is there",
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
        name: "forget the directory after a snapshot's rename (pitfall D5)",
        krate: "log",
        patches: &[(
            "publish",
            "self.disk().sync_dir(dir).map_err(LogError::io(\"sync\", dir))?;
             let mut state = self.state();",
            "let mut state = self.state();",
        )],
    },
    Mutant {
        name: "do not check the chunks of a snapshot",
        krate: "log",
        patches: &[(
            "check_chunk",
            "if crc != chunk_crc(last, number, chunk) {",
            "if crc != chunk_crc(last, number, chunk) && chunk.is_empty() {",
        )],
    },
];
