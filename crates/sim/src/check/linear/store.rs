//! Checks histories of an etcd store using the revisions in its responses.
//!
//! Every write gets the next revision, and every response carries the store's revision. This
//! determines the order: writes by revision, each followed by the reads at that revision. A single
//! pass checks that order against real time and replays it on a reference model.
//!
//! A write whose response was lost has no known revision. It either fills an unclaimed revision or
//! had no effect. The checker tries each possible candidate and backtracks.
//!
//! [`Store`] also works with the generic `search`, which does not derive the order
//! from revisions. That search is slower and serves as a test oracle for this checker.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::{Call, Model};

/// The search budget for lost responses. A valid history needs about one step per revision.
const STEPS_MAX: u64 = 1_000_000;

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a checker must handle every variant")]
pub enum Request {
    /// Sets the value of a key.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: String,
    },
    /// Deletes a key. Has no effect if the key does not exist.
    Delete {
        /// The key.
        key: String,
    },
    /// Applies all of `puts` at a single revision if the `mod_revision` of `guard` equals
    /// `unchanged_since`. Otherwise it has no effect.
    #[doc(alias = "compare-and-swap", alias = "Txn")]
    PutIf {
        /// The key to compare.
        guard: String,
        /// The expected `mod_revision`, or 0 if the key must not exist.
        unchanged_since: u64,
        /// The key-value pairs to write. Must be non-empty and contain no duplicate keys.
        puts: Vec<(String, String)>,
    },
    /// Reads the keys in `from..to` at the current revision, or only `from` if `to` is `None`.
    Range {
        /// The start of the range (inclusive).
        from: String,
        /// The end of the range (exclusive).
        to: Option<String>,
    },
}

impl Request {
    /// Creates a request that reads a single key.
    #[must_use]
    pub fn get(key: &str) -> Self {
        Self::Range { from: key.to_owned(), to: None }
    }

    /// The keys and values that it writes.
    fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        let (one, many) = match self {
            Self::Put { key, value } => (Some((key.as_str(), value.as_str())), &[][..]),
            Self::PutIf { puts, .. } => (None, puts.as_slice()),
            Self::Delete { .. } | Self::Range { .. } => (None, &[][..]),
        };
        one.into_iter().chain(many.iter().map(|(key, value)| (key.as_str(), value.as_str())))
    }

    /// The keys that it changes.
    fn changes(&self) -> impl Iterator<Item = &str> {
        let deleted = if let Self::Delete { key } = self { Some(key.as_str()) } else { None };
        self.pairs().map(|(key, _)| key).chain(deleted)
    }
}

/// A key-value pair returned by a range request.
#[doc(alias = "KeyValue")]
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::exhaustive_structs, reason = "callers construct histories")]
pub struct Found {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The revision at which the key was last modified.
    pub mod_revision: u64,
}

/// A response from the store.
#[doc(alias = "Response")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "callers construct histories")]
pub struct Answer {
    /// The revision in the response header. This is the revision of the write, or the store's
    /// current revision if nothing was modified.
    pub revision: u64,
    /// Whether the request modified the store.
    pub is_changed: bool,
    /// The results of a range request, sorted by key.
    pub found: Vec<Found>,
}

/// A request and its response, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "callers construct histories")]
pub struct Exchange {
    /// The request.
    pub request: Request,
    /// The response. Must be `None` if and only if the call has no end time.
    pub answer: Option<Answer>,
}

/// The value and `mod_revision` of each key.
type Keys = BTreeMap<String, (String, u64)>;

/// A reference model of the store. It supplies the initial state for [`check`] and implements
/// [`Model`] for the generic `search`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Store {
    revision: u64,
    keys: Keys,
}

impl Store {
    /// Creates an empty store at revision 1. As in etcd, the first write gets revision 2.
    #[must_use]
    pub const fn empty() -> Self {
        Self { revision: 1, keys: BTreeMap::new() }
    }

    /// Creates a store at `revision` that contains none of the keys used in the history.
    #[must_use]
    pub const fn at(revision: u64) -> Self {
        Self { revision, keys: BTreeMap::new() }
    }

    /// Executes a request and returns the expected response.
    pub fn apply(&mut self, request: &Request) -> Answer {
        let next = self.revision + 1;
        let mut found = Vec::new();
        let is_changed = match request {
            Request::Put { key, value } => {
                self.keys.insert(key.clone(), (value.clone(), next));
                true
            }
            Request::Delete { key } => self.keys.remove(key).is_some(),
            Request::PutIf { guard, unchanged_since, puts } => {
                let is_unchanged = self.mod_revision(guard) == *unchanged_since;
                for (key, value) in puts.iter().filter(|_| is_unchanged) {
                    self.keys.insert(key.clone(), (value.clone(), next));
                }
                is_unchanged
            }
            Request::Range { from, to } => {
                found = self.range(from, to.as_deref());
                false
            }
        };
        self.revision += u64::from(is_changed);
        Answer { revision: self.revision, is_changed, found }
    }

