//! The Wing and Gong linearizability search with Lowe's memoization, for any model.
//!
//! Calls and returns form a doubly linked list in time order. A candidate is lifted out of the
//! list, and put back on backtracking. Each pair of linearized set and state is visited once. That
//! set differs from the set of all invoked operations only within the window of overlapping ones,
//! so only the window is memoized. A long history therefore costs no more than its parts.
//!
//! An operation without a response may take effect at any time after its call, or never.

use std::collections::{BTreeMap, BTreeSet};

/// The sequential specification of the system under test.
pub trait Model {
    /// The model's state. Memoization compares entire states, so hash collisions cannot hide an
    /// order.
    type State: Clone + Ord;
    /// A request and its response, if any.
    type Action;
    /// The unit by which the history is partitioned, such as a key.
    type Part: Clone + Ord;

    /// Returns the initial state.
    fn initial(&self) -> Self::State;

    /// The state after the action, or `None` if its response is invalid in this state.
    fn step(&self, state: &Self::State, action: &Self::Action) -> Option<Self::State>;

    /// Returns `true` if the action never modifies the state.
    fn is_read(&self, action: &Self::Action) -> bool;

    /// Returns the parts that an action accesses. Actions that share a part, directly or
    /// transitively, are checked together. Disjoint groups are checked separately, which is sound
    /// because linearizability is a local property.
    fn parts(&self, action: &Self::Action) -> Vec<Self::Part>;
}

/// An operation in a history.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "callers construct histories")]
pub struct Call<A> {
    /// The request and its response.
    pub action: A,
    /// The invocation time. All operations must use the same clock.
    pub start: u64,
    /// The response time, or `None` if the outcome is unknown.
    pub end: Option<u64>,
}

/// The result of a [`search`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "the set of results is complete")]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists.
    NotLinearizable(Stuck),
    /// The search budget was exhausted, so the result is inconclusive.
    Undecided,
}

/// The furthest point that the search reached. Operations are identified by their index in the
/// history.
#[doc(alias = "counterexample")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stuck {
    /// The longest order that was found.
    pub ordered: Vec<usize>,
    /// The completed operation that must come next but is invalid there.
    pub at: usize,
    /// Concurrent operations. Ordering them first does not make `at` valid.
    pub open: Vec<usize>,
}

/// Searches for an order that respects real time and produces every observed response.
///
/// `steps_max` limits the total number of operations tried across all parts.
#[must_use]
pub fn search<M: Model>(model: &M, history: &[Call<M::Action>], steps_max: u64) -> Verdict {
    let mut steps_left = steps_max;
    for component in components(model, history) {
        let calls: Vec<&Call<M::Action>> = component.iter().map(|&at| &history[at]).collect();
        let found = Search::new(model, &calls).run(&mut steps_left);
        match found {
            Verdict::Linearizable => {}
            Verdict::NotLinearizable(Stuck { ordered, at, open }) => {
                let places = |ats: Vec<usize>| ats.into_iter().map(|at| component[at]).collect();
                return Verdict::NotLinearizable(Stuck {
                    ordered: places(ordered),
                    at: component[at],
                    open: places(open),
                });
            }
            Verdict::Undecided => return Verdict::Undecided,
        }
    }
    Verdict::Linearizable
}

/// Groups a history by the parts that its actions share.
fn components<M: Model>(model: &M, history: &[Call<M::Action>]) -> Vec<Vec<usize>> {
    fn root(parents: &mut [usize], mut at: usize) -> usize {
        while parents[at] != at {
            parents[at] = parents[parents[at]];
            at = parents[at];
        }
        at
    }
    let mut parents: Vec<usize> = (0..history.len()).collect();
    let mut first_of: BTreeMap<M::Part, usize> = BTreeMap::new();
    for (at, call) in history.iter().enumerate() {
        for part in model.parts(&call.action) {
            let other = *first_of.entry(part).or_insert(at);
            let (one, other) = (root(&mut parents, at), root(&mut parents, other));
            parents[one.max(other)] = one.min(other);
        }
    }
    let mut groups: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for at in 0..history.len() {
        groups.entry(root(&mut parents, at)).or_default().push(at);
    }
    groups.into_values().collect()
}

/// A linearized operation.
struct Taken<S> {
    at: usize,
    /// The state before the operation.
    former: S,
    /// Whether this is a choice point for backtracking.
    is_choice: bool,
}

