//! Scripted prefixes, which drive the real cores to the state where a search starts.

use kontiki_raft::{Body, NodeId};

use crate::{
    intern::Id,
    model::{Action, Model, State, position},
    node::{Event, IDS},
};

/// One step of a prefix. No budget is consumed, and writes are normally synced immediately.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// All messages in flight are lost. Then `candidate` times out until it wins with the vote of
    /// `voter`. Its first append requests stay in flight.
    Elect { candidate: NodeId, voter: NodeId },
    /// Every message is delivered once, until none is in flight.
    DeliverAll,
    /// The messages in flight from the first node to the second are delivered once.
    Deliver(NodeId, NodeId),
    /// The messages in flight to this node are duplicated. The copies are in flight after the prefix.
    Duplicate(NodeId),
    /// An event occurs at a node.
    Perform(NodeId, Event),
    /// The same, but the node does not sync the resulting writes.
    PerformUnsynced(NodeId, Event),
    /// The vote requests and responses in flight are lost.
    LoseVotes,
    /// All messages in flight are lost.
    LoseAll,
}

/// A candidate may need to step down and to learn the voter's term before it can win.
const TIMEOUTS_MAX: usize = 3;

pub(crate) fn run(
    model: &mut Model<'_>,
    mut state: State,
    steps: &[Step],
) -> Result<State, String> {
    let mut duplicates = Vec::new();
    for step in steps {
        match *step {
            Step::Duplicate(to) => {
                let in_flight = state.network.iter().copied();
                duplicates.extend(in_flight.filter(|&id| IDS[model.actions[id].node] == to));
            }
            Step::Elect { candidate, voter } => elect(model, &mut state, candidate, voter)?,
            Step::DeliverAll => deliver(model, &mut state, |_| true)?,
            Step::Deliver(from, to) => deliver(model, &mut state, |action| {
                IDS[action.node] == to
                    && matches!(
                     action.event,
                     Event::Receive(id, _) | Event::ReceiveExtension(id, _) if id == from
                    )
            })?,
            Step::Perform(id, ref event) => {
                let action = model.action(id, event.clone());
                perform(model, &mut state, action)?;
            }
            Step::PerformUnsynced(id, ref event) => {
                let action = model.action(id, event.clone());
                state = model.step(&state, (action, None))?.ok_or("the event has no effect")?;
            }
            Step::LoseAll => state.network.clear(),
            Step::LoseVotes => state.network.retain(|&id| !is_vote(&model.actions[id])),
        }
    }
    state.network.extend(duplicates);
    state.network.sort_unstable();
    state.network.dedup();
    Ok(state)
}

fn elect(
    model: &mut Model<'_>,
    state: &mut State,
    candidate: NodeId,
    voter: NodeId,
) -> Result<(), String> {
    let is_selected = |it: &Action| is_vote(it) && [candidate, voter].contains(&IDS[it.node]);
    for _ in 0..TIMEOUTS_MAX {
        state.network.clear();
        let timeout = model.action(candidate, Event::Timeout);
        perform(model, state, timeout)?;
        deliver(model, state, is_selected)?;
        if model.view(state.cluster.nodes()[position(candidate)]).is_leader {
            state.network.retain(|&id| {
                let Event::Receive(_, message) = &model.actions[id].event else { return false };
                matches!(message.body, Body::AppendEntries(_))
            });
            return Ok(());
        }
    }
    Err(format!("{candidate} was not elected"))
}

fn is_vote(action: &Action) -> bool {
    let Event::Receive(_, message) = &action.event else { return false };
    matches!(message.body, Body::RequestVote(_) | Body::RequestVoteReply(_))
}

fn deliver(
    model: &mut Model<'_>,
    state: &mut State,
    is_selected: impl Fn(&Action) -> bool,
) -> Result<(), String> {
    while let Some(next) = state.network.iter().position(|&id| is_selected(&model.actions[id])) {
        let action = state.network.remove(next);
        perform(model, state, action)?;
    }
    Ok(())
}

/// Performs `action` and syncs the resulting writes.
fn perform(model: &mut Model<'_>, state: &mut State, mut action: Id) -> Result<(), String> {
    let sync = model.action(IDS[model.actions[action].node], Event::Sync);
    while let Some(next) = model.step(state, (action, None))? {
        *state = next;
        action = sync;
    }
    Ok(())
}
