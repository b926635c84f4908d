//! Decides when a cluster moves to a new application version or new rules, without I/O.
//!
//! ```text
//!   Start ─► Offer from all ─► Ready from all ─► Tried from all ─► Switch
//!                           └ hold commands   └ try the migration, and roll it back
//! ```
//!
//! Only the switch changes the data, so a replay skips failed attempts, whichever release runs it.
//! Safety rests on [`Switch::only_at`]. Holding commands merely lets an attempt succeed, so a node may
//! release them at any time. A restart or a membership change starts a new round. The leader ends the wait
//! for the offers of silent learners with a *proceed* note.

mod early_trial;
mod later_offer;
mod retries;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kontiki_raft::{Bytes, Index, NodeId, Timestamp};

use self::{
    early_trial::EarlyTrial,
    later_offer::LaterOffer,
    retries::{Retries, Retry},
};
use super::record::{Basis, Note, Offer, Switch, Verdict};
use crate::{
    db::{MigrationFailure, Rules, migrations::Fingerprints, rows::State},
    typed::{
        FIRST_VERSION,
        stamp::Stamp,
        versions::{FOUNDER_TIMEOUT, Gate},
    },
};

/// How long commands wait for the other members, in addition to twice this node's own trial. It doubles
/// with each attempt that exceeds it.
const HOLD_TIMEOUT: Duration = Duration::from_secs(2);

const DOUBLINGS_MAX: u32 = 6;

/// A member that has made no offer after this long is reported as lacking the migration.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);

/// Reads the clock and the random source. `None` if that fails, which postpones the migration.
type Stamper<'a> = &'a dyn Fn() -> Option<Stamp>;

#[derive(Debug)]
pub(in crate::db) struct Upgrade {
    offer: Offer,
    state: State,
    /// An upper bound of the last entry that has changed the data.
    changed_at: Index,
    members: BTreeSet<u64>,
    /// Empty unless this node is the leader.
    pub(super) silent_learners: Vec<NodeId>,
    round: Round,
    /// Counts restored snapshots. Each may have skipped the start of a round.
    epoch: u64,
    /// Whether this process has started a round in this epoch. Until then, it may be replaying old ones.
    is_current: bool,
    /// Whether requests no longer wait for the first round.
    has_released: bool,
    /// Whether a member has run Kontiki 0.1.3 or held its rules, so that a silent one may still do so.
    has_legacy_member: bool,
    /// Whether the application is still checking its pending migrations.
    pub(super) is_postponed: bool,
    failure: Option<MigrationFailure>,
    pub(in crate::db) retries: Retries,
    /// The members that keep this node's next migration from starting.
    awaited: BTreeSet<u64>,
    early_trial: EarlyTrial,
    later_offer: LaterOffer,
    timeouts: u32,
    /// The first version whose migration needs a stamp.
    stamped_since: Option<u32>,
    fingerprints: Fingerprints,
}

#[derive(Debug, Default)]
struct Round {
    id: u64,
    offers: BTreeMap<u64, Offer>,
    /// Set once this node's own offer is applied.
    offers_due_at: Option<Timestamp>,
    is_closed: bool,
    ready: BTreeSet<u64>,
    basis: Basis,
    verdicts: BTreeMap<u64, Verdict>,
    own_verdict: Option<Verdict>,
    phase: Phase,
}

/// This node's progress in a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    AwaitingFounders {
        until: Timestamp,
    },
    Holding {
        since: Timestamp,
        until: Timestamp,
    },
    Trying {
        since: Timestamp,
    },
    Failed(Retry),
}

impl Upgrade {
    pub(super) fn new(release: u32, state: State) -> Self {
        let release = release.max(FIRST_VERSION);
        let is_new = state.applied == Index::ZERO;
        Self {
            offer: Offer {
                version: release,
                rules: Rules::LATEST,
                release,
                is_new,
                first_migration: None,
                passed_migrations: None,
                can_proceed: true,
            },
            state,
            changed_at: state.applied,
            members: BTreeSet::new(),
            silent_learners: Vec::new(),
            round: Round::default(),
            epoch: 0,
            is_current: false,
            has_released: false,
            has_legacy_member: false,
            is_postponed: false,
            failure: None,
            retries: Retries::default(),
            awaited: BTreeSet::new(),
            early_trial: EarlyTrial::Due,
            later_offer: LaterOffer::default(),
            timeouts: 0,
            stamped_since: None,
            fingerprints: Fingerprints::default(),
        }
    }