    fn mod_revision(&self, key: &str) -> u64 {
        self.keys.get(key).map_or(0, |(_, revision)| *revision)
    }

    fn range(&self, from: &str, to: Option<&str>) -> Vec<Found> {
        let found = |(key, (value, revision)): (&String, &(String, u64))| Found {
            key: key.clone(),
            value: value.clone(),
            mod_revision: *revision,
        };
        match to {
            None => self.keys.get_key_value(from).map(found).into_iter().collect(),
            Some(to) if from < to => {
                self.keys.range(from.to_owned()..to.to_owned()).map(found).collect()
            }
            Some(_) => Vec::new(),
        }
    }
}

impl Model for Store {
    type State = Self;
    type Action = Exchange;
    type Part = ();

    fn initial(&self) -> Self {
        self.clone()
    }

    fn step(&self, state: &Self, exchange: &Exchange) -> Option<Self> {
        let mut after = state.clone();
        let answer = after.apply(&exchange.request);
        exchange.answer.as_ref().is_none_or(|prefix| *prefix == answer).then_some(after)
    }

    fn is_read(&self, exchange: &Exchange) -> bool {
        let is_range = matches!(exchange.request, Request::Range { .. });
        is_range || exchange.answer.as_ref().is_some_and(|answer| !answer.is_changed)
    }

    /// The revision couples all keys.
    fn parts(&self, _: &Exchange) -> Vec<()> {
        vec![()]
    }
}

/// A report of a store history for which no valid order was found.
#[doc(alias = "NotLinearizable")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unexplained {
    /// The history is valid up to this revision.
    pub revision: u64,
    /// A description of the violation.
    pub what: &'static str,
    /// The operation that cannot be ordered next.
    pub stuck: Option<Call<Exchange>>,
    /// An operation that conflicts with `stuck`.
    pub because: Option<Call<Exchange>>,
    /// `false` if the search budget was exhausted, in which case the result is inconclusive.
    pub is_decided: bool,
}

impl fmt::Display for Unexplained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "the history is valid only up to revision {}: {}", self.revision, self.what)?;
        for (label, call) in [("invalid", &self.stuck), ("conflicts with", &self.because)] {
            if let Some(call) = call {
                writeln!(f, "  {label} {call:?}")?;
            }
        }
        Ok(())
    }
}

impl std::error::Error for Unexplained {}

/// Checks a history for linearizability, using its revisions to order the operations. `initial` is
/// the state of the store before the first operation.
///
/// # Errors
///
/// Returns the last valid revision and the operation that cannot be ordered after it.
pub fn check(initial: &Store, history: &[Call<Exchange>]) -> Result<(), Box<Unexplained>> {
    let mut by_revision = Ordered::new(initial, history)?;
    by_revision.explain(initial)
}

/// A history indexed by revision.
struct Ordered<'a> {
    history: &'a [Call<Exchange>],
    /// The acknowledged write at each revision.
    changes: BTreeMap<u64, usize>,
    /// Read-only operations, by the revision that they saw.
    reads: BTreeMap<u64, Vec<usize>>,
    /// Writes without a response, sorted by start time.
    unknown: Vec<usize>,
    last: u64,
    /// For each unclaimed revision, the key-value pairs that reads observed with that revision.
    seen: BTreeMap<u64, BTreeSet<(&'a str, &'a str)>>,
    limits: Limits<'a>,
    steps_left: u64,
    furthest: Option<Box<Unexplained>>,
}

/// Constraints on the revisions of changes without a response. An outage leaves hundreds of those,
/// and a wrong choice among them may only show much later.
#[derive(Default)]
struct Limits<'a> {
    /// The earliest response with this revision or a later one.
    first_end: BTreeMap<u64, u64>,
    /// For each key, the revisions at which it was observed and its `mod_revision` at each.
    known: BTreeMap<&'a str, BTreeMap<u64, u64>>,
    /// Writes whose revision is determined, because a read observed a value that no other write
    /// could have produced.
    pinned: BTreeMap<usize, u64>,
}

