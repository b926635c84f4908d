//! Schedules comparisons of the members' databases, and evaluates their digests, without I/O.
//!
//! Every member scans its database as of a `Compare` entry, and logs one hash per table. Each
//! difference is reported, but only a [verdict](super::verdict) has consequences.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kontiki_raft::{Index, Membership, NodeId, Timestamp};

use super::{
    record::Note,
    verdict::{Ballot, Verdict, judge},
};
use crate::db::{
    Comparison, Difference,
    digest::{Scope, Tables},
};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(3_600);

/// A cluster that is restarted often must still be compared.
const FIRST_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The interval is at least this multiple of a scan's duration, which bounds its share of the time.
const INTERVAL_PER_SCAN: u32 = 100;

/// How long a result waits for the other members, in addition to three times this node's own scan.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(10);

type Scanned = Result<Tables, String>;

#[derive(Debug)]
pub(in crate::db) struct Comparisons {
    interval: Option<Duration>,
    due: Option<Timestamp>,
    scan_time: Duration,
    /// The comparison that this node must request.
    wanted: Option<Scope>,
    members: BTreeSet<u64>,
    /// Those of them that have no vote.
    pub(super) learners: BTreeSet<u64>,
    /// The latest round of each scope.
    rounds: BTreeMap<Scope, Round>,
    differences: BTreeSet<Difference>,
    latest: Option<Comparison>,
    /// The release of this node's engine, and those that came with the members' digests.
    engine: Option<String>,
    engines: BTreeMap<NodeId, String>,
}

#[derive(Debug, Default)]
struct Round {
    id: u64,
    verifies: bool,
    digests: BTreeMap<u64, Scanned>,
    /// The releases that came with `digests`.
    engines: BTreeMap<u64, Option<String>>,
    own: Option<Scanned>,
    /// A new digest clears this again.
    is_judged: bool,
    /// Set once this node has finished its scan.
    deadline: Option<Timestamp>,
    has_ended: bool,
    /// A late digest clears this again.
    is_evaluated: bool,
}

impl Comparisons {
    pub(super) fn new() -> Self {
        Self {
            interval: Some(DEFAULT_INTERVAL),
            due: None,
            scan_time: Duration::ZERO,
            wanted: None,
            members: BTreeSet::new(),
            learners: BTreeSet::new(),
            rounds: BTreeMap::new(),
            differences: BTreeSet::new(),
            latest: None,
            engine: None,
            engines: BTreeMap::new(),
        }
    }

    pub(in crate::db) fn set_interval(&mut self, interval: Option<Duration>) {
        const YEAR: Duration = Duration::from_secs(365 * 24 * 3_600);
        self.interval = interval.map(|interval| interval.clamp(Duration::from_secs(1), YEAR));
    }

    /// The engine changes only with a restart, so each process asks for the members' digests once.
    pub(in crate::db) fn set_engine(&mut self, engine: Option<String>) {
        if engine.is_some() {
            self.request(Scope::Schema);
        }
        self.engine = engine;
    }

    /// Records the release that came with the latest digest of `from`.
    pub(in crate::db) fn on_engine(&mut self, from: u64, engine: Option<String>) {
        for round in self.rounds.values_mut().filter(|round| round.digests.contains_key(&from)) {
            round.engines.entry(from).or_insert_with(|| engine.clone());
        }
        if let Some(engine) = engine.filter(|_| self.members.contains(&from)) {
            self.engines.insert(NodeId(from), engine);
        }
    }

    pub(super) fn engines(&self) -> &BTreeMap<NodeId, String> {
        &self.engines
    }

    pub(super) fn differences(&self) -> Vec<Difference> {
        self.differences.iter().cloned().collect()
    }

    pub(super) fn latest(&self) -> Option<&Comparison> {
        self.latest.as_ref()
    }

    pub(super) fn deadlines(&self) -> impl Iterator<Item = Timestamp> {
        let open = self.rounds.values().filter(|round| !round.is_evaluated);
        open.filter_map(|round| round.deadline).chain(self.due)
    }

    pub(in crate::db) fn request(&mut self, scope: Scope) {
        self.wanted = self.wanted.max(Some(scope));
    }

