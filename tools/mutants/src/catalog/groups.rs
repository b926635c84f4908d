//! Mutants of the shared log, quiescence, and the creation and deletion of groups.

use super::{Mutant, Patch};

const fn log(name: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, krate: "log", patches }
}

const fn host(name: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, krate: "kontiki", patches }
}

const fn core(name: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, krate: "raft", patches }
}

pub(super) const MUTANTS: &[Mutant] = &[
    host(
        "batches: keep a host's command beyond its deadline",
        &[(
            "propose_batch",
            "let deadline = limit.map_or(",
            "let deadline = limit.filter(|_| false).map_or(",
        )],
    ),
    host(
        "batches: submit a host's command that was canceled in the queue",
        &[("collect_batch", "matches!(state.slots[slot.0], Slot::Waiting(_))", "true")],
    ),
    log(
        "groups: forget that the latest section of a group is lost",
        &[("lose_section", "self.is_uncertain = true;", "")],
    ),
    log(
        "groups: keep uncommitted entries that a lost section may have replaced",
        &[("lose_section", "self.hard_state.commit.max(self.start.at.index).next()", "self.next")],
    ),
    log(
        "groups: ignore a gap in a group's log",
        &[("finish_recovery", "end < self.next || self.is_uncertain", "self.is_uncertain")],
    ),
    log(
        "groups: ignore the loss of a frame and its manifest",
        &[("lose_all", "self.index.update_all(GroupLog::lose_section);", "")],
    ),
    log(
        "groups: repeat a manifest in the same disk block",
        &[("is_repeated_at", ".next_multiple_of(BLOCK_BYTES)", "")],
    ),
    log(
        "groups: salvage a section without its checksum",
        &[("read_section", "crc32c::crc32c(&bytes) == listing.crc", "true")],
    ),
    log(
        "groups: forget corruption at the next write",
        &[("GroupLog::head", "self.damaged.clone()", "None")],
    ),
    log(
        "groups: delete a segment that holds the start of a log",
        &[("GroupLog::pin", ".min(self.start_segment)", "")],
    ),
    log(
        "groups: copy a log forward without its entries",
        &[("Collector::release", "entries.iter().collect()", "entries.iter().take(0).collect()")],
    ),
    log(
        "groups: let entries use the reserve",
        &[
            (
                "FrameWriter::append",
                "self.roll(needed, is_essential)?;",
                "self.roll(needed, true)?;",
            ),
            ("FrameWriter::append", "self.maker.spares.fill()?;", ""),
        ],
    ),
    log(
        "groups: write only one copy of the registry",
        &[("Registry::append", "in &self.copies", "in &self.copies[..1]")],
    ),
    log(
        "groups: take a corrupt registry for a torn one",
        &[("Registry::read", "merged.len() < copies[1].len() || is_ambiguous", "is_ambiguous")],
    ),
    core(
        "groups: restart the election timer of a woken follower",
        &[("resume_election", "seen + timeout", "seen.max(self.now) + timeout")],
    ),
    core(
        "groups: renew the lease on waking",
        &[(
            "Leading::lease_until",
            "self.transfer.is_some())",
            "self.transfer.is_some()).map(|until| Timestamp(until.0 \
             + self.quorum_expires(node).0 - 1_000_000_000 - self.replication.quorum_round(node).0))",
        )],
    ),
    host(
        "groups: ignore the restart of a host",
        &[
            ("Peers::admit", "peer.set_health(host, false, &mut self.changes);", ""),
            ("Peers::admit", "&& peer.mark_exited(", "&& false && peer.mark_exited("),
        ],
    ),
    host(
        "groups: stop a leader without waking its followers",
        &[("wake_followers", "std::mem::take(&mut self.quiescence.has_offered)", "false")],
    ),
    host(
        "groups: hide a stalled disk from the peers",
        &[("Peers::on_heartbeat", "= heartbeat.is_stalled", "= false")],
    ),
    host(
        "groups: keep a leader quiescent without a quorum",
        &[("must_wake_for", "self.is_leader() && !self.has_quorum(peers)", "false")],
    ),
    host(
        "groups: wake all groups at once",
        &[(
            "WakeQueue::release",
            "WAKES_IN_FLIGHT_MAX.min(self.in_flight.len() + WAKE_BATCH)",
            "usize::MAX",
        )],
    ),
    host(
        "groups: accept a wiped host",
        &[("Peers::admit", "record.store != header.store", "false")],
    ),
    host(
        "groups: recreate a replica from a late invitation",
        &[(
            "on_invitation",
            "entry.cluster != route.cluster || route.to <= entry.spec.node",
            "entry.cluster != route.cluster || !matches!(entry.stage, Stage::Gone) && route.to <= entry.spec.node",
        )],
    ),
    host(
        "groups: recreate a deleted group from a late invitation",
        &[(
            "on_invitation",
            "self.on_absent(host, route)",
            "self.create(ReplicaSpec { group, node: route.to, kind, genesis })",
        )],
    ),
    host(
        "groups: invite a replica to the host of another member",
        &[(
            "sole_member_on",
            "members.next().filter(|_| members.next().is_none())",
            "members.next_back()",
        )],
    ),
    host(
        "groups: forget the directory of a host that shares a group",
        &[("Engine::maintain", "!self.may_depend_on(host)", "true")],
    ),
    host(
        "groups: forget tombstones at a restart",
        &[(
            "Engine::restore",
            "self.entries.insert(group, entry);",
            "if error.is_some() && is_cleaned { return; } self.entries.insert(group, entry);",
        )],
    ),
    host(
        "groups: leave the data of a deleted replica after a crash",
        &[("Engine::restore", "!is_cleaned", "false")],
    ),
    host(
        "groups: merge groups that were created with the same ID",
        &[("cluster_id", "cluster_hash(genesis, &token)", "group.0")],
    ),
    host(
        "groups: discard a replica before its removal is committed",
        &[(
            "check_retirement",
            "committed.has_removed(self.node) && !self.is_leader()",
            "self.membership.has_removed(self.node) || self.membership.outgoing.contains(&self.node) && !self.membership.voters().any(|id| id == self.node)",
        )],
    ),
    host(
        "groups: acknowledge entries with the vote on a full disk",
        &[(
            "write_essential",
            "self.report_written(group, Waiting { ticket, purge, ..Waiting::default() }); self.queued.insert(group, queued);",
            "drop((ticket, purge)); self.report_written(group, queued.jobs);",
        )],
    ),
    log(
        "groups: never purge a disk that is full of applied entries (regression)",
        &[
            ("SharedLog::request_all_purges", "0 < log.bytes", "false && 0 < log.bytes"),
            (
                "SharedLog::collect_garbage",
                "log.bytes_max.min(affordable)",
                "log.bytes_max.max(affordable.min(0))",
            ),
        ],
    ),
    log(
        "groups: let a stopped replica pin the oldest segment (regression)",
        &[("Collector::step", "pass.may_rewrite.then", "false.then")],
    ),
    log(
        "groups: let a blocked replica grow the log without limit (regression)",
        &[("Quota::pending", "is_over && has_grown", "false && is_over && has_grown")],
    ),
    host(
        "groups: leave a deposed leader quiescent behind a broken link (regression)",
        &[
            (
                "on_pre_vote",
                "self.quiescence.acknowledged",
                "self.quiescence.acknowledged.filter(|_| false)",
            ),
            (
                "wake_leader",
                "self.quiescence.acknowledged.take()",
                "self.quiescence.acknowledged.take().filter(|_| false)",
            ),
        ],
    ),
    host(
        "groups: purge the entries that a snapshot's receiver needs (regression)",
        &[("Retention::purge", "upto.min(storage.unneeded)", "upto")],
    ),
    host(
        "groups: keep no-op and membership entries out of the reserve (regression)",
        &[("Queued::is_urgent", "if has_urgent {", "if false && has_urgent {")],
    ),
    host(
        "groups: write a queue only as a whole (regression)",
        &[("Queued::prefix", "(space_bytes) < count {", "(space_bytes) < count || true {")],
    ),
    host(
        "groups: remove a snapshot that a follower is waiting for (regression)",
        &[(
            "Retention::take_stale",
            "storage.snapshot.min(storage.log_start)",
            "storage.log_start",
        )],
    ),
    host(
        "groups: keep a snapshot that the log does not continue from",
        &[("Retention::take_stale", "!self.may_have_stale(kept)", "true")],
    ),
    host(
        "groups: keep rejecting writes although all hosts report free space",
        &[(
            "Admission::set_limit",
            "self.limit = limit;",
            "self.limit = if self.is_exhausted() { 0 } else { limit };",
        )],
    ),
    Mutant {
        name: "groups: let writes outpace garbage collection (regression)",
        krate: "log",
        patches: &[("Collector::run", "if !has_more ||", "if true || !has_more ||")],
    },
    host(
        "groups: measure the disk only when the log has work (regression)",
        &[("LogWriter::turn", "Some(self.clock.now() + REMINDER_INTERVAL)", "None")],
    ),
    host(
        "groups: report free space although a required snapshot does not fit",
        &[("Engine::status", "now < self.purge_blocked_until ||", "")],
    ),
    host(
        "groups: report free space although an incoming snapshot does not fit",
        &[("Engine::status", "|| transfers.lacks_space()", "")],
    ),
    host(
        "groups: give leadership to a host that reaches fewer peers",
        &[("Balancer::targets", "|| load.healthy_peers < own.healthy_peers", "")],
    ),
    host(
        "groups: give leadership to a replica that does not respond",
        &[("Balancer::successor_on", "&& is_current", "&& (is_current || true)")],
    ),
    host(
        "groups: ignore a host that has not answered a survey",
        &[("Surveys::maybe_finish", "known.retain(|host|", "known.retain(|host| false &&")],
    ),
    host(
        "groups: balance a leader to a corrupt replica (regression)",
        &[("successor_on", "&& !is_suspect", "&& (!is_suspect || true)")],
    ),
    core(
        "groups: count a silent follower as having space (regression)",
        &[("Space::of", ".any(is_full_voter)", ".any(is_full_voter) && false")],
    ),
    core(
        "groups: vote without reporting a full disk",
        &[("report_full_disk", "if self.node.disk.is_full()", "if false")],
    ),
    host(
        "groups: drop the entries before a deletion on a held replica",
        &[
            ("must_shrink_with", "|| append.commit <=", "|| false && append.commit <="),
            ("must_shrink_with", "|| !self.membership", "|| false && !self.membership"),
        ],
    ),
];