    pub(in crate::db) fn describe_migrations(
        &mut self,
        stamped_since: Option<u32>,
        fingerprints: Fingerprints,
    ) {
        self.stamped_since = stamped_since;
        self.offer.first_migration = fingerprints.between(0, FIRST_VERSION);
        self.fingerprints = fingerprints;
    }

    pub(super) fn awaited_members(&self) -> Vec<NodeId> {
        self.awaited.iter().copied().map(NodeId).collect()
    }

    /// Whether any member has offered a later version than the cluster's.
    pub(in crate::db) fn has_later_offer(&self) -> bool {
        self.version() < self.later_offer.version
    }

    /// Identifies this node's migrations from the current version to `version`.
    pub(in crate::db) fn fingerprint(&self, version: u32) -> Option<u64> {
        self.fingerprints.between(self.state.version, version)
    }

    fn is_stamped(&self, version: u32) -> bool {
        self.stamped_since.is_some_and(|since| since <= version)
    }

    /// Requests that are released without a switch need the schema, with or without a stamp.
    pub(in crate::db) fn awaits_first_migration(&self) -> bool {
        self.is_stamped(FIRST_VERSION) && self.gate() == Gate::Founding
    }

    fn basis(&self, version: u32, stamper: Stamper<'_>) -> Option<Basis> {
        let needs_stamp = self.state.version < version && self.is_stamped(version);
        let stamp = if needs_stamp { Some(stamper()?) } else { None };
        Some(Basis { fingerprint: self.fingerprint(version), stamp })
    }

    pub(in crate::db) fn hold_version(&mut self, version: u32) {
        self.offer.version = version.clamp(FIRST_VERSION, self.offer.release);
    }

    pub(in crate::db) fn hold_rules(&mut self, rules: Rules) {
        self.offer.rules = rules.min(Rules::LATEST);
    }

    pub(super) fn version(&self) -> u32 {
        self.state.version.max(FIRST_VERSION)
    }

    pub(super) fn rules(&self) -> Rules {
        self.state.rules
    }

    pub(super) fn failure(&self) -> Option<&MigrationFailure> {
        self.failure.as_ref().filter(|failure| self.state.version < failure.version)
    }

    /// Returns the position of the data that the latest attempt has failed on, unless another one has begun.
    pub(in crate::db) fn failed_at(&self) -> Option<Index> {
        self.retry()?.failed_at
    }

    /// The failure that [`failed_at`](Self::failed_at) describes, if its data includes the entry `required`.
    pub(in crate::db) fn failure_since(&self, required: Index) -> Option<&MigrationFailure> {
        let is_recent = self.failed_at().is_some_and(|at| required <= at);
        self.failure().filter(|failure| is_recent && failure.node.is_some())
    }

    /// Asks for an attempt on the data that this node has now, and returns its position. Withdraw the
    /// request from [`retries`](Self::retries).
    pub(in crate::db) fn request_retry(&mut self) -> Index {
        self.retries.request(self.changed_at);
        self.changed_at
    }

    fn retry(&self) -> Option<Retry> {
        match self.round.phase {
            Phase::Failed(retry) => Some(retry),
            _ => self.early_trial.retry().filter(|_| !self.awaited.is_empty()),
        }
    }

    pub(in crate::db) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn gate(&self) -> Gate {
        match self.round.phase {
            _ if !self.state.is_decided && !self.has_released => Gate::Founding,
            Phase::Holding { .. } | Phase::Trying { .. } => Gate::Migrating,
            // The first entry of a node with adopted data must precede all commands.
            _ if self.rules() == Rules::FIRST && !self.is_current && !self.has_released => {
                Gate::Connecting
            }
            _ => Gate::Open,
        }
    }

