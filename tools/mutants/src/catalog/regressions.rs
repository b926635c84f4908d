//! Mutants that reintroduce bugs of released versions.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "let a vote wait for space with the entries before it (regression)",
        krate: "kontiki",
        patches: &[(
            "hold_up",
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
        name: "send entries that were read for an earlier leadership (regression)",
        krate: "raft",
        patches: &[(
            "may_send_stored",
            "self.soft_state.role == Role::Leader && self.soft_state.term == message.term",
            "message.term <= self.soft_state.term",
        )],
    },
    Mutant {
        name: "take what is under way for lost after 75 ms (regression)",
        krate: "raft",
        patches: &[(
            "is_lost",
            "Timestamp(sent.max(self.arrived.1).get()) + wait <= Timestamp(answered.get())",
            "Timestamp(sent.get()) + wait.min(Duration::from_millis(75)) <= Timestamp(answered.get())",
        )],
    },
    Mutant {
        name: "do not ask silent voters again (regression)",
        krate: "raft",
        patches: &[(
            "start_election",
            "let backoff = node.config.heartbeat_interval / 2;",
            "let backoff = node.config.election_timeout * 1000;",
        )],
    },
    Mutant {
        name: "give the leadership back to whoever has just lost it (regression)",
        krate: "raft",
        patches: &[(
            "is_trusted",
            "match self.tenures.probations.get(&id) {",
            "match self.tenures.probations.get(&id).filter(|_| false) {",
        )],
    },
    Mutant {
        name: "let whoever loses the leadership again and again wait no longer (regression)",
        krate: "raft",
        patches: &[(
            "note_lost_leadership",
            "(*time * 2).min(first * PROBATION_GROWTH_MAX)",
            "(*time).min(first)",
        )],
    },
    Mutant {
        name: "tell a successor to stand only once (regression)",
        krate: "raft",
        patches: &[(
            "maybe_send_timeout_now",
            "transfer.timeout_now_round.is_some_and(|round| progress.acked_round <= round);",
            "transfer.timeout_now_round.is_some();",
        )],
    },
    Mutant {
        name: "decide about a change of voters by what was heard before it (regression)",
        krate: "raft",
        patches: &[(
            "would_decide",
            "after < progress.counted().1 && may_vote",
            "node.now < Timestamp(progress.counted().1.get()) + node.config.election_timeout && may_vote",
        )],
    },
    Mutant {
        name: "lead on though large packets do not arrive (regression)",
        krate: "raft",
        patches: &[(
            "on_leader_timeout",
            "if !is_deposed && self.is_stuck(node) && self.is_replaceable(node) {",
            "if !is_deposed && self.is_stuck(node) && node.now < Timestamp(0) {",
        )],
    },
    Mutant {
        name: "let a damaged server vote again in the term in which it was refilled (regression)",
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
        name: "refuse to start a damaged server whose log has forgotten the others (regression)",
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
        patches: &[("SessionTable::record", "self.changed.mark(session, sequence);", "")],
    },
    Mutant {
        name: "take who the members are from what is left of a damaged log (regression)",
        krate: "kontiki",
        patches: &[(
            "membership_at",
            "recovered.damaged.as_ref().is_none_or(|damaged| applied < *damaged.start());",
            "true;",
        )],
    },
    Mutant {
        name: "take a disk that is full at an overwrite for a broken one (regression)",
        krate: "log",
        patches: &[(
            "append",
            "let result = result.map_err(DiskError::making(\"write\", path));",
            "let result = result.map_err(DiskError::io(\"write\", path));",
        )],
    },
    Mutant {
        name: "take a disk that is full at a sync for a broken one (regression)",
        krate: "log",
        patches: &[(
            "flush",
            "file.sync_data().map_err(DiskError::making(\"sync\", path)));",
            "file.sync_data().map_err(DiskError::io(\"sync\", path)));",
        )],
    },
    Mutant {
        name: "trust a sync after one that found the disk full (regression)",
        krate: "log",
        patches: &[(
            "flush",
            "std::mem::replace(&mut unsynced.is_lost, true)",
            "std::mem::replace(&mut unsynced.is_lost, false)",
        )],
    },
    Mutant {
        name: "take a sector in which the power failed for damage (regression)",
        krate: "disk",
        patches: &[(
            "next_frame",
            "if !self.is_unfinished(header.len) {",
            "if header.len != 0 {",
        )],
    },
    Mutant {
        name: "stop where directories cannot be synced (regression)",
        krate: "disk",
        patches: &[(
            "sync_dir",
            "Err(error) if is_unsupported(&error) => Ok(()),",
            "Err(error) if is_unsupported(&error) => Err(error),",
        )],
    },
    Mutant {
        name: "make only the last name of a path durable (regression)",
        krate: "disk",
        patches: &[(
            "ancestors_with_parents",
            "for dir in dir.ancestors() {",
            "for dir in dir.ancestors().take(1) {",
        )],
    },
    Mutant {
        name: "forget what the state machine said before the leader's reply (regression)",
        krate: "kontiki",
        patches: &[(
            "keep",
            "self.0.insert((at.index, at.term), (deadline, response));",
            "drop((at, deadline, response));",
        )],
    },
    Mutant {
        name: "let a lease trust clocks that are corrected by a tenth (regression)",
        krate: "kontiki",
        patches: &[(
            "lease_drift",
            "if ppm_max == 0 { 0 } else { ppm_max.max(DRIFT_PPM_MIN) }",
            "ppm_max",
        )],
    },
    Mutant {
        name: "let a lease go on while the machine is suspended (regression)",
        krate: "kontiki",
        patches: &[(
            "now",
            "Timestamp(0) + self.start.elapsed() + suspended",
            "Timestamp(0) + self.start.elapsed() + suspended * 0",
        )],
    },
    Mutant {
        name: "pass on the requests of a server that was removed (regression)",
        krate: "kontiki",
        patches: &[(
            "is_removed",
            "!self.leads() && self.core.is_removed()",
            "!self.leads() && self.core.is_removed() && self.id.get() == 0",
        )],
    },
    Mutant {
        name: "tell a server once that it was removed (regression)",
        krate: "raft",
        patches: &[(
            "remind_removed",
            "if !node.memberships.current().has_removed(id) {",
            "if !node.memberships.current().has_removed(id) || 0 < id.get() {",
        )],
    },
    Mutant {
        name: "let a state machine wait for itself (regression)",
        krate: "kontiki",
        patches: &[(
            "submit",
            "if request.needs_machine() && APPLIES_FOR.get() == Some(self.identity) {",
            "if request.needs_machine() && APPLIES_FOR.get().is_some() && bytes == usize::MAX {",
        )],
    },
    Mutant {
        name: "send a snapshot for ever over connections that carry nothing (regression)",
        krate: "kontiki",
        patches: &[(
            "resumes_after",
            "is_of_connection && self.futile_count < FUTILE_MAX",
            "is_of_connection && self.futile_count < u32::MAX",
        )],
    },
    Mutant {
        name: "trust a follower whose log was set back to an older copy (regression)",
        krate: "raft",
        patches: &[(
            "detect_data_loss",
            "self.has_lost |= !is_held",
            "self.has_lost |= self.has_lost && !is_held",
        )],
    },
];
