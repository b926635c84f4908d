//! Formats a counterexample.

use std::collections::BTreeSet;

use kontiki_raft::{AppendResult, Body, Entry, Message};

use crate::{
    configurations::Configuration,
    intern::Id,
    model::{Action, Model, Outcome, State},
    node::{Event, IDS, Node},
    properties::{Content, Item},
};

struct Line {
    action: Id,
    /// The messages that this action was the first to send.
    sent: Vec<Id>,
    /// The node's new state, unless it panicked.
    node: Option<Id>,
    /// Whether the search took this action implicitly, because it only sends a response.
    is_implicit: bool,
}

/// Replays `path` from `start`, and describes each step and its result.
pub(crate) fn render(
    model: &mut Model<'_>,
    configuration: &Configuration,
    start: &State,
    path: &[Id],
) -> String {
    let mut text = String::new();
    for step in configuration.prefix {
        text += &format!("prefix: {step:?}\n");
    }
    for (id, node) in configuration.setup.ids().iter().zip(start.cluster.nodes()) {
        text += &format!("start: {id} is {}\n", describe_node(&model.nodes[node].0));
    }
    for (number, line) in (1..).zip(replay(model, start.clone(), path)) {
        let Action { node, event } = &model.actions[line.action];
        text += &format!("{number:3}. {} {}\n", IDS[*node], describe_event(event));
        if let Some(node) = line.node.filter(|_| !line.is_implicit) {
            text += &format!("       -> {}\n", describe_node(&model.nodes[node].0));
        }
    }
    text
}

/// Returns the steps of `path`, and the implicit deliveries that they depend on.
fn replay(model: &mut Model<'_>, mut state: State, path: &[Id]) -> Vec<Line> {
    let mut known: BTreeSet<Id> = state.network.iter().copied().collect();
    let mut lines = Vec::new();
    for &explicit in path {
        let mut actions = Vec::new();
        model.saturate(&mut state, |action| actions.push((action, true)));
        actions.push((explicit, false));
        for (action, is_implicit) in actions {
            let mut line = Line { action, sent: Vec::new(), node: None, is_implicit };
            let before = model.target(&state, action);
            if let Outcome::Stepped { node, sent } = &*model.outcome(before, action) {
                line.sent.extend(sent.iter().filter(|&&id| known.insert(id)));
                line.node = Some(*node);
            }
            lines.push(line);
        }
        if let Ok(Some(next)) = model.step(&state, (explicit, None)) {
            state = next;
        }
    }
    let mut needed = BTreeSet::new();
    lines.reverse();
    lines.retain(|line| {
        let is_needed = !line.is_implicit || line.sent.iter().any(|id| needed.contains(id));
        needed.extend(is_needed.then_some(line.action));
        is_needed
    });
    lines.reverse();
    lines
}

fn describe_event(event: &Event) -> String {
    match event {
        Event::Receive(from, message) => {
            format!("receives from {from} in term {}: {}", message.term, describe_message(message))
        }
        Event::ReceiveExtension(from, extension) => {
            format!("receives from {from} in term {}: {:?}", extension.term, extension.items)
        }
        Event::Read => "begins a read".to_owned(),
        Event::LeaseRead => "begins a lease read".to_owned(),
        Event::Transfer(id) => format!("transfers leadership to {id}"),
        Event::LoseVote => "restarts as corrupt, without its vote".to_owned(),
        Event::RollBack => "restarts from an older copy of its disk".to_owned(),
        Event::Sync => "syncs its oldest pending write".to_owned(),
        Event::Timeout => "times out".to_owned(),
        Event::Campaign => "campaigns".to_owned(),
        Event::Exited(id) => format!("receives an exit report for {id}"),
        Event::Heartbeat => "sends heartbeats".to_owned(),
        Event::Propose => "proposes a command".to_owned(),
        Event::Forward => "forwards a command".to_owned(),
        Event::ProposeExempt => "proposes an exempt command".to_owned(),
        Event::Promote(id) => format!("proposes to promote {id}"),
        Event::Remove(id) => format!("proposes to remove {id}"),
        Event::Quiesce => "quiesces".to_owned(),
        Event::Wake => "wakes".to_owned(),
        Event::Crash => "crashes and restarts".to_owned(),
    }
}

fn describe_message(message: &Message) -> String {
    match &message.body {
        Body::RequestVote(it) => {
            format!("{:?} request for term {}, last entry {}", it.kind, it.for_term, it.last)
        }
        Body::RequestVoteReply(it) => {
            let result = if it.granted { "granted" } else { "rejected" };
            format!("{:?} for term {} {result}", it.kind, it.for_term)
        }
        Body::AppendEntries(it) => {
            format!("append {} after {}, commit {}", describe_log(&it.entries), it.prev, it.commit)
        }
        Body::AppendEntriesReply(it) => match it.result {
            AppendResult::Match(index) => format!("durable match up to {index}"),
            AppendResult::Conflict { prev, hint } => format!("conflict at {prev}, hint {hint}"),
        },
        other => format!("{other:?}"),
    }
}

fn describe_node(node: &Node) -> String {
    let status = node.core.status();
    let vote = status.voted_for.map_or_else(|| "none".to_owned(), |id| id.to_string());
    let pending = if node.has_pending_write() { ", write pending" } else { "" };
    let (role, term, commit) = (status.soft_state.role, status.term(), status.commit_index);
    let log = describe_log(&node.log);
    format!("{role} in term {term}, vote {vote}, log {log}, commit {commit}{pending}")
}

fn describe_log(log: &[Entry]) -> String {
    let describe = |entry: &Entry| match Item::of(entry).content {
        Content::NoOp => format!("{entry}"),
        Content::Stripped => format!("{entry} stripped"),
        Content::Command { .. } => format!("{entry} command"),
        Content::Membership(voters) if voters.is_joint() => format!("{entry} joint"),
        Content::Membership(_) => format!("{entry} membership"),
    };
    format!("[{}]", log.iter().map(describe).collect::<Vec<_>>().join(", "))
}