    /// Some of these may have passed.
    pub(super) fn deadlines(&self) -> impl Iterator<Item = Timestamp> {
        let timeout = match self.round.phase {
            Phase::Idle | Phase::Trying { .. } | Phase::Failed(_) => None,
            Phase::AwaitingFounders { until } | Phase::Holding { until, .. } => Some(until),
        };
        let retry_at = self.retry().map(|retry| self.retries.due_at(retry));
        [timeout, retry_at, self.round.offers_due_at, self.later_offer.due_at].into_iter().flatten()
    }

    /// Records a transaction. Returns whether that can affect the next [`poll`](Self::poll).
    pub(super) fn on_commit(&mut self, state: State, has_changed: bool) -> bool {
        let before = std::mem::replace(&mut self.state, state);
        if has_changed {
            self.changed_at = state.applied;
        }
        let has_switched = State { applied: state.applied, ..before } != state;
        if has_switched && state.is_decided {
            self.retries.reset_backoff();
            self.timeouts = 0;
            self.early_trial = EarlyTrial::Due;
            self.offer.passed_migrations = None;
            self.restart();
        }
        has_switched || matches!(self.round.phase, Phase::Holding { .. })
    }

    pub(super) fn on_restore(&mut self, state: State) {
        self.state = state;
        self.changed_at = state.applied;
        self.offer.is_new = false;
        self.restart();
    }

    /// Makes this node start a round of its own, if an upgrade remains.
    fn restart(&mut self) {
        self.has_released |= self.is_current && self.state.is_decided;
        self.is_current = false;
        self.epoch += 1;
        self.awaited.clear();
        self.round = Round::default();
    }

    pub(super) fn on_members(&mut self, at: Index, members: BTreeSet<u64>) {
        if self.members != members {
            self.members = members;
            self.round = Round { id: at.get(), ..Round::default() };
        }
    }

    pub(in crate::db) fn on_legacy_entry(&mut self) {
        self.offer.is_new = false;
        self.has_legacy_member = true;
    }

    /// Lets requests pass, because the leader rejects this node's entries until they have freed space.
    pub(super) fn on_no_space(&mut self) {
        self.has_released |= self.state.is_decided;
    }

    /// Returns the migration that this node must try now, if any.
    pub(in crate::db) fn on_note(&mut self, at: Index, note: Note) -> Option<Switch> {
        match note {
            Note::Start { version, .. } | Note::Offer { offer: Offer { version, .. }, .. }
                if self.version() < version =>
            {
                self.later_offer = LaterOffer::new(version);
            }
            Note::Start { .. } => self.later_offer.on_round(),
            _ => {}
        }
        let current = &mut self.round;
        match note {
            Note::Start { .. } => *current = Round { id: at.get(), ..Round::default() },
            Note::Offer { round, from, offer }
                if round == current.id && !current.is_closed && self.members.contains(&from) =>
            {
                current.offers.insert(from, offer);
                self.has_legacy_member |= offer.rules == Rules::FIRST;
            }
            Note::Close { round } if round == current.id => {
                current.is_closed = !self.state.is_decided;
            }
            Note::Proceed { round } if round == current.id => current.is_closed = true,
            // A learner of an earlier release does not know that the round has proceeded without it.
            Note::Ready { from, .. } | Note::Tried { from, .. }
                if current.is_closed && !current.offers.contains_key(&from) => {}
            Note::Ready { round, from, basis } if round == current.id => {
                let is_last =
                    current.ready.insert(from) && current.ready.len() == current.offers.len();
                if is_last {
                    current.basis = basis;
                }
                if is_last && let Phase::Holding { since, .. } = current.phase {
                    current.phase = Phase::Trying { since };
                    self.early_trial = EarlyTrial::Superseded;
                    return self.target();
                }
            }
            Note::Tried { round, from, verdict } if round == current.id => {
                current.verdicts.insert(from, verdict);
            }
            Note::Padding if !self.awaited.is_empty() => return self.early_trial.begin(),
            _ => {}
        }
        None
    }

    pub(in crate::db) fn on_tried(&mut self, verdict: Verdict) {
        if let Some(verdict) = self.early_trial.on_tried(verdict) {
            self.round.own_verdict = Some(verdict);
        }
    }

