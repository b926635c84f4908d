//! A log that was damaged, and how its node takes part again (§5.4.3).
//!
//! A disk may lose what was acknowledged. Whoever loses entries has gone back on his word: an
//! entry may be committed with his copy, and he might now help to elect a leader without it. He
//! may have lost his term and vote too. The damaged part is known, so nothing wrong is read;
//! what must not be relied on is what this node promised.
//!
//! So it neither votes nor stands. It follows, takes entries and snapshots, and says that it is
//! damaged under a number drawn at random in each life. Its leader starts anew with it, counts it
//! for nothing, and stands again itself, for a term so far ahead that nobody can have voted in it.
//!
//! ```text
//!   term 2          n1 leads; n3 says that it is damaged. It may have voted in term 3 or 4.
//!   term 2 + 2^20…  n1 leads, by the votes of a quorum without n3. What n3 has forgotten is past.
//! ```
//!
//! The damaged node votes for nobody, so that quorum had none but whole logs, and one of them holds
//! whatever was committed with the help of what was lost: the leader has it, too (Leader
//! Completeness). Once the damaged node holds the log up to where it ended then, durably, it has
//! lost nothing that counts. It spends its vote of the term on the leader, and is whole.
//!
//! A data directory that was set back to an older copy is as damaged, and does not know it. The
//! leader to which it had acknowledged more finds out, and tells it (`Progress::note_refusal`).

use std::ops::RangeInclusive;

use crate::{
    EntryId, Index, NodeId, ProgressState, RaftCore, Readmission, Recovered, Report, RestoreError,
    Round, Term, VoteKind,
    append::Following,
    core::{NUMBER_MAX, Next},
    node::Node,
    replicate::Leading,
};

/// A leader skips at least so many terms, and as many more at random at most, before it lets a
/// damaged node vote again. Who has forgotten a term was at most a few elections ahead of the
/// leader; or it had taken part in such a skip, which another one does not repeat but by chance.
const TERMS_SKIPPED_MIN: u64 = 1 << 20;

/// What is wrong with the log of this node.
#[derive(Clone, Debug)]
pub(crate) struct Damage {
    range: RangeInclusive<Index>,
    /// Of this life, at random: what was said to an earlier one is not for this.
    pub(crate) life: u64,
    /// The state machine holds so much, though the log may end before.
    pub(crate) applied: Index,
    /// What the leader of this term asks for.
    asked: Option<(Term, Index)>,
    /// The log does not know of it yet.
    is_news: bool,
}

/// What a leader knows of the damage of a follower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ailing {
    life: u64,
    /// The newest round when this leader heard of it.
    heard_at: Round,
    /// Where the log ended then, if this term began after the damage was known.
    upto: Option<Index>,
}

impl Ailing {
    /// Whether its answers may be counted, and its readmission is only a matter of copying.
    pub(crate) fn is_proven(self) -> bool {
        self.upto.is_some()
    }

    pub(crate) fn readmission(self) -> Option<Readmission> {
        self.upto.map(|upto| Readmission { life: self.life, upto })
    }
}

/// Checks that somebody can help. The entries that made others members may be among those that are
/// damaged: who has met any waits for them, whatever is left of the log says.
pub(crate) fn check_damage(
    id: NodeId,
    recovered: &Recovered,
    has_had_peers: bool,
) -> Result<(), RestoreError> {
    let (Some(damaged), Some((_, membership))) = (&recovered.damaged, recovered.memberships.last())
    else {
        return Ok(());
    };
    let is_alone = membership.is_voter(id) && membership.replicas().len() == 1;
    if is_alone && !has_had_peers {
        return Err(RestoreError::DamagedAlone { damaged: damaged.clone() });
    }
    Ok(())
}

impl Damage {
    /// `chance` tells this life from others.
    pub(crate) fn new(range: RangeInclusive<Index>, chance: u64, applied: Index) -> Self {
        let life = chance.max(Readmission::LOST + 1);
        Self { range, life, applied, asked: None, is_news: false }
    }

    pub(crate) fn range(&self) -> RangeInclusive<Index> {
        self.range.clone()
    }
}

impl RaftCore {
    /// Returns a newly detected range of lost entries, once.
    ///
    /// The leader can detect a loss that local checksums cannot, for example when the data
    /// directory was replaced with an older copy. The host must persist the range and pass it in
    /// [`Recovered::damaged`] at the next startup.
    pub fn take_lost(&mut self) -> Option<RangeInclusive<Index>> {
        let damage = self.node.damage.as_mut().filter(|damage| damage.is_news)?;
        damage.is_news = false;
        Some(damage.range())
    }
}

