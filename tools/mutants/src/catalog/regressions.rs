//! Mutants that reintroduce bugs of released versions.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "let newer local snapshots displace a received one (regression)",
        krate: "log",
        patches: &[("Snapshots::settle", "state.base = settled.or(state.base);", "")],
    },
    Mutant {
        name: "delay a vote behind entries that wait for disk space (regression)",
        krate: "kontiki",
        patches: &[(
            "on_disk_full",
            "let voted = self.write_hard_state(&ticket, events);",
            "let voted: Result<(), Failed> = Ok(());",
        )],
    },
    Mutant {
        name: "count a vote only when the entries before it are durable (regression)",
        krate: "raft",
        patches: &[(
            "on_persisted",
            "writes.hard_state_persisted(ticket.sequence);",
            "drop(ticket);",
        )],
    },
    Mutant {
        name: "purge the entries that follow a snapshot in transit (regression)",
        krate: "raft",
        patches: &[("can_retain_after", "0 < self.catch_up_bytes_max", "false")],
    },
    Mutant {
        name: "send entries that were read in an earlier term (regression)",
        krate: "raft",
        patches: &[(
            "may_send_stored",
            "self.soft_state.role == Role::Leader && self.soft_state.term == message.term",
            "message.term <= self.soft_state.term",
        )],
    },
    Mutant {
        name: "treat entries in flight as lost after 75 ms (regression)",
        krate: "raft",
        patches: &[(
            "is_lost",
            "Timestamp(sent.max(self.arrived.1).get()) + wait <= Timestamp(answered.get())",
            "Timestamp(sent.get()) + wait.min(Duration::from_millis(75)) <= Timestamp(answered.get())",
        )],
    },
    Mutant {
        name: "do not resend vote requests (regression)",
        krate: "raft",
        patches: &[(
            "start_election",
            "let backoff = node.config.heartbeat_interval / 2;",
            "let backoff = node.config.election_timeout * 1000;",
        )],
    },
    Mutant {
        name: "transfer leadership back to a node that has just lost it (regression)",
        krate: "raft",
        patches: &[(
            "is_trusted",
            "match self.probations.get(&id) {",
            "match self.probations.get(&id).filter(|_| false) {",
        )],
    },
    Mutant {
        name: "do not extend the probation after repeated losses of leadership (regression)",
        krate: "raft",
        patches: &[(
            "note_lost_leadership",
            "(*time * 2).min(first * PROBATION_GROWTH_MAX)",
            "(*time).min(first)",
        )],
    },
    Mutant {
        name: "do not resend TimeoutNow (regression)",
        krate: "raft",
        patches: &[(
            "maybe_send_timeout_now",
            "self.timeout_now_round.is_some_and(|round| progress.acked_round <= round);",
            "self.timeout_now_round.is_some();",
        )],
    },
    Mutant {
        name: "check a voter change against responses that predate it (regression)",
        krate: "raft",
        patches: &[(
            "would_decide",
            "after < progress.counted_round() && may_vote",
            "node.now < Timestamp(progress.counted_round().get()) + node.config.election_timeout && may_vote",
        )],
    },
    Mutant {
        name: "remain the leader while large packets are dropped (regression)",
        krate: "raft",
        patches: &[(
            "on_leader_timeout",
            "if !is_deposed && leading.is_stuck(node) && stuck::is_replaceable(node, &leading.replication) {",
            "if !is_deposed && leading.is_stuck(node) && node.now < Timestamp(0) {",
        )],
    },
    Mutant {
        name: "let a node vote in the term in which its log was repaired (regression)",
        krate: "raft",
        patches: &[(
            "maybe_skip_terms",
            "if !is_waited_for || is_busy || !node.can_campaign() {",
            "if is_waited_for || is_busy || true {",
        ), (
            "note_report",
            "progress.report = report;",
            "progress.report = report;
             let slowest = node.memberships.current().quorum_value(|voter| match self.progress.get(&voter) {
             Some(progress) if progress.corrupt.is_none() => progress.acked_round,
             None if voter == node.config.id => Round(u64::MAX),
             Some(_) | None => Round::default(),
             });
             for corrupt in self.progress.values_mut().filter_map(|it| it.corrupt.as_mut()) {
             if corrupt.reported_at < slowest {
             corrupt.upto = corrupt.upto.or(Some(last));
             }
             }
             let Some(progress) = self.progress.get_mut(&from) else { return false };",
        )],
    },
    Mutant {
        name: "fail to start a node whose corrupt log has lost its peers (regression)",
        krate: "raft",
        patches: &[(
            "check_corruption",
            "if is_alone && !has_had_peers {",
            "if is_alone {",
        )],
    },
    Mutant {
        name: "forward a proposal of a leadership handle after its term has ended",
        krate: "kontiki",
        patches: &[("reject_ended_terms", "role != Role::Leader || *bound != term", "false && role != Role::Leader && *bound != term")],
    },
    Mutant {
        name: "do not store the cached response of a session on disk",
        krate: "kontiki",
        patches: &[("SessionTable::cache", "self.changed.mark_response(session, sequence, &answer);", "")],
    },
    Mutant {
        name: "derive the membership from the remainder of a corrupt log (regression)",
        krate: "kontiki",
        patches: &[(
            "membership_at",
            "recovered.damaged.as_ref().is_none_or(|damaged| applied < *damaged.start());",
            "true;",
        )],
    },
    Mutant {
        name: "treat ENOSPC on an overwrite as a disk failure (regression)",
        krate: "log",
        patches: &[(
            "Log::append",
            "let result = result.map_err(DiskError::making(\"write\", &log.current.path));",
            "let result = result.map_err(DiskError::io(\"write\", &log.current.path));",
        )],
    },
    Mutant {
        name: "treat ENOSPC on a sync as a disk failure (regression)",
        krate: "log",
        patches: &[(
            "flush",
            "file.sync_data().map_err(DiskError::making(\"sync\", path)));",
            "file.sync_data().map_err(DiskError::io(\"sync\", path)));",
        )],
    },
    Mutant {
        name: "trust a sync that follows one that failed with ENOSPC (regression)",
        krate: "log",
        patches: &[(
            "flush",
            "std::mem::replace(&mut unsynced.is_lost, true)",
            "std::mem::replace(&mut unsynced.is_lost, false)",
        )],
    },
    Mutant {
        name: "treat a torn sector as corruption (regression)",
        krate: "disk",
        patches: &[(
            "next_frame",
            "if !self.is_unfinished(header.len) {",
            "if header.len != 0 {",
        )],
    },
    Mutant {
        name: "fail on file systems that cannot sync directories (regression)",
        krate: "disk",
        patches: &[(
            "sync_dir",
            "Err(error) if has_code(&error, platform::SYNC_UNSUPPORTED) => Ok(()),",
            "Err(error) if has_code(&error, platform::SYNC_UNSUPPORTED) => Err(error),",
        )],
    },
    Mutant {
        name: "sync only the last component of a path (regression)",
        krate: "disk",
        patches: &[(
            "ancestors_with_parents",
            "for dir in dir.ancestors() {",
            "for dir in dir.ancestors().take(1) {",
        )],
    },
    Mutant {
        name: "discard a response that precedes the leader's reply (regression)",
        krate: "kontiki",
        patches: &[(
            "keep",
            "self.0.insert((at.index, at.term), (deadline, response));",
            "drop((at, deadline, response));",
        )],
    },
    Mutant {
        name: "ignore clock slewing of 10% in the lease duration (regression)",
        krate: "kontiki",
        patches: &[(
            "lease_drift",
            "if ppm_max == 0 { 0 } else { ppm_max.max(DRIFT_PPM_MIN) }",
            "ppm_max",
        )],
    },
    Mutant {
        name: "do not count suspended time against a lease (regression)",
        krate: "kontiki",
        patches: &[(
            "now",
            "Timestamp(0) + self.start.elapsed() + suspended",
            "Timestamp(0) + self.start.elapsed() + suspended * 0",
        )],
    },
    Mutant {
        name: "forward requests from a removed node (regression)",
        krate: "kontiki",
        patches: &[(
            "is_removed",
            "!self.leads() && self.core.is_removed()",
            "!self.leads() && self.core.is_removed() && self.id().get() == 0",
        )],
    },
    Mutant {
        name: "notify a node of its removal only once (regression)",
        krate: "raft",
        patches: &[(
            "remind_removed",
            "if !node.memberships.current().has_removed(id) {",
            "if !node.memberships.current().has_removed(id) || 0 < id.get() {",
        )],
    },
    Mutant {
        name: "deadlock on a request from the state machine (regression)",
        krate: "kontiki",
        patches: &[(
            "check_caller", "if APPLIES_FOR", "if false && APPLIES_FOR",
        )],
    },
    Mutant {
        name: "retry a snapshot transfer forever without progress (regression)",
        krate: "kontiki",
        patches: &[(
            "resumes_after",
            "is_of_connection && self.futile_count < FUTILE_MAX",
            "is_of_connection && self.futile_count < u32::MAX",
        )],
    },
    Mutant {
        name: "trust a follower whose log was rolled back (regression)",
        krate: "raft",
        patches: &[(
            "detect_data_loss",
            "self.has_lost |= !is_held",
            "self.has_lost |= self.has_lost && !is_held",
        )],
    },
    Mutant {
        name: "write a backlog only as a whole (regression)",
        krate: "kontiki",
        patches: &[("write", "(1 < queued && count == queued).then_some(1)", "None")],
    },
];