    /// Returns the entry that node `me` must propose. `proposed_in` is the [epoch](Self::epoch) of its
    /// last entry that was applied.
    pub(in crate::db) fn poll(
        &mut self,
        me: NodeId,
        now: Timestamp,
        proposed_in: Option<u64>,
        stamper: Stamper<'_>,
    ) -> Option<Bytes> {
        self.early_trial.conclude(me, now, &mut self.retries, &mut self.failure);
        if matches!(self.early_trial, EarlyTrial::Passed) {
            self.offer.passed_migrations = Some(self.pending_migrations());
        }
        let entry = self.take_part(me.get(), now, proposed_in, stamper);
        self.update_awaited(me.get(), now);
        entry
            .or_else(|| self.request_early_trial(now, stamper))
            .or_else(|| self.question_later_offer(me.get(), now))
    }

    /// A member without a migration disturbs no attempt, because none can begin.
    fn question_later_offer(&mut self, me: u64, now: Timestamp) -> Option<Bytes> {
        let may_ask = self.offer.version <= self.version()
            && self.members.contains(&me)
            && Rules::FIRST < self.rules();
        (self.has_later_offer() && self.later_offer.poll(now) && may_ask).then(|| self.start(me))
    }

    /// Whether a member with this offer keeps the cluster at its version.
    fn holds_back(&self, offer: &Offer) -> bool {
        offer.version <= self.version() || offer.rules.max(self.rules()) == Rules::FIRST
    }

    fn are_offers_due(&self, now: Timestamp) -> bool {
        self.round.offers_due_at.is_some_and(|at| at <= now)
    }

    fn update_awaited(&mut self, me: u64, now: Timestamp) {
        if self.offer.release <= self.version() || !self.members.contains(&me) {
            return self.awaited.clear();
        }
        // Such a node may start no round, so it knows nothing about the others.
        if self.holds_back(&self.offer) {
            self.awaited = [me].into();
            return;
        }
        if self.is_current && self.round.offers.contains_key(&me) {
            self.round.offers_due_at.get_or_insert(now + OFFER_TIMEOUT);
        }
        // A member without an upgrade makes no offer.
        let lacks = |member: &u64| {
            let offer = self.round.offers.get(member);
            offer.map_or(!self.round.is_closed, |offer| self.holds_back(offer))
        };
        // Each round starts without offers, which says nothing about their members.
        let is_known = |member: &u64| self.are_offers_due(now) || self.awaited.contains(member);
        self.awaited = self.members.iter().copied().filter(lacks).filter(is_known).collect();
    }

    /// Identifies the migrations that this node offers.
    fn pending_migrations(&self) -> u64 {
        self.fingerprint(self.offer.version).unwrap_or(self.offer.version.into())
    }

    fn request_early_trial(&mut self, now: Timestamp, stamper: Stamper<'_>) -> Option<Bytes> {
        let is_waiting = self.state.is_decided
            && !self.holds_back(&self.offer)
            && !self.awaited.is_empty()
            && self.are_offers_due(now);
        if !is_waiting {
            if self.early_trial.target().is_some() {
                self.early_trial = EarlyTrial::Due;
            }
            return None;
        }
        if self.early_trial.is_due(now, &self.retries) {
            let Offer { version, rules, .. } = self.offer;
            let pending = Some(self.pending_migrations());
            // A node applies nothing during its trial, so one that has passed must suffice.
            if self.failure.is_none()
                && self.round.offers.values().any(|offer| offer.passed_migrations == pending)
            {
                self.early_trial = EarlyTrial::Passed;
                return None;
            }
            let basis = self.basis(version, stamper)?;
            let target = Switch { basis, ..Switch::new(version, rules) };
            self.early_trial = EarlyTrial::Requested { since: now, target };
        }
        self.early_trial.target().map(|_| Note::Padding.encode())
    }

