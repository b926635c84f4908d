//! Scripted prefixes, which drive the real cores to the state where a search starts.

use kontiki_raft::{Body, NodeId};

use crate::{
    intern::Id,
    model::{Action, Model, State, position},
    node::{Event, IDS},
};

/// One step of a prefix. Writes are synced immediately, and no budget is consumed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// All messages in flight are lost. Then `candidate` times out until it wins with the vote of
    /// `voter`. Its first append requests stay in flight.
    Elect { candidate: NodeId, voter: NodeId },
    /// Every message is delivered once, until none is in flight.
    DeliverAll,
}

/// A candidate may need to step down and to learn the voter's term before it can win.
const TIMEOUTS_MAX: usize = 3;

pub(crate) fn run(
    model: &mut Model<'_>,
    mut state: State,
    steps: &[Step],
) -> Result<State, String> {
    for step in steps {
        match *step {
            Step::Elect { candidate, voter } => elect(model, &mut state, candidate, voter)?,
            Step::DeliverAll => deliver(model, &mut state, |_| true)?,
        }
    }
    Ok(state)
}

fn elect(
    model: &mut Model<'_>,
    state: &mut State,
    candidate: NodeId,
    voter: NodeId,
) -> Result<(), String> {
    let is_vote = |Action { node, event }: &Action| {
        let Event::Receive(_, message) = event else { return false };
        [candidate, voter].contains(&IDS[*node])
            && matches!(message.body, Body::RequestVote(_) | Body::RequestVoteReply(_))
    };
    for _ in 0..TIMEOUTS_MAX {
        state.network.clear();
        let timeout = model.action(candidate, Event::Timeout);
        perform(model, state, timeout)?;
        deliver(model, state, is_vote)?;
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