impl<'a> Limits<'a> {
    fn of(initial: &Store, history: &'a [Call<Exchange>]) -> Self {
        let mut limits = Self::default();
        let mut writers: BTreeMap<(&str, &str), Vec<usize>> = BTreeMap::new();
        for (at, call) in history.iter().enumerate() {
            for pair in call.action.request.pairs() {
                writers.entry(pair).or_default().push(at);
            }
            let Some(answer) = &call.action.answer else { continue };
            if let Some(end) = call.end {
                let first = limits.first_end.entry(answer.revision).or_insert(end);
                *first = end.min(*first);
            }
            for found in &answer.found {
                limits.know(&found.key, answer.revision, found.mod_revision);
            }
            if answer.is_changed {
                limits.know_guard(&call.action.request, answer.revision);
            }
        }
        let mut first = u64::MAX;
        for end in limits.first_end.values_mut().rev() {
            first = first.min(*end);
            *end = first;
        }
        for found in
            history.iter().filter_map(|call| call.action.answer.as_ref()).flat_map(|a| &a.found)
        {
            let writers = writers.get(&(found.key.as_str(), found.value.as_str()));
            if let Some(&[at]) = writers.map(Vec::as_slice)
                && history[at].action.answer.is_none()
                && initial.revision < found.mod_revision
            {
                limits.pinned.insert(at, found.mod_revision);
                limits.know_guard(&history[at].action.request, found.mod_revision);
            }
        }
        limits
    }

    fn know(&mut self, key: &'a str, revision: u64, mod_revision: u64) {
        self.known.entry(key).or_default().insert(revision, mod_revision);
    }

    /// Records what the write at this revision implies about the key that it compared.
    fn know_guard(&mut self, request: &'a Request, revision: u64) {
        if let Request::PutIf { guard, unchanged_since: since @ 1.., .. } = request {
            self.know(guard, revision.saturating_sub(1), *since);
        }
    }

    /// Whether a write without a response can have this revision, regardless of the writes before
    /// it.
    fn allow(&self, at: usize, call: &Call<Exchange>, revision: u64) -> bool {
        let first_end = self.first_end.range(revision..).next();
        let is_begun = first_end.is_none_or(|(_, &end)| call.start <= end);
        let is_elsewhere = self.pinned.get(&at).is_some_and(|&pinned| pinned != revision);
        // If a key has an older `mod_revision` at a later revision, this revision did not modify
        // it.
        let is_untouched = |key: &str| {
            let next = self.known.get(key).and_then(|known| known.range(revision..).next());
            next.is_some_and(|(_, &mod_revision)| mod_revision < revision)
        };
        is_begun && !is_elsewhere && !call.action.request.changes().any(is_untouched)
    }
}

/// A partial linearization.
#[derive(Clone)]
struct Prefix {
    store: Store,
    used: Vec<bool>,
    /// The linearized operation that was invoked last.
    latest: Option<usize>,
}

impl<'a> Ordered<'a> {
    fn new(initial: &Store, history: &'a [Call<Exchange>]) -> Result<Self, Box<Unexplained>> {
        let mut all = Self {
            history,
            changes: BTreeMap::new(),
            reads: BTreeMap::new(),
            unknown: Vec::new(),
            last: initial.revision,
            seen: BTreeMap::new(),
            limits: Limits::of(initial, history),
            steps_left: STEPS_MAX,
            furthest: None,
        };
        for (at, call) in history.iter().enumerate() {
            let Some(answer) = &call.action.answer else {
                if !matches!(call.action.request, Request::Range { .. }) {
                    all.unknown.push(at);
                }
                continue;
            };
            all.last = all.last.max(answer.revision);
            for found in &answer.found {
                all.last = all.last.max(found.mod_revision);
                let pairs = all.seen.entry(found.mod_revision).or_default();
                pairs.insert((&found.key, &found.value));
            }
            if !answer.is_changed {
                all.reads.entry(answer.revision).or_default().push(at);
            } else if let Some(other) = all.changes.insert(answer.revision, at) {
                let what = "two writes have the same revision";
                return Err(all.unexplained(initial.revision, what, Some(at), Some(other)));
            }
        }
        all.unknown.sort_by_key(|&at| history[at].start);
        let early = all.changes.range(..=initial.revision).map(|(_, &at)| at).next();
        let before = all.reads.range(..initial.revision).map(|(_, reads)| reads[0]).next();
        if let Some(at) = early.or(before) {
            let what = "a response has a revision older than the initial state";
            return Err(all.unexplained(initial.revision, what, Some(at), None));
        }
        Ok(all)
    }

    fn unexplained(
        &self,
        revision: u64,
        what: &'static str,
        stuck: Option<usize>,
        because: Option<usize>,
    ) -> Box<Unexplained> {
        let call = |at: usize| self.history[at].clone();
        let (stuck, because) = (stuck.map(call), because.map(call));
        Box::new(Unexplained { revision, what, stuck, because, is_decided: true })
    }