    /// Returns this node's next entry in the round.
    fn take_part(
        &mut self,
        from: u64,
        now: Timestamp,
        proposed_in: Option<u64>,
        stamper: Stamper<'_>,
    ) -> Option<Bytes> {
        let has_migration = self.version() < self.offer.version;
        let has_upgrade = has_migration || self.rules() < self.offer.rules;
        let is_postponed = self.is_postponed && has_migration && self.state.is_decided;
        if (!has_upgrade || is_postponed) && Rules::FIRST < self.rules() {
            return None;
        }
        self.is_current = proposed_in == Some(self.epoch);
        if !self.is_current {
            return Some(self.start(from));
        }
        let round = self.round.id;
        if !self.round.offers.contains_key(&from) {
            let is_asked = self.members.contains(&from) && !self.round.is_closed;
            self.has_released |= self.target().is_some_and(|target| target.rules == Rules::FIRST);
            return is_asked.then(|| Note::Offer { round, from, offer: self.offer }.encode());
        }
        if let Some(entry) = self.skip_silent_learners(from) {
            return Some(entry);
        }
        match self.target() {
            None => self.await_founders(now),
            Some(_) if self.lacks_common_first_migration() => {
                let reason = "no majority of the founders has the same first migration; \
                              restart them with the same one"
                    .to_owned();
                self.failure =
                    Some(MigrationFailure { version: FIRST_VERSION, node: None, reason });
                None
            }
            Some(target) if Rules::FIRST < target.rules && self.version() < target.version => {
                self.migrate(from, now, target, stamper)
            }
            Some(target) => self.switch_rules(target.rules, stamper),
        }
    }

    /// Returns the entry that lets the upgrade continue, if only silent learners keep it from doing so.
    fn skip_silent_learners(&self, me: u64) -> Option<Bytes> {
        let Round { id: round, ref offers, is_closed, .. } = self.round;
        let is_silent = |id: u64| self.silent_learners.contains(&NodeId(id));
        // A member of an earlier release would skip the note, and never take part in the attempt.
        let are_others_ready = self
            .members
            .iter()
            .all(|&id| is_silent(id) || offers.get(&id).is_some_and(|offer| offer.can_proceed));
        if !self.state.is_decided || !are_others_ready {
            return None;
        }
        // An earlier offer may hold the version back, or make the attempt wait. A new round drops it.
        if offers.keys().any(|&id| is_silent(id)) {
            return Some(self.start(me));
        }
        (!is_closed && offers.len() < self.members.len()).then(|| Note::Proceed { round }.encode())
    }

    fn start(&self, from: u64) -> Bytes {
        Note::Start { from, version: self.offer.version, is_decided: self.state.is_decided }
            .encode()
    }

    /// Returns what all members support, once they have made their offers.
    fn target(&self) -> Option<Switch> {
        let offers = self.round.offers.values();
        if offers.len() < self.members.len() && !self.round.is_closed {
            return None;
        }
        Some(Switch {
            version: offers.clone().map(|offer| offer.version).min()?,
            rules: offers.map(|offer| offer.rules).min()?.max(self.rules()),
            only_at: None,
            basis: self.round.basis,
        })
    }

    /// Whether the cluster has run no command, and no release that a member could be rolled back to.
    fn is_new_cluster(&self) -> bool {
        let has_proof = self.round.offers.values().any(|offer| offer.is_new);
        // No request can be served before a migration that needs its entry.
        (has_proof || self.is_stamped(FIRST_VERSION))
            && !self.state.is_decided
            && !self.has_legacy_member
    }

    /// Whether the first migration is pending, and most offers do not have `definition` for it.
    fn is_outvoted(&self, definition: Option<u64>) -> bool {
        let offers = self.round.offers.values();
        let equal = offers.filter(|offer| offer.first_migration == definition).count();
        self.state.version < FIRST_VERSION && equal <= self.round.offers.len() / 2
    }

    fn lacks_common_first_migration(&self) -> bool {
        self.round.offers.values().all(|offer| self.is_outvoted(offer.first_migration))
    }

    fn await_founders(&mut self, now: Timestamp) -> Option<Bytes> {
        match self.round.phase {
            _ if self.state.is_decided => {}
            Phase::AwaitingFounders { until } if now < until => {}
            Phase::AwaitingFounders { .. } if self.is_new_cluster() => {
                return Some(Note::Close { round: self.round.id }.encode());
            }
            Phase::AwaitingFounders { .. } => self.has_released = true,
            _ => self.round.phase = Phase::AwaitingFounders { until: now + FOUNDER_TIMEOUT },
        }
        None
    }

