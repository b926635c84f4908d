//! Breadth-first search with subsumption.
//!
//! A state is skipped if a visited state has the same nodes and history, a superset of its messages
//! and at least its remaining budgets. A delivery that only produces a response happens immediately.
//! Both optimizations preserve all reachable node states.
//!
//! `stateright` compares states only for equality, so it would visit up to five times as many.

use std::fmt;

use crate::{
    configurations::Configuration,
    intern::{FastMap, Id},
    model::{Choice, Cluster, Model, State},
    prefix,
    properties::Goal,
    trace,
};

/// The size of a completely explored state space.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) states: usize,
    /// The distinct states if the network and the budgets are ignored.
    pub(crate) clusters: usize,
    pub(crate) transitions: u64,
    pub(crate) depth: usize,
}

#[derive(Debug)]
pub(crate) enum Failure {
    Violation { property: String, trace: String },
    Prefix(String),
    Unreachable(Vec<Goal>),
    TooManyStates(usize),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Violation { property, trace } => write!(f, "{trace}violation: {property}"),
            Self::Prefix(cause) => write!(f, "error: the scripted prefix failed: {cause}"),
            Self::Unreachable(goals) => write!(f, "error: no state satisfies {goals:?}"),
            Self::TooManyStates(limit) => {
                write!(f, "error: more than {limit} states; reduce the bounds")
            }
        }
    }
}

struct Visited {
    state: State,
    /// The predecessor's position, and the action that led here.
    origin: Option<(usize, Id)>,
    /// Whether another state at the same depth subsumes this one.
    is_redundant: bool,
}

/// The visited states in breadth-first order.
#[derive(Default)]
struct Graph {
    visited: Vec<Visited>,
    /// The signatures and positions of the maximal states for each cluster.
    maximal: FastMap<Cluster, Vec<(u64, usize)>>,
}

/// Whether `larger` enables every execution of `smaller`, given that their clusters are equal.
fn subsumes(larger: &State, smaller: &State) -> bool {
    let mut messages = larger.network.iter();
    larger.budgets.iter().zip(smaller.budgets).all(|(&more, less)| less <= more)
        && smaller.network.iter().all(|id| messages.find(|other| id <= *other) == Some(id))
}

impl Graph {
    /// A Bloom filter of the network, which rules out most subset tests.
    fn signature(state: &State) -> u64 {
        state.network.iter().fold(0, |bits, id| bits | 1 << (id % 64))
    }

    fn is_subsumed(&self, state: &State) -> bool {
        let signature = Self::signature(state);
        self.maximal.get(&state.cluster).into_iter().flatten().any(|&(bits, position)| {
            signature & !bits == 0 && subsumes(&self.visited[position].state, state)
        })
    }

    /// Adds a state to the level that starts at position `level`. Subsumed states of earlier levels
    /// are still expanded, which keeps traces shortest.
    fn insert(&mut self, state: State, origin: Option<(usize, Id)>, level: usize) {
        let signature = Self::signature(&state);
        let maximal = self.maximal.entry(state.cluster).or_insert_with(|| Vec::with_capacity(1));
        maximal.retain(|&(bits, position)| {
            let other = &mut self.visited[position];
            let is_subsumed = bits & !signature == 0 && subsumes(&state, &other.state);
            other.is_redundant |= is_subsumed && level <= position;
            !is_subsumed
        });
        maximal.push((signature, self.visited.len()));
        self.visited.push(Visited { state, origin, is_redundant: false });
    }

    /// The actions that lead to the state at `position`, followed by `last`.
    fn path(&self, mut position: usize, (last, _): Choice) -> Vec<Id> {
        let mut path = vec![last];
        while let Some((parent, action)) = self.visited[position].origin {
            path.push(action);
            position = parent;
        }
        path.reverse();
        path
    }
}

/// Explores all states of `configuration`, or fails after `states_max` states.
pub(crate) fn check(configuration: &Configuration, states_max: usize) -> Result<Summary, Failure> {
    let (mut model, new) = Model::new(configuration);
    let start = prefix::run(&mut model, new, configuration.prefix).map_err(Failure::Prefix)?;
    model.start_search();
    let mut graph = Graph::default();
    let mut first = start.clone();
    model.saturate(&mut first, drop);
    graph.insert(first, None, 0);
    let (mut level, mut depth, mut transitions) = (0..1, 0, 0);
    loop {
        for position in level.clone() {
            if graph.visited[position].is_redundant {
                continue;
            }
            let state = graph.visited[position].state.clone();
            for choice in model.choices(&state) {
                let next = model.step(&state, choice).map_err(|property| {
                    let path = graph.path(position, choice);
                    let trace = trace::render(&mut model, configuration, &start, &path);
                    Failure::Violation { property, trace }
                })?;
                let Some(mut next) = next else { continue };
                transitions += 1;
                // Visited states are saturated, so saturation cannot change this test's result.
                if !graph.is_subsumed(&next) {
                    model.saturate(&mut next, drop);
                    next.network.shrink_to_fit();
                    graph.insert(next, Some((position, choice.0)), level.end);
                }
            }
            if states_max < graph.visited.len() {
                return Err(Failure::TooManyStates(states_max));
            }
        }
        level = level.end..graph.visited.len();
        if level.is_empty() {
            break;
        }
        depth += 1;
    }
    if !model.open_goals.is_empty() {
        return Err(Failure::Unreachable(model.open_goals));
    }
    Ok(Summary { states: graph.visited.len(), clusters: graph.maximal.len(), transitions, depth })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::{
        configurations::STABLE,
        node::{Event, IDS},
    };

    const SMALL: Configuration = Configuration {
        name: "small",
        prefix: &[],
        budgets: &[(1, Event::Timeout, &[IDS[0]])],
        deferred_sync: &[],
        term_max: 1,
        appends_max: 2,
        goals: &[Goal::Commit],
        ..crate::configurations::BASE
    };

    /// Counts the cluster states without subsumption and saturation.
    fn count_clusters(configuration: &Configuration) -> usize {
        let (mut model, new) = Model::new(configuration);
        let start = prefix::run(&mut model, new, configuration.prefix).unwrap();
        model.start_search();
        let (mut stack, mut seen, mut clusters) = (vec![start], HashSet::new(), HashSet::new());
        while let Some(state) = stack.pop() {
            if seen.insert((state.cluster, state.budgets, state.network.clone())) {
                clusters.insert(state.cluster);
                for choice in model.choices(&state) {
                    stack.extend(model.step(&state, choice).unwrap());
                }
            }
        }
        clusters.len()
    }

    #[test]
    fn subsumption_and_saturation_lose_no_cluster_state() {
        // Rejections saturate the network.
        let election = Configuration {
            budgets: &[(1, Event::Timeout, &[IDS[0]]), (1, Event::Timeout, &[IDS[2]])],
            ..SMALL
        };
        // Equal clusters have different networks.
        let replication = Configuration {
            prefix: STABLE,
            budgets: &[(2, Event::Propose, &[IDS[0]])],
            appends_max: 6,
            ..SMALL
        };
        for configuration in [election, replication] {
            let summary = check(&configuration, usize::MAX).unwrap();
            assert_eq!(summary.clusters, count_clusters(&configuration));
        }
    }

    #[test]
    fn a_vacuous_model_fails() {
        let failure = check(&Configuration { appends_max: 0, ..SMALL }, usize::MAX).unwrap_err();
        assert_eq!(failure.to_string(), "error: no state satisfies [Commit]");
    }

    #[test]
    fn an_incomplete_search_fails() {
        assert!(matches!(check(&SMALL, 10), Err(Failure::TooManyStates(10))));
    }
}
