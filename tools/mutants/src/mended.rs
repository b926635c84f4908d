//! Mutants that put back faults which a released version had, one by one. Nobody had thought of
//! them, so what counts is that random worlds find them, without being told where to look.

use super::Mutant;

/// All of them.
pub(crate) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "let a vote wait for space with the entries before it (mended)",
        file: "crates/kontiki/src/host/log_worker.rs",
        patches: &[(
            "let voted = self.write_hard_state(&ticket, events);",
            "let voted: Result<(), Failed> = Ok(());",
        )],
    },
    Mutant {
        name: "count a vote only when the entries before it are durable (mended)",
        file: "crates/raft/src/core.rs",
        patches: &[("writes.hard_state_persisted(ticket.sequence);", "drop(ticket);")],
    },
    Mutant {
        name: "send entries that were read for an earlier leadership (mended)",
        file: "crates/raft/src/status.rs",
        patches: &[(
            "self.soft_state.role == Role::Leader && self.soft_state.term == message.term",
            "message.term <= self.soft_state.term",
        )],
    },
    Mutant {
        name: "take what is under way for lost after 75 ms (mended)",
        file: "crates/raft/src/link.rs",
        patches: &[(
            "Timestamp(sent.max(self.arrived.1).get()) + wait <= Timestamp(answered.get())",
            "Timestamp(sent.get()) + wait.min(Duration::from_millis(75)) <= Timestamp(answered.get())",
        )],
    },
    Mutant {
        name: "do not ask silent voters again (mended)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "let pause = node.config.heartbeat_interval / 2;",
            "let pause = node.config.election_timeout * 1000;",
        )],
    },
    Mutant {
        name: "give the leadership back to whoever has just lost it (mended)",
        file: "crates/raft/src/priority.rs",
        patches: &[(
            "match self.tenures.probations.get(&id) {",
            "match self.tenures.probations.get(&id).filter(|_| false) {",
        )],
    },
    Mutant {
        name: "let whoever loses the leadership again and again wait no longer (mended)",
        file: "crates/raft/src/priority.rs",
        patches: &[("(*time * 2).min(first * PROBATION_GROWTH_MAX)", "(*time).min(first)")],
    },
    Mutant {
        name: "tell a successor to stand only once (mended)",
        file: "crates/raft/src/transfer.rs",
        patches: &[(
            "transfer.asked_at.is_some_and(|asked_at| progress.acked_round <= asked_at);",
            "transfer.asked_at.is_some();",
        )],
    },
    Mutant {
        name: "decide about a change of voters by what was heard before it (mended)",
        file: "crates/raft/src/change_membership.rs",
        patches: &[(
            "after < progress.counted().1 && may_vote",
            "node.now < Timestamp(progress.counted().1.get()) + node.config.election_timeout && may_vote",
        )],
    },
    Mutant {
        name: "lead on though large packets do not arrive (mended)",
        file: "crates/raft/src/replicate.rs",
        patches: &[(
            "if !is_deposed && self.is_stuck(node) && self.is_replaceable(node) {",
            "if !is_deposed && self.is_stuck(node) && node.now < Timestamp(0) {",
        )],
    },
    Mutant {
        name: "let a damaged server vote again in the term in which it was refilled (mended)",
        file: "crates/raft/src/damage.rs",
        patches: &[
            ("if !is_waited_for || is_busy || !node.can_campaign() {", "if is_waited_for || is_busy || true {"),
            (
                "progress.report = report;",
                "progress.report = report;
        let slowest = node.memberships.current().quorum_value(|voter| match self.progress.get(&voter) {
            Some(progress) if progress.ailing.is_none() => progress.acked_round,
            None if voter == node.config.id => Round(u64::MAX),
            Some(_) | None => Round::default(),
        });
        for ailing in self.progress.values_mut().filter_map(|it| it.ailing.as_mut()) {
            if ailing.heard_at < slowest {
                ailing.upto = ailing.upto.or(Some(last));
            }
        }
        let Some(progress) = self.progress.get_mut(&from) else { return false };",
            ),
        ],
    },
    Mutant {
        name: "refuse to start a damaged server whose log has forgotten the others (mended)",
        file: "crates/raft/src/damage.rs",
        patches: &[("if is_alone && !has_had_peers {", "if is_alone {")],
    },
    Mutant {
        name: "take who the members are from what is left of a damaged log (mended)",
        file: "crates/kontiki/src/host/recovery.rs",
        patches: &[(
            "recovered.damaged.as_ref().is_none_or(|damaged| applied < *damaged.start());",
            "true;",
        )],
    },
    Mutant {
        name: "take a disk that is full at an overwrite for a broken one (mended)",
        file: "crates/log/src/log.rs",
        patches: &[(
            "let result = result.map_err(DiskError::making(\"write\", path));",
            "let result = result.map_err(DiskError::io(\"write\", path));",
        )],
    },
    Mutant {
        name: "take a disk that is full at a sync for a broken one (mended)",
        file: "crates/log/src/log.rs",
        patches: &[(
            "file.sync_data().map_err(DiskError::making(\"sync\", path)));",
            "file.sync_data().map_err(DiskError::io(\"sync\", path)));",
        )],
    },
    Mutant {
        name: "trust a sync after one that found the disk full (mended)",
        file: "crates/log/src/log.rs",
        patches: &[(
            "std::mem::replace(&mut unsynced.is_lost, true)",
            "std::mem::replace(&mut unsynced.is_lost, false)",
        )],
    },
    Mutant {
        name: "take a sector in which the power failed for damage (mended)",
        file: "crates/disk/src/scan.rs",
        patches: &[("if !self.is_unfinished(header.len) {", "if header.len != 0 {")],
    },
    Mutant {
        name: "stop where directories cannot be synced (mended)",
        file: "crates/disk/src/real.rs",
        patches: &[(
            "Err(error) if is_no_such_call(&error) => Ok(()),",
            "Err(error) if is_no_such_call(&error) => Err(error),",
        )],
    },
    Mutant {
        name: "make only the last name of a path durable (mended)",
        file: "crates/disk/src/real.rs",
        patches: &[("for dir in dir.ancestors() {", "for dir in dir.ancestors().take(1) {")],
    },
    Mutant {
        name: "forget what the state machine said before the leader's reply (mended)",
        file: "crates/kontiki/src/unclaimed.rs",
        patches: &[(
            "self.0.insert((at.index, at.term), (deadline, response));",
            "drop((at, deadline, response));",
        )],
    },
    Mutant {
        name: "let a lease trust clocks that are corrected by a tenth (mended)",
        file: "crates/kontiki/src/clock.rs",
        patches: &[("if ppm_max == 0 { 0 } else { ppm_max.max(DRIFT_PPM_MIN) }", "ppm_max")],
    },
    Mutant {
        name: "let a lease go on while the machine is suspended (mended)",
        file: "crates/kontiki/src/clock.rs",
        patches: &[(
            "Timestamp(0) + self.start.elapsed() + suspended",
            "Timestamp(0) + self.start.elapsed() + suspended * 0",
        )],
    },
    Mutant {
        name: "pass on the requests of a server that was removed (mended)",
        file: "crates/kontiki/src/replica.rs",
        patches: &[(
            "!self.leads() && self.core.is_removed()",
            "!self.leads() && self.core.is_removed() && self.id.get() == 0",
        )],
    },
    Mutant {
        name: "tell a server once that it was removed (mended)",
        file: "crates/raft/src/change_membership.rs",
        patches: &[(
            "if !node.memberships.current().has_removed(id) {",
            "if !node.memberships.current().has_removed(id) || 0 < id.get() {",
        )],
    },
    Mutant {
        name: "let a state machine wait for itself (mended)",
        file: "crates/kontiki/src/handle.rs",
        patches: &[(
            "if request.needs_machine() && APPLIES_FOR.get() == Some(self.identity) {",
            "if request.needs_machine() && APPLIES_FOR.get().is_some() && bytes == usize::MAX {",
        )],
    },
    Mutant {
        name: "send a snapshot for ever over connections that carry nothing (mended)",
        file: "crates/kontiki/src/host/transfer/outgoing.rs",
        patches: &[(
            "is_of_connection && self.futile_count < FUTILE_MAX",
            "is_of_connection && self.futile_count < u32::MAX",
        )],
    },
    Mutant {
        name: "trust a follower whose log was set back to an older copy (mended)",
        file: "crates/raft/src/progress.rs",
        patches: &[("self.has_lost |= !is_held", "self.has_lost |= self.has_lost && !is_held")],
    },
];