    /// A switch prevents a rollback of the library. While a migration is pending, the application must
    /// be able to roll back, so the rules change together with that migration.
    fn switch_rules(&mut self, rules: Rules, stamper: Stamper<'_>) -> Option<Bytes> {
        let version = self.version();
        let is_pending = self.round.offers.values().any(|offer| version < offer.release);
        // The founders may have restarted since they started with an empty log.
        let is_founding = !self.state.is_decided && !self.has_legacy_member;
        let is_due = self.rules() < rules && (!is_pending || is_founding);
        self.has_released |= !is_due;
        // The first migration has no trial, so the switch stops the founders that have another one.
        if !is_due || self.is_outvoted(self.offer.first_migration) {
            return None;
        }
        let basis = self.basis(version, stamper)?;
        Some(Switch { basis, ..Switch::new(version, rules) }.encode())
    }

    fn migrate(
        &mut self,
        from: u64,
        now: Timestamp,
        target: Switch,
        stamper: Stamper<'_>,
    ) -> Option<Bytes> {
        self.advance_phase(from, now, target.version);
        let Round { id: round, ref offers, ref ready, ref verdicts, .. } = self.round;
        match self.round.phase {
            Phase::Failed(retry) if self.retries.due_at(retry) <= now => Some(self.start(from)),
            // A new cluster starts at the first version instead.
            Phase::Failed(_) if self.rejection().is_some() => {
                self.switch_rules(target.rules, stamper)
            }
            Phase::Failed(_) => None,
            _ if !ready.contains(&from) => Some(
                Note::Ready { round, from, basis: self.basis(target.version, stamper)? }.encode(),
            ),
            _ if !verdicts.contains_key(&from) => {
                Some(Note::Tried { round, from, verdict: self.round.own_verdict.clone()? }.encode())
            }
            // The switches of several proposers would displace each other.
            _ if verdicts.len() == offers.len() && self.rank(from) == 0 => {
                Some(Switch { only_at: Some(self.state.applied.next()), ..target }.encode())
            }
            _ => None,
        }
    }

    fn advance_phase(&mut self, me: u64, now: Timestamp, version: u32) {
        let timeout = doubled(HOLD_TIMEOUT, self.timeouts);
        self.round.phase = match self.round.phase {
            Phase::Idle | Phase::AwaitingFounders { .. } => {
                Phase::Holding { since: now, until: now + timeout }
            }
            Phase::Trying { since } if self.round.own_verdict.is_some() => {
                Phase::Holding { since, until: now + timeout + (now - since) * 2 }
            }
            phase => phase,
        };
        let Phase::Holding { since, until } = self.round.phase else { return };
        let is_outdated = |verdict: &Verdict| verdict.at < self.changed_at.get();
        let failed_at = self.rejection().map(|(_, at, _)| at);
        let (node, reason) = if let Some((node, _, reason)) = self.rejection() {
            (Some(node), reason.to_owned())
        } else if self.round.verdicts.values().any(is_outdated) {
            (None, "a command changed the data during the attempt".to_owned())
        } else if until <= now {
            self.timeouts += 1;
            (None, "a member did not finish the attempt in time".to_owned())
        } else {
            return;
        };
        // A cluster that is still being founded has no commands to make room for.
        let held = if self.state.is_decided { now - since } else { Duration::ZERO };
        let rank = self.rank(me);
        self.round.phase = Phase::Failed(self.retries.on_failure(now, held, rank, failed_at));
        self.failure = Some(MigrationFailure { version, node, reason });
    }

    /// Returns a member on which the migration has failed in this round, the position of its data, and
    /// the cause.
    fn rejection(&self) -> Option<(NodeId, Index, &str)> {
        self.round.verdicts.iter().find_map(|(id, verdict)| {
            Some((NodeId(*id), Index(verdict.at), verdict.failure.as_deref()?))
        })
    }

    fn rank(&self, id: u64) -> u32 {
        self.round.offers.range(..id).count().try_into().unwrap_or(u32::MAX)
    }
}

fn doubled(base: Duration, times: u32) -> Duration {
    base * (1 << times.min(DOUBLINGS_MAX))
}