    pub(super) fn on_members(&mut self, members: BTreeSet<u64>) {
        self.differences.retain(|difference| members.contains(&difference.node.get()));
        self.engines.retain(|node, _| members.contains(&node.get()));
        self.members = members;
    }

    /// A snapshot may have skipped digests, or a comparison that a caller is waiting for.
    pub(super) fn on_restore(&mut self) {
        self.rounds.clear();
    }

    /// Returns whether the scan must verify the file, also for the caller of a round that it replaces.
    pub(in crate::db) fn on_compare(&mut self, at: Index, scope: Scope, verifies: bool) -> bool {
        let verifies = verifies
            || self.rounds.get(&scope).is_some_and(|round| round.verifies && !round.has_ended);
        self.rounds.insert(scope, Round { id: at.get(), verifies, ..Round::default() });
        if scope == Scope::Contents {
            self.due = None;
        }
        verifies
    }

    pub(in crate::db) fn on_scanned(&mut self, at: Index, tables: Scanned, took: Option<Duration>) {
        if let Some(round) = self.round(at.get()) {
            round.own = Some(tables);
            self.scan_time = took.unwrap_or(self.scan_time);
        }
    }

    pub(in crate::db) fn on_digest(&mut self, round: u64, from: u64, tables: Scanned) {
        if let Some(round) = self.round(round) {
            round.digests.insert(from, tables);
            round.engines.remove(&from);
            round.is_evaluated = false;
            round.is_judged = false;
        }
    }

    /// Returns what the digests since the last call prove about this node's copy.
    pub(in crate::db) fn take_verdict(&mut self, membership: &Membership) -> Option<Verdict> {
        let round = self.rounds.get_mut(&Scope::Contents)?;
        let tables = round.own.as_ref()?.as_ref().ok()?;
        if std::mem::replace(&mut round.is_judged, true) {
            return None;
        }
        let ballots = round.digests.iter().filter_map(|(id, scanned)| {
            let engine = round.engines.get(id)?.as_deref();
            Some((NodeId(*id), Ballot { tables: scanned.as_ref().ok()?, engine }))
        });
        let own = Ballot { tables, engine: self.engine.as_deref() };
        judge(Index(round.id), own, &ballots.collect::<Vec<_>>(), membership)
    }

    fn round(&mut self, id: u64) -> Option<&mut Round> {
        self.rounds.values_mut().find(|round| round.id == id)
    }

    /// Evaluates the rounds that have ended. `seed` spreads the periodic scans of a host's groups.
    pub(super) fn advance(&mut self, now: Timestamp, seed: u64) {
        for (&scope, round) in &mut self.rounds {
            if round.own.is_some() {
                round.deadline.get_or_insert(now + DIGEST_TIMEOUT + self.scan_time * 3);
            }
            round.has_ended |= self.members.iter().all(|id| round.digests.contains_key(id))
                || round.deadline.is_some_and(|deadline| deadline <= now);
            if !round.has_ended || std::mem::replace(&mut round.is_evaluated, true) {
                continue;
            }
            let result = round.evaluate(&self.members);
            // Only a member that agrees with a majority has disproved its earlier differences.
            // A cluster that was scaled down may have as many absent learners as voters.
            let is_learner = |id: &&NodeId| self.learners.contains(&id.get());
            let absent = result.missing.keys().filter(is_learner).count();
            let has_majority = (result.missing.len() - absent) * 2 < self.members.len() - absent;
            self.differences.retain(|earlier| {
                let is_covered = scope == Scope::Contents || earlier.is_in_schema;
                !has_majority || !is_covered || result.missing.contains_key(&earlier.node)
            });
            self.differences.extend(result.differences.iter().cloned());
            if scope == Scope::Contents {
                self.latest = Some(result);
            }
        }
        if self.due.is_none() && !self.is_running() {
            let limit = if self.latest.is_none() { FIRST_INTERVAL } else { Duration::MAX };
            let interval = self
                .interval
                .map(|interval| interval.min(limit).max(self.scan_time * INTERVAL_PER_SCAN));
            let jitter = u32::from(seed.to_le_bytes()[0]);
            self.due = interval.map(|interval| now + interval + interval * jitter / 1_024);
        }
        if self.due.is_some_and(|due| due <= now) {
            self.due = None;
            self.request(Scope::Contents);
        }
    }