    fn explain(&mut self, initial: &Store) -> Result<(), Box<Unexplained>> {
        let start =
            Prefix { store: initial.clone(), used: vec![false; self.unknown.len()], latest: None };
        // The stack of alternatives.
        let mut open = vec![self.linearize_reads(start)?];
        let mut visited = BTreeSet::new();
        while let Some(prefix) = open.pop() {
            if prefix.store.revision == self.last {
                return Ok(());
            }
            let Some(fewer) = self.steps_left.checked_sub(1) else {
                let what = "the search budget was exhausted";
                let mut undecided = self.unexplained(prefix.store.revision, what, None, None);
                undecided.is_decided = false;
                return Err(undecided);
            };
            self.steps_left = fewer;
            let is_given = self.changes.contains_key(&(prefix.store.revision + 1));
            for next in self.next(&prefix).into_iter().rev() {
                // The remaining search depends only on this state. A state can only repeat after a
                // choice point.
                if is_given
                    || visited.insert((next.store.clone(), next.used.clone(), self.start_of(&next)))
                {
                    open.push(next);
                }
            }
        }
        Err(self.furthest.take().unwrap_or_else(|| {
            self.unexplained(initial.revision, "no valid order exists", None, None)
        }))
    }

    fn start_of(&self, prefix: &Prefix) -> Option<u64> {
        prefix.latest.map(|at| self.history[at].start)
    }

    /// The candidates for the next revision, each with the reads that follow it.
    fn next(&mut self, prefix: &Prefix) -> Vec<Prefix> {
        let revision = prefix.store.revision + 1;
        if let Some(&at) = self.changes.get(&revision) {
            let prefix =
                self.linearize(prefix.clone(), at).and_then(|prefix| self.linearize_reads(prefix));
            return prefix.map_err(|unexplained| self.note(unexplained)).into_iter().collect();
        }
        let seen = self.seen.get(&revision).cloned().unwrap_or_default();
        let mut all = Vec::new();
        let mut refused = None;
        for (number, at) in self.unknown.clone().into_iter().enumerate() {
            if prefix.used[number]
                || !self.limits.allow(at, &self.history[at], revision)
                || !seen.iter().all(|&pair| self.writes(at, pair))
            {
                continue;
            }
            let mut next = prefix.clone();
            next.used[number] = true;
            match self.linearize(next, at).and_then(|next| self.linearize_reads(next)) {
                Ok(next) => all.push(next),
                Err(unexplained) => refused = Some(unexplained),
            }
        }
        if all.is_empty() {
            let what = "no request could have produced the next revision";
            let lost = refused.unwrap_or_else(|| self.unexplained(revision - 1, what, None, None));
            self.note(lost);
        }
        all
    }

    /// Whether an operation writes this pair.
    fn writes(&self, at: usize, pair: (&str, &str)) -> bool {
        self.history[at].action.request.pairs().any(|written| written == pair)
    }

    fn note(&mut self, unexplained: Box<Unexplained>) {
        let best = self.furthest.as_ref().map(|best| best.revision);
        if best.is_none_or(|revision| revision < unexplained.revision) {
            self.furthest = Some(unexplained);
        }
    }

    /// Linearizes one operation.
    fn linearize(&self, mut prefix: Prefix, at: usize) -> Result<Prefix, Box<Unexplained>> {
        let (call, before) = (&self.history[at], prefix.store.revision);
        if let (Some(end), Some(latest)) = (call.end, prefix.latest)
            && end < self.history[latest].start
        {
            let what = "an operation completed before one with an earlier revision was invoked";
            return Err(self.unexplained(before, what, Some(at), Some(latest)));
        }
        let answer = prefix.store.apply(&call.action.request);
        let is_right = match &call.action.answer {
            Some(prefix) => *prefix == answer,
            // An operation that modifies nothing does not create a revision.
            None => answer.is_changed,
        };
        if !is_right {
            return Err(self.unexplained(
                before,
                "a response does not match the reference model",
                Some(at),
                None,
            ));
        }
        if prefix.latest.is_none_or(|latest| self.history[latest].start < call.start) {
            prefix.latest = Some(at);
        }
        Ok(prefix)
    }

    /// Linearizes the reads at this revision. Their order is irrelevant.
    fn linearize_reads(&self, mut prefix: Prefix) -> Result<Prefix, Box<Unexplained>> {
        let reads = self.reads.get(&prefix.store.revision).map_or(&[][..], Vec::as_slice);
        let latest = prefix.latest;
        let mut last = latest;
        for &at in reads {
            prefix.latest = latest;
            prefix = self.linearize(prefix, at)?;
            let start = |at: usize| self.history[at].start;
            if prefix.latest.map(start) > last.map(start) {
                last = prefix.latest;
            }
        }
        prefix.latest = last;
        Ok(prefix)
    }
}