struct Search<'a, M: Model> {
    model: &'a M,
    calls: &'a [&'a Call<M::Action>],
    /// Operations are renumbered: completed ones by start time, then the rest.
    place: Vec<usize>,
    answered: usize,
    /// The start times of completed operations, sorted.
    starts: Vec<u64>,
    /// Which operation each link belongs to. Link 0 is the head.
    operation: Vec<usize>,
    is_return: Vec<bool>,
    next: Vec<usize>,
    prev: Vec<usize>,
    /// The links of the call and of the return of each operation; 0 if there is no return.
    links: Vec<(usize, usize)>,
    /// One bit per operation, set if it is linearized.
    done: Vec<u64>,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, calls: &'a [&'a Call<M::Action>]) -> Self {
        let mut place: Vec<usize> = (0..calls.len()).collect();
        place.sort_by_key(|&at| (calls[at].end.is_none(), calls[at].start, at));
        let answered = calls.iter().filter(|call| call.end.is_some()).count();
        // At the same instant calls come first, so adjacent operations may overlap.
        let mut events: Vec<(u64, bool, usize)> = Vec::new();
        for (number, &at) in place.iter().enumerate() {
            let Call { start, end, .. } = *calls[at];
            events.push((start, false, number));
            events.extend(end.map(|end| (end.max(start), true, number)));
        }
        events.sort_unstable();
        let count = events.len() + 1;
        let mut links = vec![(0, 0); place.len()];
        let (mut operation, mut is_return) = (vec![usize::MAX], vec![false]);
        for (link, &(_, is_end, number)) in (1..).zip(&events) {
            operation.push(number);
            is_return.push(is_end);
            if is_end {
                links[number].1 = link;
            } else {
                links[number].0 = link;
            }
        }
        Self {
            model,
            calls,
            starts: place[..answered].iter().map(|&at| calls[at].start).collect(),
            done: vec![0; place.len().div_ceil(64)],
            place,
            answered,
            operation,
            is_return,
            next: (1..=count).map(|link| link % count).collect(),
            prev: (0..count).map(|link| (link + count - 1) % count).collect(),
            links,
        }
    }

    fn call(&self, number: usize) -> &Call<M::Action> {
        self.calls[self.place[number]]
    }

    fn lift(&mut self, number: usize) {
        let (call, back) = self.links[number];
        for link in [call, back] {
            if link != 0 {
                let (prev, next) = (self.prev[link], self.next[link]);
                self.next[prev] = next;
                self.prev[next] = prev;
            }
        }
        self.done[number / 64] |= 1 << (number % 64);
    }

    /// The reverse of [`lift`](Self::lift), in reverse order.
    fn unlift(&mut self, number: usize) {
        let (call, back) = self.links[number];
        for link in [back, call] {
            if link != 0 {
                let (prev, next) = (self.prev[link], self.next[link]);
                self.next[prev] = link;
                self.prev[next] = link;
            }
        }
        self.done[number / 64] &= !(1 << (number % 64));
    }

    fn run(&mut self, steps_left: &mut u64) -> Verdict {
        let mut state = self.model.initial();
        let mut visited: BTreeSet<(Vec<u64>, M::State)> = BTreeSet::new();
        let mut stack: Vec<Taken<M::State>> = Vec::new();
        let mut left = self.answered;
        let mut furthest: Option<Stuck> = None;
        let mut link = self.next[0];
        while 0 < left {
            let Some(fewer) = steps_left.checked_sub(1) else { return Verdict::Undecided };
            *steps_left = fewer;
            if let Some((number, after, is_choice)) = self.candidate(&mut link, &state) {
                self.lift(number);
                if is_choice && !visited.insert((self.window(), after.clone())) {
                    self.unlift(number);
                    link = self.next[link];
                    continue;
                }
                left -= usize::from(number < self.answered);
                stack.push(Taken { at: number, former: state, is_choice });
                state = after;
                link = self.next[0];
                continue;
            }
            // An unlinearized operation has returned: backtrack.
            if furthest.as_ref().is_none_or(|stuck| stuck.ordered.len() <= stack.len()) {
                furthest = Some(self.stuck(link, &stack));
            }
            loop {
                let Some(Taken { at, former, is_choice }) = stack.pop() else {
                    return Verdict::NotLinearizable(furthest.unwrap_or_default());
                };
                state = former;
                self.unlift(at);
                left += usize::from(at < self.answered);
                if is_choice {
                    link = self.next[self.links[at].0];
                    break;
                }
            }
        }
        Verdict::Linearizable
    }

    /// Finds the next candidate from `link` on, and leaves `link` at it or at the end.
    ///
    /// A valid read can be linearized at once without excluding any order. Only operations that
    /// change the state are choice points.
    fn candidate(&self, link: &mut usize, state: &M::State) -> Option<(usize, M::State, bool)> {
        let is_read = |number: usize| self.model.is_read(&self.call(number).action);
        let after = |number: usize| self.model.step(state, &self.call(number).action);
        let mut at = self.next[0];
        while *link == self.next[0] && at != 0 && !self.is_return[at] {
            let number = self.operation[at];
            if number < self.answered && is_read(number) && after(number).is_some() {
                return Some((number, state.clone(), false));
            }
            at = self.next[at];
        }
        while *link != 0 && !self.is_return[*link] {
            let number = self.operation[*link];
            let is_choice =
                |after: &M::State| !is_read(number) && (number < self.answered || after != state);
            if let Some(after) = after(number).filter(is_choice) {
                return Some((number, after, true));
            }
            *link = self.next[*link];
        }
        None
    }

    /// A compact form of the linearized set: the first completed operation that is not in it, the
    /// bits from there on, and the bits of operations without a response.
    fn window(&self) -> Vec<u64> {
        let mut first = self.next[0];
        while first != 0 && self.answered <= self.operation[first] {
            first = self.next[first];
        }
        // The first link is never a return, because its call precedes it.
        let number = if first == 0 { self.answered } else { self.operation[first] };
        let mut window = vec![u64::try_from(number).unwrap_or(u64::MAX)];
        if number < self.answered {
            let end = self.call(number).end.unwrap_or(u64::MAX).max(self.call(number).start);
            let last = self.starts.partition_point(|&start| start <= end);
            window.extend(&self.done[number / 64..last.div_ceil(64)]);
            window[1] &= !0 << (number % 64);
        }
        window.extend(&self.done[self.answered / 64..]);
        window
    }

    fn stuck(&self, link: usize, stack: &[Taken<M::State>]) -> Stuck {
        let mut open = Vec::new();
        let at = self.operation.get(link).copied().filter(|_| link != 0);
        let mut called = self.next[0];
        while called != link && called != 0 {
            open.push(self.operation[called]);
            called = self.next[called];
        }
        let at = at.or_else(|| open.first().copied()).unwrap_or_default();
        open.retain(|&other| other != at);
        Stuck {
            ordered: stack.iter().map(|taken| self.place[taken.at]).collect(),
            at: self.place[at],
            open: open.into_iter().map(|number| self.place[number]).collect(),
        }
    }
}