    /// Another request would restart the scans.
    pub(in crate::db) fn is_running(&self) -> bool {
        self.rounds.get(&Scope::Contents).is_some_and(|round| !round.has_ended)
    }

    /// Takes the note that node `me` must propose. Call [`on_rejected`](Self::on_rejected) if that fails.
    pub(super) fn take_note(&mut self, me: NodeId) -> Option<Note> {
        let from = me.get();
        if !self.members.contains(&from) {
            return None;
        }
        let mut owed = self.rounds.values().filter(|round| !round.digests.contains_key(&from));
        owed.find_map(|round| {
            Some(Note::Digest {
                round: round.id,
                from,
                tables: round.own.clone()?,
                engine: self.engine.clone(),
            })
        })
        .or_else(|| {
            let is_idle = !self.is_running();
            Some(Note::Compare { scope: self.wanted.take_if(|_| is_idle)?, verifies: false })
        })
    }

    pub(super) fn on_rejected(&mut self, note: &Note, is_too_large: bool) {
        match *note {
            Note::Compare { scope, .. } => self.request(scope),
            Note::Digest { round, .. } if is_too_large => {
                self.on_scanned(Index(round), Err("it has too many tables".to_owned()), None);
            }
            _ => {}
        }
    }
}

impl Round {
    fn evaluate(&self, members: &BTreeSet<u64>) -> Comparison {
        let mut copies = Vec::new();
        let mut missing = BTreeMap::new();
        for &id in members {
            match self.digests.get(&id) {
                Some(Ok(tables)) => copies.push((NodeId(id), tables)),
                Some(Err(reason)) => drop(missing.insert(NodeId(id), reason.clone())),
                None => drop(missing.insert(NodeId(id), "it did not respond in time".to_owned())),
            }
        }
        let names: BTreeSet<&String> =
            copies.iter().flat_map(|(_, tables)| tables.keys()).collect();
        let mut differences = Vec::new();
        for &(node, own) in &copies {
            for &name in &names {
                let is_minority = |agrees: &dyn Fn(&Tables) -> bool| {
                    copies.iter().filter(|(_, tables)| agrees(tables)).count() * 2 <= copies.len()
                };
                let schema = |tables: &Tables| tables.get(name).map(|hash| hash.schema);
                if is_minority(&|tables| tables.get(name) == own.get(name)) {
                    let is_in_schema = is_minority(&|tables| schema(tables) == schema(own));
                    differences.push(Difference { node, table: name.clone(), is_in_schema });
                }
            }
        }
        Comparison { at: Index(self.id), differences, missing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::digest::TableHash;

    /// Compares the copies of the first members, of which each has one table with these rows.
    fn compare(comparisons: &mut Comparisons, round: u64, rows: &[u64]) -> usize {
        let tables = |rows| Ok([("a".to_owned(), TableHash { schema: 0, rows })].into());
        comparisons.on_compare(Index(round), Scope::Contents, false);
        comparisons.on_scanned(Index(round), tables(rows[0]), None);
        for (member, rows) in (1..).zip(rows) {
            comparisons.on_digest(round, member, tables(*rows));
        }
        comparisons.advance(Timestamp(0), 0);
        comparisons.advance(Timestamp(0) + DIGEST_TIMEOUT, 0);
        comparisons.differences().len()
    }

    #[test]
    fn absent_learners_do_not_keep_a_repaired_difference_reported() {
        let mut comparisons = Comparisons::new();
        comparisons.on_members((1..=6).collect());
        assert_eq!(compare(&mut comparisons, 1, &[7, 7, 8]), 1);
        assert_eq!(compare(&mut comparisons, 2, &[7, 7, 7]), 1);
        comparisons.learners = (4..=6).collect();
        assert_eq!(compare(&mut comparisons, 3, &[7, 7, 7]), 0);
    }
}
