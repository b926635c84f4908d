//! Mutants of elections, replication, reads and transfers.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "commit by counting an old term's entry (§5.4.2, pitfall B2)",
        krate: "raft",
        patches: &[(
            "maybe_commit",
            "let is_ours = node.log.term_at(quorum) == Some(node.term);",
            "let is_ours = true;",
        )],
    },
    Mutant {
        name: "grant a vote to a candidate with an outdated log (§5.4.1)",
        krate: "raft",
        patches: &[(
            "on_request_vote",
            "let is_up_to_date = request.last.is_up_to_date_with(self.node.log.last());",
            "let is_up_to_date = true;",
        )],
    },
    Mutant {
        name: "compare only the lengths of logs (§5.4.1)",
        krate: "raft",
        patches: &[(
            "on_request_vote",
            "let is_up_to_date = request.last.is_up_to_date_with(self.node.log.last());",
            "let is_up_to_date = self.node.log.last().index <= request.last.index;",
        )],
    },
    Mutant {
        name: "compare only the last terms of logs (§5.4.1)",
        krate: "raft",
        patches: &[(
            "on_request_vote",
            "let is_up_to_date = request.last.is_up_to_date_with(self.node.log.last());",
            "let is_up_to_date = self.node.log.last().term <= request.last.term;",
        )],
    },
    Mutant {
        name: "vote twice in a term (§5.2)",
        krate: "raft",
        patches: &[
            (
                "is_vote_free",
                "&& self.voted_for.is_none_or(|voted_for| voted_for == candidate)",
                "",
            ),
            (
                "vote_for",
                "if self.node.voted_for.is_none() {",
                "if self.node.voted_for != Some(candidate) {",
            ),
        ],
    },
    Mutant {
        name: "do not persist the vote (pitfall B5)",
        krate: "raft",
        patches: &[(
            "vote_for",
            "self.node.voted_for = Some(candidate); self.node.writes.note_hard_state();",
            "self.node.voted_for = Some(candidate);",
        )],
    },
    Mutant {
        name: "do not persist the term (pitfall B5)",
        krate: "raft",
        patches: &[(
            "become_follower",
            "node.voted_for = None; node.writes.note_hard_state();",
            "node.voted_for = None;",
        )],
    },
    Mutant {
        name: "count a rejected vote as granted (pitfall B4)",
        krate: "raft",
        patches: &[(
            "count_vote",
            "*self.votes.entry(from).or_insert(reply.granted) |= reply.granted;",
            "*self.votes.entry(from).or_insert(true) |= true;",
        )],
    },
    Mutant {
        name: "count the candidate's own vote before it is durable (thesis §3.8)",
        krate: "raft",
        patches: &[(
            "result",
            "let is_ours_cast = is_pre_vote || node.writes.is_hard_state_durable();",
            "let is_ours_cast = true;",
        )],
    },
    Mutant {
        name: "increment the term on a pre-vote (thesis §9.6)",
        krate: "raft",
        patches: &[(
            "become_pre_candidate",
            "self.become_follower(self.node.term, None);
             self.start_election(VoteKind::PreVote, self.node.term.next());",
            "self.become_follower(self.node.term.next(), None);
             self.start_election(VoteKind::PreVote, self.node.term.next());",
        )],
    },
    Mutant {
        name: "campaign before leader stickiness has expired (pitfall B12)",
        krate: "raft",
        patches: &[(
            "arm_election_with",
            "self.now + timeout + self.election_penalty() + self.random_delay(self.jitter_max(timeout));",
            "self.now + self.random_delay(self.jitter_max(timeout));",
        )],
    },
    Mutant {
        name: "ignore leader stickiness (thesis §4.2.3)",
        krate: "raft",
        patches: &[(
            "on_message",
            "&& self.is_sticky() {",
            "&& self.is_sticky() && self.node.now.0 == 0 {",
        )],
    },
    Mutant {
        name: "skip leader stickiness after a restart (pitfall R9)",
        krate: "raft",
        patches: &[(
            "at_startup",
            "let sticky_until = if can_skip_stickiness { now } else { now + config.election_timeout };",
            "let sticky_until = if can_skip_stickiness { now } else { now.max(Timestamp(0)) };",
        )],
    },
    Mutant {
        name: "skip stickiness for a node that became the sole voter in this term (pitfall R9)",
        krate: "raft",
        patches: &[(
            "can_skip_stickiness",
            "find(|(at, _)| at.term < hard_state.term);",
            "find(|(at, _)| at.term <= hard_state.term);",
        )],
    },
    Mutant {
        name: "skip stickiness for a sole voter that voted for another node (pitfall R9)",
        krate: "raft",
        patches: &[(
            "can_skip_stickiness",
            "let is_vote_ours = hard_state.voted_for == Some(id);",
            "let is_vote_ours = hard_state.voted_for.is_some() && id.get() != 0;",
        )],
    },
    Mutant {
        name: "do not reply to a deposed leader (pitfall B9)",
        krate: "raft",
        patches: &[(
            "reject_append",
            "self.send(from, Body::AppendEntriesReply(reply));",
            "drop((from, reply));",
        )],
    },
    Mutant {
        name: "do not step down on a higher term (§5.1)",
        krate: "raft",
        patches: &[(
            "on_message",
            "if self.node.term < term { self.become_follower(term, None); }",
            "if self.node.term < term && !matches!(self.state, State::Leader(_)) {
             self.become_follower(term, None);
             }",
        )],
    },
    Mutant {
        name: "remain the leader without a quorum (pitfall B13)",
        krate: "raft",
        patches: &[(
            "on_leader_timeout",
            "let is_deposed = leading.quorum_expires(node) <= node.now;",
            "let is_deposed = leading.quorum_expires(node) < Timestamp(0);",
        )],
    },
    Mutant {
        name: "send messages before the term is durable (thesis §3.8)",
        krate: "raft",
        patches: &[(
            "send",
            "let envelope = Envelope { to, message: Message { term: self.term, body } };
             if self.writes.is_hard_state_durable() {",
            "let envelope = Envelope { to, message: Message { term: self.term, body } };
             if self.writes.is_hard_state_durable() || self.term.get() != 0 {",
        )],
    },
    Mutant {
        name: "acknowledge entries before they are durable (pitfall D3)",
        krate: "raft",
        patches: &[(
            "maybe_reply_to_leader",
            "let matched = self.received.min(node.writes.durable_index());",
            "let matched = self.received;",
        )],
    },
    Mutant {
        name: "acknowledge truncated entries (CCF #5674)",
        krate: "raft",
        patches: &[(
            "forget_received",
            "self.received = self.received.min(from.prev());
             self.reported = self.reported.min(from.prev());",
            "self.received = self.received.max(from.prev());",
        )],
    },
    Mutant {
        name: "count the leader's own entry before it is durable (pitfalls D1, D2)",
        krate: "raft",
        patches: &[(
            "maybe_commit",
            "None if voter == id => durable,",
            "None if voter == id => node.log.last().index.max(durable),",
        )],
    },
    Mutant {
        name: "apply entries before they are durable (pitfall D1)",
        krate: "raft",
        patches: &[(
            "emit_apply",
            "let target = node.settled_index();",
            "let target = node.commit_index;",
        )],
    },
    Mutant {
        name: "treat the write of an overwritten entry as that of its replacement (pitfall B7)",
        krate: "raft",
        patches: &[(
            "durable_index",
            ".map(|write| write.first)",
            ".map(|write| write.first.max(self.unwritten_from))",
        )],
    },
    Mutant {
        name: "continue after a failed write (pitfall D4)",
        krate: "raft",
        patches: &[(
            "on_write_failed",
            "self.become_follower(self.node.term, None); self.state = State::Stopped;",
            "self.become_follower(self.node.term, None);",
        )],
    },
    Mutant {
        name: "remain the leader with a stalled disk (storage table, row 13)",
        krate: "raft",
        patches: &[("on_leader_timeout", "if is_deposed || is_stalled {", "if is_deposed {")],
    },
    Mutant {
        name: "ignore the term of the previous entry (§5.3)",
        krate: "raft",
        patches: &[(
            "merge",
            "Some(known) if known == prev => {}",
            "Some(known) if known == prev || node.commit_index < prev.index => {}",
        )],
    },
    Mutant {
        name: "keep a conflicting entry (§5.3)",
        krate: "raft",
        patches: &[(
            "merge",
            "if known == Some(entry.id) || index < node.log.start().index {",
            "if (known.is_some() && node.commit_index < index) || index < node.log.start().index {",
        )],
    },
    Mutant {
        name: "truncate matching entries (pitfall M15)",
        krate: "raft",
        patches: &[(
            "merge",
            "if known == Some(entry.id) || index < node.log.start().index {",
            "if (known == Some(entry.id) && index <= node.commit_index) || index < node.log.start().index {",
        )],
    },
    Mutant {
        name: "advance the commit index beyond the matched entries (Figure 2)",
        krate: "raft",
        patches: &[(
            "on_committed",
            "let commit = commit.min(self.received);",
            "let commit = commit.min(node.log.last().index);",
        )],
    },
    Mutant {
        name: "count a response from an earlier term (pitfall M6)",
        krate: "raft",
        patches: &[(
            "on_message",
            "if term < self.node.term { self.reject_stale(from, &body);",
            "if term < self.node.term && !matches!(body, Body::AppendEntriesReply(_)) {
             self.reject_stale(from, &body);",
        )],
    },
    Mutant {
        name: "rewind a follower's progress on a stale rejection (pitfall D13)",
        krate: "raft",
        patches: &[
            (
                "on_conflict",
                "let is_stale = rejected <= self.match_index",
                "let is_stale = rejected < Index::ZERO",
            ),
            (
                "on_conflict",
                "self.next_index = hint.min(rejected.prev()).max(self.match_index).next();",
                "self.next_index = hint.min(rejected.prev()).next();",
            ),
        ],
    },
    Mutant {
        name: "lower the match index on a stale response",
        krate: "raft",
        patches: &[(
            "on_match",
            "if self.match_index < matched { self.match_index = matched;",
            "if self.match_index != matched { self.match_index = matched;",
        )],
    },
    Mutant {
        name: "probe at the commit index (openraft #1500, pitfall M6)",
        krate: "raft",
        patches: &[(
            "send_empty_append",
            "let prev = node.log.id_at(index).unwrap_or(EntryId::ZERO);",
            "let prev = node.log.id_at(node.commit_index).unwrap_or(EntryId::ZERO);",
        )],
    },
    Mutant {
        name: "miscount the bytes in flight (pitfall D12)",
        krate: "raft",
        patches: &[(
            "on_match",
            "self.window_bytes -= sent.bytes;",
            "self.window_bytes -= sent.bytes / 2;",
        )],
    },
    Mutant {
        name: "treat half of the voters as a majority (pitfall B3)",
        krate: "raft",
        patches: &[("is_majority", "all / 2 < count", "all / 2 <= count")],
    },
    Mutant {
        name: "commit on half of an even number of voters (pitfall B3)",
        krate: "raft",
        patches: &[(
            "majority_value",
            "let at = values.len().saturating_sub(1) / 2;",
            "let at = values.len() / 2;",
        )],
    },
    Mutant {
        name: "do not sort before taking the median (openraft #1802, pitfall B3)",
        krate: "raft",
        patches: &[("majority_value", "values.sort_unstable();", "values.rotate_left(0);")],
    },
    Mutant {
        name: "serve a read without a heartbeat round (pitfall R12)",
        krate: "raft",
        patches: &[("confirm_reads", "read.after < confirmed", "read.after < confirmed || true")],
    },
    Mutant {
        name: "confirm a read with a heartbeat round that is already in flight (pitfall R3)",
        krate: "raft",
        patches: &[("confirm_reads", "read.after < confirmed", "read.after <= confirmed")],
    },
    Mutant {
        name: "serve a read before the no-op entry is committed (TiKV #9239, pitfall R1)",
        krate: "raft",
        patches: &[
            (
                "confirm_reads",
                "if node.commit_index() < replication.noop_index { return;",
                "if node.commit_index() < Index::ZERO { return;",
            ),
            (
                "read_index",
                "node.commit_index().max(replication.noop_index)",
                "node.commit_index()",
            ),
        ],
    },
    Mutant {
        name: "reuse the number of a read batch (etcd #20418, pitfall R2)",
        krate: "raft",
        patches: &[("open_batch", "self.next_batch += 1;", "self.next_batch += 0;")],
    },
    Mutant {
        name: "append a duplicate forwarded proposal",
        krate: "raft",
        patches: &[(
            "on_forwarded_proposals",
            "seen.insert(proposal.id)",
            "seen.insert(proposal.id) || true",
        )],
    },
    Mutant {
        name: "transfer leadership to a lagging follower (thesis §3.10)",
        krate: "raft",
        patches: &[(
            "maybe_send_timeout_now",
            "if is_asked || progress.match_index() < last.index {",
            "if is_asked {",
        )],
    },
    Mutant {
        name: "accept TimeoutNow after the no-op entry that aborted the transfer (pitfall B17)",
        krate: "raft",
        patches: &[(
            "on_timeout_now",
            "&& node.log.last() == last",
            "&& node.log.last().is_up_to_date_with(last)",
        )],
    },
    Mutant {
        name: "accept a conditional change that expects an outdated membership",
        krate: "raft",
        patches: &[(
            "is_unchanged_since",
            "(at.index < entry.index && node",
            "(at.index != entry.index && node",
        )],
    },
    Mutant {
        name: "accept a stale TimeoutNow (pitfall B17)",
        krate: "raft",
        patches: &[(
            "on_timeout_now",
            "self.follows(from) && node.log.last() == last",
            "(self.follows(from) || self.soft_state().leader.is_none())",
        )],
    },
    Mutant {
        name: "never abort a leadership transfer (pitfall B17)",
        krate: "raft",
        patches: &[(
            "expire_transfer",
            "transfer.deadline() <= node.now",
            "transfer.deadline().0.saturating_mul(1000) <= node.now.0",
        )],
    },
    Mutant {
        name: "remain the leader after adopting a higher term (hashicorp #695)",
        krate: "raft",
        patches: &[(
            "on_message",
            "if self.node.term < term {
             self.become_follower(term, None);
             }
             if term < self.node.term {",
            "if self.node.term < term && matches!(self.state, State::Leader(_)) {
             self.node.term = term;
             self.node.voted_for = Some(self.node.config.id);
             self.node.writes.note_hard_state();
             }
             if self.node.term < term {
             self.become_follower(term, None);
             }
             if term < self.node.term {",
        )],
    },
    Mutant {
        name: "send messages in reverse order (etcd #22483)",
        krate: "raft",
        patches: &[(
            "poll",
            "effects.messages.append(&mut node.outbox.ready);",
            "node.outbox.ready.reverse(); effects.messages.append(&mut node.outbox.ready);",
        )],
    },
    Mutant {
        name: "leave reads pending after stepping down (openraft 0.10.2, pitfall R6)",
        krate: "raft",
        patches: &[(
            "reject_reads",
            ".chain(self.waiting)",
            ".chain(self.waiting.into_iter().take(0))",
        )],
    },
    Mutant {
        name: "count a removed leader in the read quorum (etcd 3.5.36, pitfall R4)",
        krate: "raft",
        patches: &[(
            "quorum_round",
            "Some(progress) => progress.counted_round(),
             None if voter == id => Round(u64::MAX),
             None => Round::default(),
             })",
            "Some(progress) => progress.counted_round(),
             None if voter == id => Round(u64::MAX),
             None => Round::default(),
             })
             .max(if node.memberships.current().is_voter(id) { Round::default() } else {
             self.progress.values().map(|progress| progress.acked_round).max().unwrap_or_default()
             })",
        )],
    },
    Mutant {
        name: "match a ReadIndex response to the wrong batch (raft #397, pitfall R5)",
        krate: "raft",
        patches: &[(
            "on_read_index_reply",
            "self.open.remove(&batch) else { return };",
            "self.open.pop_last().map(|(_, last)| last) else { return };",
        )],
    },
    Mutant {
        name: "reset the election timer on a rejected vote request (Redpanda #30817)",
        krate: "raft",
        patches: &[(
            "on_request_vote",
            "self.vote_for(from); }",
            "self.vote_for(from); } else { self.node.arm_election(); }",
        )],
    },
];
