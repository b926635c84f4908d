//! Mutants of commits by followers, and of the reads that must cover them.

use super::{Mutant, copies::core};

pub(super) const MUTANTS: &[Mutant] = &[
    core(
        "follower commit: read without the announced index",
        &[("read_index", "committed.max(replication.announcements.highest())", "committed")],
    ),
    core(
        "follower commit: serve a lease read without the announced index",
        &[(
            "Leading::on_read",
            "return self.reads.accept_confirmed(node, &self.replication, Origin::Here(id));",
            "node.outbox.reads.push(ReadOutcome::Ready { id, index: node.commit_index() }); return Ok(());",
        )],
    ),
    core(
        "follower commit: count an entry of an earlier term",
        &[("maybe_commit_with_leader", "node.log.term_at(index) == Some(node.term)", "true")],
    ),
    core(
        "follower commit: accept an announcement of another term",
        &[(
            "RaftCore::on_extension",
            "ExtensionItem::Durable(index) if is_current",
            "ExtensionItem::Durable(index) if true",
        )],
    ),
    core(
        "follower commit: announce an entry before it is durable",
        &[("announceable_index", "node.writes.durable_index()", "node.log.last().index")],
    ),
    core(
        "follower commit: count the follower's entry before it is durable",
        &[("maybe_commit_with_leader", "announced.min(node.writes.durable_index())", "announced")],
    ),
    core(
        "follower commit: count a corrupt follower",
        &[("maybe_commit_with_leader", "|| node.corruption.is_some()", "")],
    ),
    core(
        "follower commit: count a follower that completes no quorum",
        &[("is_quorum_with", "voter == node.config.id || voter == peer", "voter != peer || true")],
    ),
    core(
        "follower commit: announce with a witness",
        &[("is_quorum_with", "&& !membership.has_witness()", "")],
    ),
    core(
        "follower commit: announce an uncommitted membership",
        &[("Committer::can_commit", "&& is_membership_committed", "")],
    ),
    core(
        "follower commit: announce to an older member",
        &[("Committer::can_commit", "self.is_offering &&", "")],
    ),
    core(
        "follower commit: announce to a full disk",
        &[("Committer::can_commit", "&& !progress.report.is_full", "")],
    ),
    core(
        "follower commit: announce behind a backlog",
        &[("Committer::can_commit", "&& !liveness::is_backlogged(node, progress)", "")],
    ),
    core(
        "follower commit: reply with an uncommitted index",
        &[("Reads::on_confirmed", "read.index <= node.commit_index()", "true")],
    ),
    core(
        "follower commit: complete a follower's read before its index is committed",
        &[("ForwardedReads::complete_committed", "index <= commit", "index <= commit || true")],
    ),
    core(
        "follower commit: keep a confirmed read after stepping down",
        &[("reject_reads", "self.uncommitted.into_iter()", "self.uncommitted.into_iter().take(0)")],
    ),
    core(
        "follower commit: stop reads while the followers' disks stall",
        &[(
            "Reads::complete_committed",
            "|| replication.announcements.highest_at(read.after) <= commit",
            "",
        )],
    ),
    core(
        "follower commit: take a restart for a stall",
        &[("note_stall", "matched < reply.received", "matched <= reply.received")],
    ),
    core(
        "follower commit: trust old evidence of a stall",
        &[("highest_at", "round < stall.round", "Round::default() < stall.round")],
    ),
    core(
        "follower commit: never repeat an offer",
        &[("maybe_offer", "self.offered_until <= node.now", "self.offered_until == Timestamp(0)")],
    ),
    core(
        "follower commit: withhold the commit index from a stalled disk",
        &[(
            "Replication::maybe_send_commit",
            "|| self.announcements.is_commit_needed(node, to, progress)",
            "",
        )],
    ),
];
