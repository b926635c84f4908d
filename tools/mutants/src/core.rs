//! Mutants of elections, replication, reads and transfers.

use super::Mutant;

/// All of them.
pub(crate) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "commit by counting an old term's entry (§5.4.2, pitfall B2)",
        file: "crates/raft/src/replicate.rs",
        patches: &[(
            "let is_ours = node.log.term_at(quorum) == Some(node.term);",
            "let is_ours = true;",
        )],
    },
    Mutant {
        name: "grant a vote to an older log (§5.4.1)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "let is_up_to_date = request.last.is_up_to_date_with(self.node.log.last());",
            "let is_up_to_date = true;",
        )],
    },
    Mutant {
        name: "compare the lengths of logs only (§5.4.1)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "let is_up_to_date = request.last.is_up_to_date_with(self.node.log.last());",
            "let is_up_to_date = self.node.log.last().index <= request.last.index;",
        )],
    },
    Mutant {
        name: "compare the terms of logs only (§5.4.1)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "let is_up_to_date = request.last.is_up_to_date_with(self.node.log.last());",
            "let is_up_to_date = self.node.log.last().term <= request.last.term;",
        )],
    },
    Mutant {
        name: "vote twice in a term (§5.2)",
        file: "crates/raft/src/election.rs",
        patches: &[
            (
                "let is_vote_free = self.node.voted_for.is_none_or(|voted_for| voted_for == from);",
                "let is_vote_free = true;",
            ),
            ("if self.node.voted_for.is_none() {", "if self.node.voted_for != Some(from) {"),
        ],
    },
    Mutant {
        name: "forget to persist the vote (pitfall B5)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "self.node.voted_for = Some(from);\n                self.node.writes.note_hard_state();",
            "self.node.voted_for = Some(from);",
        )],
    },
    Mutant {
        name: "forget to persist the term (pitfall B5)",
        file: "crates/raft/src/core.rs",
        patches: &[(
            "node.voted_for = None;\n            node.writes.note_hard_state();",
            "node.voted_for = None;",
        )],
    },
    Mutant {
        name: "take a refused vote for a granted one (pitfall B4)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "*self.votes.entry(from).or_insert(reply.granted) |= reply.granted;",
            "*self.votes.entry(from).or_insert(true) |= true;",
        )],
    },
    Mutant {
        name: "count one's own vote before it is durable (thesis §3.8)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "let is_ours_cast = is_pre_vote || node.writes.is_hard_state_durable();",
            "let is_ours_cast = true;",
        )],
    },
    Mutant {
        name: "let a pre-vote raise the term (thesis §9.6)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "self.become_follower(self.node.term, None);\n        self.stand(VoteKind::PreVote, self.node.term.next());",
            "self.become_follower(self.node.term.next(), None);\n        self.stand(VoteKind::PreVote, self.node.term.next());",
        )],
    },
    Mutant {
        name: "stand before loyalty has ended (pitfall B12)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "self.now + timeout + self.deference() + self.random_delay(self.patience(timeout));",
            "self.now + self.random_delay(self.patience(timeout));",
        )],
    },
    Mutant {
        name: "be disloyal to a leader that lives (thesis §4.2.3)",
        file: "crates/raft/src/core.rs",
        patches: &[("&& self.is_loyal() {", "&& self.is_loyal() && self.node.now.0 == 0 {")],
    },
    Mutant {
        name: "forget a promise over a restart (pitfall R9)",
        file: "crates/raft/src/core.rs",
        patches: &[(
            "let loyal_until = if owes_nobody { now } else { now + config.election_timeout };",
            "let loyal_until = if owes_nobody { now } else { now.max(Timestamp(0)) };",
        )],
    },
    Mutant {
        name: "take whoever is alone for one that was alone before (pitfall R9)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "find(|(at, _)| at.term < hard_state.term);",
            "find(|(at, _)| at.term <= hard_state.term);",
        )],
    },
    Mutant {
        name: "forget that another got the vote of a lone voter (pitfall R9)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "let is_vote_ours = hard_state.voted_for == Some(id);",
            "let is_vote_ours = hard_state.voted_for.is_some() && id.get() != 0;",
        )],
    },
    Mutant {
        name: "do not tell a deposed leader (pitfall B9)",
        file: "crates/raft/src/append.rs",
        patches: &[("self.send(from, Body::AppendEntriesReply(reply));", "drop((from, reply));")],
    },
    Mutant {
        name: "do not step down on a higher term (§5.1)",
        file: "crates/raft/src/core.rs",
        patches: &[(
            "if self.node.term < term {\n            self.become_follower(term, None);\n        }",
            "if self.node.term < term && !matches!(self.state, State::Leader(_)) {\n            self.become_follower(term, None);\n        }",
        )],
    },
    Mutant {
        name: "lead on without a quorum (pitfall B13)",
        file: "crates/raft/src/replicate.rs",
        patches: &[(
            "let is_deposed = self.quorum_expires(node) <= node.now;",
            "let is_deposed = self.quorum_expires(node) < Timestamp(0);",
        )],
    },
    Mutant {
        name: "send what speaks for a term before the term is durable (thesis §3.8)",
        file: "crates/raft/src/node.rs",
        patches: &[(
            "let envelope = Envelope { to, message: Message { term: self.term, body } };\n        if self.writes.is_hard_state_durable() {",
            "let envelope = Envelope { to, message: Message { term: self.term, body } };\n        if self.writes.is_hard_state_durable() || self.term.get() != 0 {",
        )],
    },
    Mutant {
        name: "acknowledge before the disk (pitfall D3)",
        file: "crates/raft/src/append.rs",
        patches: &[(
            "let matched = self.received.min(node.writes.durable_index());",
            "let matched = self.received;",
        )],
    },
    Mutant {
        name: "acknowledge entries that were cut away (CCF #5674)",
        file: "crates/raft/src/append.rs",
        patches: &[(
            "self.received = self.received.min(from.prev());\n        self.told = self.told.min(from.prev());",
            "self.received = self.received.max(from.prev());",
        )],
    },
    Mutant {
        name: "count the leader's own entry before the disk (pitfalls D1, D2)",
        file: "crates/raft/src/replicate.rs",
        patches: &[(
            "None if voter == id => durable,",
            "None if voter == id => node.log.last().index.max(durable),",
        )],
    },
    Mutant {
        name: "apply before the disk (pitfall D1)",
        file: "crates/raft/src/apply.rs",
        patches: &[(
            "let target = self.commit_index.min(self.writes.durable_index());",
            "let target = self.commit_index;",
        )],
    },
    Mutant {
        name: "take an overwritten entry's write for its successor's (pitfall B7)",
        file: "crates/raft/src/write.rs",
        patches: &[(
            ".map(|write| write.first)",
            ".map(|write| write.first.max(self.unwritten_from))",
        )],
    },
    Mutant {
        name: "go on after a failed write (pitfall D4)",
        file: "crates/raft/src/core.rs",
        patches: &[(
            "self.become_follower(self.node.term, None);\n        self.state = State::Stopped;",
            "self.become_follower(self.node.term, None);",
        )],
    },
    Mutant {
        name: "lead on with a disk that is stuck (storage table, row 13)",
        file: "crates/raft/src/replicate.rs",
        patches: &[("if is_deposed || node.is_storage_stalled() {", "if is_deposed {")],
    },
    Mutant {
        name: "agree where the terms differ (§5.3)",
        file: "crates/raft/src/append.rs",
        patches: &[(
            "Some(known) if known == prev => {}",
            "Some(known) if known == prev || node.commit_index < prev.index => {}",
        )],
    },
    Mutant {
        name: "keep an entry that conflicts (§5.3)",
        file: "crates/raft/src/append.rs",
        patches: &[(
            "if known == Some(entry.id) || index < node.log.start().index {",
            "if (known.is_some() && node.commit_index < index) || index < node.log.start().index {",
        )],
    },
    Mutant {
        name: "cut entries that agree (pitfall M15)",
        file: "crates/raft/src/append.rs",
        patches: &[(
            "if known == Some(entry.id) || index < node.log.start().index {",
            "if (known == Some(entry.id) && index <= node.commit_index) || index < node.log.start().index {",
        )],
    },
    Mutant {
        name: "believe the leader's commit index beyond one's own entries (Figure 2)",
        file: "crates/raft/src/append.rs",
        patches: &[(
            "let commit = commit.min(self.received);",
            "let commit = commit.min(node.log.last().index);",
        )],
    },
    Mutant {
        name: "count an answer of an earlier term (pitfall M6)",
        file: "crates/raft/src/core.rs",
        patches: &[(
            "if term < self.node.term {\n            self.node.answer_the_past(from, &body);",
            "if term < self.node.term && !matches!(body, Body::AppendEntriesReply(_)) {\n            self.node.answer_the_past(from, &body);",
        )],
    },
    Mutant {
        name: "let a late refusal take a follower back (pitfall D13)",
        file: "crates/raft/src/progress.rs",
        patches: &[
            (
                "let is_stale = refused <= self.match_index\n",
                "let is_stale = refused < Index::ZERO\n",
            ),
            (
                "self.next_index = hint.min(refused.prev()).max(self.match_index).next();",
                "self.next_index = hint.min(refused.prev()).next();",
            ),
        ],
    },
    Mutant {
        name: "let an old answer lower the match",
        file: "crates/raft/src/progress.rs",
        patches: &[(
            "if self.match_index < matched {\n            (self.match_index, self.matched_at)",
            "if self.match_index != matched {\n            (self.match_index, self.matched_at)",
        )],
    },
    Mutant {
        name: "probe at the commit index (openraft #1500, pitfall M6)",
        file: "crates/raft/src/replicate.rs",
        patches: &[(
            "let prev = node.log.id_at(place).unwrap_or(EntryId::ZERO);",
            "let prev = node.log.id_at(node.commit_index).unwrap_or(EntryId::ZERO);",
        )],
    },
    Mutant {
        name: "lose count of what is on its way (pitfall D12)",
        file: "crates/raft/src/progress.rs",
        patches: &[("self.window_bytes -= sent.bytes;", "self.window_bytes -= sent.bytes / 2;")],
    },
    Mutant {
        name: "half is a majority (pitfall B3)",
        file: "crates/raft/src/membership.rs",
        patches: &[("voters.len() / 2 < count", "voters.len() / 2 <= count")],
    },
    Mutant {
        name: "commit what half of an even cluster holds (pitfall B3)",
        file: "crates/raft/src/membership.rs",
        patches: &[("let at = values.len().saturating_sub(1) / 2;", "let at = values.len() / 2;")],
    },
    Mutant {
        name: "do not sort before taking the median (openraft #1802, pitfall B3)",
        file: "crates/raft/src/membership.rs",
        patches: &[("values.sort_unstable();", "values.rotate_left(0);")],
    },
    Mutant {
        name: "answer a read without a round (pitfall R12)",
        file: "crates/raft/src/read.rs",
        patches: &[(
            "while reads.waiting.front().is_some_and(|read| read.after < confirmed) {",
            "while reads.waiting.front().is_some_and(|read| read.after < confirmed || true) {",
        )],
    },
    Mutant {
        name: "let a round that is under way confirm a read (pitfall R3)",
        file: "crates/raft/src/read.rs",
        patches: &[(
            "while reads.waiting.front().is_some_and(|read| read.after < confirmed) {",
            "while reads.waiting.front().is_some_and(|read| read.after <= confirmed) {",
        )],
    },
    Mutant {
        name: "read before the term has committed (TiKV #9239, pitfall R1)",
        file: "crates/raft/src/read.rs",
        patches: &[
            (
                "if node.commit_index < self.blank {\n            return;",
                "if node.commit_index < Index::ZERO {\n            return;",
            ),
            ("let index = node.commit_index.max(self.blank);", "let index = node.commit_index;"),
        ],
    },
    Mutant {
        name: "give two batches of reads one number (etcd #20418, pitfall R2)",
        file: "crates/raft/src/read.rs",
        patches: &[("self.next_batch += 1;", "self.next_batch += 0;")],
    },
    Mutant {
        name: "carry out a repeated proposal twice",
        file: "crates/raft/src/propose.rs",
        patches: &[(
            "if self.seen.entry(from).or_default().insert(number) {",
            "if self.seen.entry(from).or_default().insert(number) || true {",
        )],
    },
    Mutant {
        name: "hand over to a follower that lacks entries (thesis §3.10)",
        file: "crates/raft/src/transfer.rs",
        patches: &[("if is_asked || progress.match_index() < last.index {", "if is_asked {")],
    },
    Mutant {
        name: "obey an order to stand behind the blank that ended it (pitfall B17)",
        file: "crates/raft/src/transfer.rs",
        patches: &[("&& node.log.last() == last", "&& node.log.last().is_up_to_date_with(last)")],
    },
    Mutant {
        name: "change a membership that nobody has looked at",
        file: "crates/raft/src/change_membership.rs",
        patches: &[("(at.index < entry.index && self", "(at.index != entry.index && self")],
    },
    Mutant {
        name: "obey a late order to stand (pitfall B17)",
        file: "crates/raft/src/transfer.rs",
        patches: &[(
            "self.follows(from) && node.log.last() == last",
            "(self.follows(from) || self.soft_state().leader.is_none())",
        )],
    },
    Mutant {
        name: "never give up a transfer (pitfall B17)",
        file: "crates/raft/src/transfer.rs",
        patches: &[(
            "if self.transfer.as_ref().is_none_or(|transfer| now < transfer.deadline) {",
            "if self.transfer.as_ref().is_none_or(|transfer| now.0 < transfer.deadline.0.saturating_mul(1000)) {",
        )],
    },
    Mutant {
        name: "take a higher term and lead on (hashicorp #695)",
        file: "crates/raft/src/core.rs",
        patches: &[(
            "        if self.node.term < term {\n            self.become_follower(term, None);\n        }\n        if term < self.node.term {",
            "        if self.node.term < term && matches!(self.state, State::Leader(_)) {\n            self.node.term = term;\n            self.node.voted_for = Some(self.node.config.id);\n            self.node.writes.note_hard_state();\n        }\n        if self.node.term < term {\n            self.become_follower(term, None);\n        }\n        if term < self.node.term {",
        )],
    },
    Mutant {
        name: "send messages in reverse order (etcd #22483)",
        file: "crates/raft/src/core.rs",
        patches: &[(
            "effects.messages.append(&mut node.ready);",
            "node.ready.reverse();\n        effects.messages.append(&mut node.ready);",
        )],
    },
    Mutant {
        name: "leave reads waiting when their leadership ends (openraft 0.10.2, pitfall R6)",
        file: "crates/raft/src/read.rs",
        patches: &[(
            "for read in self.reads.waiting {",
            "for read in self.reads.waiting.into_iter().take(0) {",
        )],
    },
    Mutant {
        name: "count a leader that has removed itself when it reads (etcd 3.5.36, pitfall R4)",
        file: "crates/raft/src/replicate.rs",
        patches: &[(
            "            Some(progress) => progress.counted().1,\n            None if voter == id => Round(u64::MAX),\n            None => Round::default(),\n        })",
            "            Some(progress) => progress.counted().1,\n            None if voter == id => Round(u64::MAX),\n            None => Round::default(),\n        })\n        .max(if node.memberships.current().is_voter(id) { Round::default() } else {\n            self.progress.values().map(|progress| progress.acked_round).max().unwrap_or_default()\n        })",
        )],
    },
    Mutant {
        name: "take the answer to one batch of reads for that to another (raft #397, pitfall R5)",
        file: "crates/raft/src/read.rs",
        patches: &[(
            "self.forwarded_reads.open.remove(&batch) else { return };",
            "self.forwarded_reads.open.pop_last().map(|(_, last)| last) else { return };",
        )],
    },
    Mutant {
        name: "let a request for a vote that is refused put off one's own (Redpanda #30817)",
        file: "crates/raft/src/election.rs",
        patches: &[(
            "node.arm_election(); // give the candidate time to win\n        }",
            "node.arm_election(); // give the candidate time to win\n        } else {\n            self.node.arm_election();\n        }",
        )],
    },
];