impl Leading {
    /// A follower says how it is. If it is damaged and this leader did not know, nothing is
    /// known of it any more. Says whether the rest of what it says may be believed.
    pub(crate) fn note_report(&mut self, node: &mut Node, from: NodeId, report: Report) -> bool {
        let last = node.log.last().index;
        let Some(progress) = self.progress.get_mut(&from) else { return false };
        progress.report = report;
        let known = progress.ailing.map(|ailing| ailing.life);
        let Some(life) = report.damaged.filter(|&life| known != Some(life)) else {
            progress.ailing = progress.ailing.filter(|_| report.damaged.is_some());
            return true;
        };
        let sending = progress.start_anew(self.next_session.take_next(), last);
        let (_, since) = *node
            .damaged_peers
            .entry(from)
            .and_modify(|known| {
                if known.0 != life {
                    *known = (life, node.term);
                }
            })
            .or_insert((life, node.term));
        let is_past = since.get() + TERMS_SKIPPED_MIN <= node.term.get();
        let upto = is_past.then_some(last);
        progress.ailing = Some(Ailing { life, heard_at: self.round, upto });
        node.damaged_peers.retain(|peer, _| self.progress.contains_key(peer));
        node.snapshot_effects.extend(sending.cancel(from));
        false
    }

    /// Stands again, far ahead, if a damaged node waits for that and a quorum without the damaged
    /// is there to vote. It takes a round trip, in which nothing is committed.
    pub(crate) fn maybe_skip_terms(&self, node: &mut Node) -> Next {
        if self.progress.values().all(|progress| progress.ailing.is_none()) {
            return Next::Same;
        }
        let id = node.config.id;
        let membership = node.memberships.current();
        let answered = membership.quorum_value(|voter| match self.progress.get(&voter) {
            Some(progress) if progress.ailing.is_none() => progress.acked_round,
            None if voter == id => Round(u64::MAX),
            Some(_) | None => Round::default(),
        });
        // One that needs a snapshot gets it first: an election would cancel it.
        let is_waited_for = self.progress.values().any(|progress| {
            progress.state() == ProgressState::Replicate
                && progress.ailing.is_some_and(|it| it.upto.is_none() && it.heard_at < answered)
        });
        let is_busy = self.transfer.is_some() || node.commit_index < self.blank;
        if !is_waited_for || is_busy || !node.can_campaign() {
            return Next::Same;
        }
        let skipped = TERMS_SKIPPED_MIN + node.rng.up_to(TERMS_SKIPPED_MIN);
        let term = node.term.get() + skipped;
        if term < NUMBER_MAX { Next::Candidate(VoteKind::Transfer, Term(term)) } else { Next::Same }
    }
}

impl Following {
    /// Takes part again, if this node holds what it must, durably. Its vote in this term is
    /// spent on the leader. In earlier terms nobody asks any more.
    ///
    /// Deviation: by thesis §3.8 whoever has lost its state comes back as another server.
    pub(crate) fn maybe_recover(&self, node: &mut Node) {
        let Some(damage) = &node.damage else { return };
        let (Some(leader), Some((term, upto))) = (self.leader, damage.asked) else { return };
        let matched = self.received().min(node.writes.durable_index());
        // What the state machine holds had been committed; an honest leader asks for it too.
        if term != node.term || matched < upto.max(damage.applied) {
            return;
        }
        node.commit_index = node.commit_index.max(damage.applied);
        node.damage = None;
        node.voted_for = node.voted_for.or(Some(leader));
        node.writes.note_hard_state();
        node.writes.note_repair();
    }
}

impl Node {
    /// The leader tells what this node must hold to take part again.
    pub(crate) fn note_readmission(&mut self, readmission: Option<Readmission>) {
        let term = self.term;
        if let (Some(damage), Some(Readmission { life, upto })) = (&mut self.damage, readmission)
            && damage.life == life
        {
            damage.asked = Some((term, upto));
        }
    }

    /// The leader says that this node had acknowledged entries up to `upto`. If they are not here the
    /// log was set back to an older copy: one that ends before them, or one with other entries in
    /// their place, so that `prev` is refused.
    pub(crate) fn note_lost(&mut self, readmission: Option<Readmission>, prev: EntryId) {
        let Some(Readmission { life: Readmission::LOST, upto }) = readmission else { return };
        let (last, committed) = (self.log.last().index, self.commit_index);
        let is_other = committed < prev.index && self.log.id_at(prev.index) != Some(prev);
        let first = if last < upto { last.next() } else { committed.next() };
        if self.damage.is_none() && (last < upto || is_other) && first <= upto {
            let chance = self.rng.next_u64() ^ self.now.0;
            let damage = Damage::new(first..=upto, chance, Index::ZERO);
            self.damage = Some(Damage { is_news: true, ..damage });
        }
    }
}
