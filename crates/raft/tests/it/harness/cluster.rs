//! A manually driven cluster of cores, with simulated links and disks.

use std::{collections::BTreeMap, error::Error, fmt::Write as _, sync::Arc, time::Duration};

use kontiki_raft::{
    Apply, Body, ChangeSet, Config, Contradiction, Effects, Entry, EntryId, HardState, Index,
    Input, Membership, Message, NodeId, Options, Outbound, Payload, ProposalId, ProposalOutcome,
    RaftCore, ReadOutcome, Reporting, Role, Round, Session, SoftState, Term, Timestamp,
    Unavailable, WriteTicket,
};

use super::{
    checks::Checks,
    command::{Link, Log, Pace},
    disk::Disk,
    network::{Network, Parcel},
    print,
};
use crate::log_model::Image;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// One node and its simulated driver.
#[derive(Debug)]
pub(crate) struct Node {
    config: Config,
    /// `None` while the node is down.
    pub(crate) core: Option<RaftCore>,
    pub(crate) disk: Disk,
    /// A backup of the disk and of the applied index.
    pub(crate) backup: Option<(Image, Index)>,
    pub(crate) disk_pace: Pace,
    /// Whether a probe is waiting for the slow disk.
    pub(crate) is_probing: bool,
    /// The latest request for health reports.
    pub(crate) report_request: Option<Round>,
    pub(crate) machine_pace: Pace,
    pub(crate) cannot_read_back: Option<Unavailable>,
    pub(crate) read_back_pace: Pace,
    /// Pending reads of uncached entries.
    reads: Vec<Outbound>,
    /// The last index dispatched to the state machine.
    pub(crate) dispatched: Index,
    /// The last index that the state machine has applied.
    pub(crate) applied: Index,
    /// The soft state last printed.
    printed: SoftState,
    /// The contradiction last printed.
    contradiction: Option<Contradiction>,
    /// Whether the initial membership, which is not printed, has been emitted.
    has_emitted_membership: bool,
}

/// The complete state of a script's cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) now: Timestamp,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) network: Network,
    pub(crate) genesis: Arc<Membership>,
    pub(crate) is_machine_durable: bool,
    pub(crate) witnesses: Vec<NodeId>,
    pub(crate) allows_fast_failover: bool,
    pub(crate) requires_two_copies: bool,
    /// The nodes that are started without that requirement.
    pub(crate) without_two_copies: Vec<NodeId>,
    pub(crate) reporting: Option<Reporting>,
    /// The nodes that neither send nor receive extensions.
    pub(crate) without_reports: Vec<NodeId>,
    pub(crate) with_follower_commit: Vec<NodeId>,
    /// The number of extensions since it was last printed.
    pub(crate) extensions_sent: u64,
    /// Snapshot transfers in flight, each with its session and minimum index.
    pub(crate) transfers: BTreeMap<Link, (Session, Index)>,
    /// The label of each pending request: `propose` with the command, or `change`.
    proposals: BTreeMap<ProposalId, String>,
    pub(crate) requests: u64,
    checks: Checks,
    pub(crate) names: print::Names,
    /// Whether the output of the current command is suppressed.
    pub(crate) is_silent: bool,
    out: String,
}

impl Cluster {
    /// Creates `count` voters and `spare` non-members, without starting them.
    pub(crate) fn new(
        (count, spare): (u64, u64),
        is_machine_durable: bool,
        tune: impl Fn(&mut Config),
    ) -> Self {
        let voters = (1..=count).map(|id| (NodeId(id), NodeId(id).to_string()));
        let genesis = Arc::new(Membership::of_voters(voters));
        let nodes = (1..=count + spare).map(NodeId).map(|id| {
            let mut config = Config::new(id, id.get());
            tune(&mut config);
            (id, Node::new(config))
        });
        Self {
            now: Timestamp::default() + Duration::from_secs(60),
            nodes: nodes.collect(),
            network: Network::default(),
            genesis,
            is_machine_durable,
            witnesses: Vec::new(),
            allows_fast_failover: false,
            requires_two_copies: false,
            without_two_copies: Vec::new(),
            reporting: None,
            without_reports: Vec::new(),
            with_follower_commit: Vec::new(),
            extensions_sent: 0,
            transfers: BTreeMap::new(),
            proposals: BTreeMap::new(),
            requests: 0,
            checks: Checks::default(),
            names: print::Names::default(),
            is_silent: false,
            out: String::new(),
        }
    }

    pub(crate) fn node(&mut self, id: NodeId) -> Result<&mut Node> {
        self.nodes.get_mut(&id).ok_or_else(|| format!("there is no {id}").into())
    }

    pub(crate) fn core(&self, id: NodeId) -> Result<&RaftCore> {
        let node = self.nodes.get(&id).ok_or_else(|| format!("there is no {id}"))?;
        node.core.as_ref().ok_or_else(|| format!("{id} is down").into())
    }

    pub(crate) fn role(&self, id: NodeId) -> Result<Role> {
        Ok(self.core(id)?.status().soft_state.role)
    }

    pub(crate) fn print_line(&mut self, line: &str) {
        self.out.push_str(line);
        self.out.push('\n');
    }

    /// Prints a message.
    pub(crate) fn print_message(&mut self, link: Link, message: &Message) {
        let line = self.names.show(link, message);
        self.print_line(&line);
    }

    /// Checks log matching, and returns the output since the last call.
    pub(crate) fn take_output(&mut self) -> String {
        self.checks.logs_match(self.nodes.values().map(|node| &node.disk.durable));
        std::mem::take(&mut self.out)
    }

    /// Prints a line prefixed with the node's ID and term.
    pub(crate) fn print_as(&mut self, id: NodeId, what: &str) -> Result<()> {
        let term = self.core(id)?.status().term();
        self.print_line(&format!("{id}/{term} {what}"));
        Ok(())
    }

    // ---------------------------------------------------------------- lifecycle

    /// Replaces a node's disk and starts the node.
    pub(crate) fn start(&mut self, id: NodeId, image: Image) -> Result<()> {
        self.node(id)?.disk = Disk::new(image);
        self.node(id)?.applied = Index::ZERO;
        self.restart(id)
    }

    pub(crate) fn crash(&mut self, id: NodeId) -> Result<()> {
        self.core(id)?;
        let is_machine_durable = self.is_machine_durable;
        let node = self.node(id)?;
        node.core = None;
        node.reads.clear();
        node.is_probing = false;
        node.report_request = None;
        node.disk.crash();
        if !is_machine_durable {
            node.applied = Index::ZERO;
        }
        self.transfers.retain(|link, _| link.from != id);
        Ok(())
    }

    pub(crate) fn restart(&mut self, id: NodeId) -> Result<()> {
        let (now, genesis) = (self.now, Arc::clone(&self.genesis));
        let mut options = Options::default();
        options.allows_fast_failover = self.allows_fast_failover;
        options.allows_follower_commit = self.with_follower_commit.contains(&id);
        if self.requires_two_copies && !self.without_two_copies.contains(&id) {
            options.single_copy_filter = Some(|command| command.starts_with(b"exempt"));
        }
        options.reporting = self.reporting.filter(|_| !self.without_reports.contains(&id));
        options.needs_no_space = Some(|command| command.starts_with(b"delete"));
        let is_witness = self.witnesses.contains(&id);
        let node = self.node(id)?;
        node.config.is_witness = is_witness;
        node.recover_machine();
        let recovered = node.disk.durable.recover(&genesis, node.applied);
        let mut core = RaftCore::new(node.config.clone(), recovered, now)?;
        core.set_options(options);
        node.printed = core.status().soft_state;
        node.core = Some(core);
        node.has_emitted_membership = false;
        self.run_effects(id)
    }

    // ---------------------------------------------------------------- steps

    /// Passes one input to a node and executes the resulting effects.
    pub(crate) fn step(&mut self, id: NodeId, input: Input) -> Result<()> {
        self.core(id)?;
        let now = self.now;
        if let Some(core) = &mut self.node(id)?.core {
            core.step(now, input);
        }
        self.run_effects(id)
    }

    /// Proposes commands in one batch.
    pub(crate) fn propose(&mut self, id: NodeId, commands: Vec<Vec<u8>>) -> Result<()> {
        let mut proposals = Vec::new();
        for command in commands {
            self.requests += 1;
            let id = ProposalId(self.requests);
            let command = kontiki_raft::Bytes::from(command);
            self.proposals.insert(id, format!("propose {}", print::command(&command)));
            proposals.push(kontiki_raft::Proposal { id, command, is_session: false });
        }
        self.step(id, Input::Propose(proposals))
    }

    /// Requests a membership change.
    pub(crate) fn change(&mut self, id: NodeId, change: ChangeSet) -> Result<()> {
        self.requests += 1;
        let proposal = ProposalId(self.requests);
        self.proposals.insert(proposal, "change".to_owned());
        self.step(id, Input::ChangeMembership { id: proposal, change })
    }

    /// Polls a node and executes its effects until there are none.
    fn run_effects(&mut self, id: NodeId) -> Result<()> {
        let mut effects = Effects::default();
        for _ in 0..1_000 {
            let now = self.now;
            let node = self.node(id)?;
            let Some(core) = &mut node.core else { return Ok(()) };
            core.poll(now, &mut effects);
            node.is_probing |= std::mem::take(&mut effects.probes_disk);
            let extensions = std::mem::take(&mut effects.extensions);
            if let Some(lost) = effects.lost.take() {
                node.disk.note_damage(lost.clone());
                self.print_as(id, &format!("has lost {}..={}", lost.start(), lost.end()))?;
            }
            let node = self.node(id)?;
            let contradiction = node.core.as_ref().and_then(RaftCore::contradiction);
            if let Some(found) = contradiction.filter(|_| node.contradiction != contradiction) {
                node.contradiction = contradiction;
                let Contradiction { leader, committed, theirs, .. } = found;
                self.print_as(
                    id,
                    &format!("has committed {committed}, and {leader} has {theirs}"),
                )?;
            }
            let is_idle = effects.is_empty() && !self.finish(id)?;
            self.run_effects_once(id, &mut effects)?;
            if !self.run_reports(id, extensions)? && is_idle {
                return Ok(());
            }
        }
        Err(format!("{id} keeps emitting effects").into())
    }

    fn run_effects_once(&mut self, id: NodeId, effects: &mut Effects) -> Result<()> {
        if let Some(soft_state) = effects.soft_state {
            self.print_soft_state(id, soft_state)?;
        }
        if let Some((at, membership)) = effects.membership.take() {
            let is_change = std::mem::replace(&mut self.node(id)?.has_emitted_membership, true);
            if is_change {
                self.print_as(id, &format!("membership {at} {}", print::membership(&membership)))?;
            }
        }
        if let Some(write) = effects.write.take() {
            let node = self.node(id)?;
            let line = format!("write {}", node.describe(&write.batch));
            node.disk.submit(write);
            if node.disk_pace == Pace::Slow {
                self.print_as(id, &line)?;
            }
        }
        for outbound in effects.messages.drain(..) {
            self.send(id, outbound)?;
        }
        for apply in effects.apply.drain(..) {
            self.apply(id, apply)?;
        }
        for outcome in effects.proposals.drain(..) {
            self.print_proposal(id, &outcome)?;
        }
        for outcome in effects.reads.drain(..) {
            let line = match outcome {
                ReadOutcome::Ready { id, index } => format!("read {id} ready index={index}"),
                ReadOutcome::Rejected { id, why } => format!("read {id} rejected: {why}"),
            };
            self.print_as(id, &line)?;
        }
        for effect in effects.snapshots.drain(..) {
            self.on_snapshot_effect(id, &effect)?;
        }
        if let Some(upto) = effects.purge {
            self.print_as(id, &format!("purge upto={upto}"))?;
            self.node(id)?.disk.purge(upto);
            let now = self.now;
            if let Some(core) = &mut self.node(id)?.core {
                core.step(now, Input::Purged { upto });
            }
        }
        Ok(())
    }

    /// Completes pending work on a fast disk or state machine. Returns `false` if there was none.
    fn finish(&mut self, id: NodeId) -> Result<bool> {
        let node = self.node(id)?;
        let (is_disk_fast, is_machine_fast) =
            (node.disk_pace == Pace::Fast, node.machine_pace == Pace::Fast);
        let has_written = is_disk_fast && self.persist(id, usize::MAX)?;
        let has_applied = is_machine_fast && self.applied(id)?;
        Ok(has_written || has_applied)
    }

    /// Persists the oldest `count` writes with one flush, and returns only the latest ticket to the
    /// core. Returns `false` if there were no writes.
    pub(crate) fn persist(&mut self, id: NodeId, count: usize) -> Result<bool> {
        let mut flushed: Option<WriteTicket> = None;
        for _ in 0..count {
            let node = self.node(id)?;
            let before = node.disk.durable.clone();
            let Some((batch, ticket)) = node.disk.persist() else { break };
            flushed = Some(match flushed {
                Some(earlier) => earlier.merge(ticket),
                None => ticket,
            });
            self.checks.persists(id, &self.nodes[&id].disk.durable);
            self.print_as(id, &format!("persist {}", describe(&before, &batch)))?;
        }
        let Some(ticket) = flushed else { return Ok(false) };
        let now = self.now;
        if let Some(core) = &mut self.node(id)?.core {
            core.step(now, Input::Persisted(ticket));
        }
        Ok(true)
    }

    /// Reports all dispatched entries as applied. Returns `false` if there were none.
    pub(crate) fn applied(&mut self, id: NodeId) -> Result<bool> {
        let (now, is_durable) = (self.now, self.is_machine_durable);
        let node = self.node(id)?;
        if node.applied == node.dispatched {
            return Ok(false);
        }
        node.applied = node.dispatched;
        let upto = node.applied;
        let durable = node.durable_applied(is_durable);
        if let Some(core) = &mut node.core {
            core.step(now, Input::Applied { upto, durable });
        }
        Ok(true)
    }

    /// Polls a node again after its driver has completed some work.
    pub(crate) fn settle(&mut self, id: NodeId) -> Result<()> {
        self.run_effects(id)
    }

    // ---------------------------------------------------------------- effects

    fn print_soft_state(&mut self, id: NodeId, new: SoftState) -> Result<()> {
        let old = std::mem::replace(&mut self.node(id)?.printed, new);
        if new.role == Role::Leader {
            self.checks.leads(id, new.term);
        }
        if new.role != old.role {
            self.print_line(&format!("{id}/{} {} => {}", new.term, old.role, new.role));
        } else if new.term != old.term {
            self.print_line(&format!("{id}/{} term {} => {}", new.term, old.term, new.term));
        }
        if new.leader != old.leader && new.role != Role::Leader {
            let leader = new.leader.map_or("nobody".to_owned(), |leader| leader.to_string());
            self.print_line(&format!("{id}/{} follows {leader}", new.term));
        }
        Ok(())
    }

    fn print_proposal(&mut self, id: NodeId, outcome: &ProposalOutcome) -> Result<()> {
        let (proposal, what) = match outcome {
            ProposalOutcome::Appended { id, at } => (id, format!("appended {at}")),
            ProposalOutcome::Rejected { id, why } => (id, format!("rejected: {why}")),
            ProposalOutcome::Unknown { id } => (id, "unknown".to_owned()),
        };
        let name = self.proposals.remove(proposal);
        let name = name.ok_or_else(|| format!("{proposal} has more than one outcome: {what}"))?;
        self.print_as(id, &format!("{name} {what}"))
    }

    /// Completes the pending reads of uncached entries.
    pub(crate) fn finish_reads(&mut self, id: NodeId) -> Result<()> {
        let reads = std::mem::take(&mut self.node(id)?.reads);
        reads.into_iter().try_for_each(|read| self.send(id, read))
    }

    fn send(&mut self, from: NodeId, outbound: Outbound) -> Result<()> {
        if let Outbound::SendStored { envelope, range, .. } = &outbound
            && self.node(from)?.read_back_pace == Pace::Slow
        {
            let (first, last, to) = (range.start(), range.end(), envelope.to);
            self.print_as(from, &format!("reads back {first}..={last} for {to}"))?;
            self.node(from)?.reads.push(outbound);
            return Ok(());
        }
        let (to, message) = match outbound {
            Outbound::Send(envelope) => (envelope.to, envelope.message),
            Outbound::SendStored { mut envelope, range, bytes_max, session } => {
                let to = envelope.to;
                let node = self.node(from)?;
                let mut entries = node.disk.written.read(&range).to_vec();
                let why = node.cannot_read_back;
                if why.is_some() || entries.is_empty() {
                    self.print_as(from, &format!("cannot read back {}", range.start()))?;
                    let now = self.now;
                    if let Some(core) = &mut self.node(from)?.core {
                        core.step(
                            now,
                            Input::EntriesUnavailable {
                                to,
                                session,
                                why: why.unwrap_or(Unavailable::Retry),
                            },
                        );
                    }
                    return Ok(());
                }
                let mut bytes = 0;
                entries.retain(|entry| {
                    bytes += entry.byte_len();
                    entry.id.index == *range.start() || bytes <= bytes_max
                });
                self.print_as(from, &format!("read back [{}]", print::ids(&entries)))?;
                if let Body::AppendEntries(append) = &mut envelope.message.body {
                    append.entries = entries;
                }
                if !self.core(from)?.status().may_send_stored(&envelope.message) {
                    return self.print_as(from, "does not send them");
                }
                self.core_mut(from)?.note_stored_sent(&envelope);
                (to, envelope.message)
            }
        };
        self.checks.sends(from, &message, &self.nodes[&from].disk);
        let line = self.names.show(Link { from, to }, &message);
        let parcel = Parcel::Message { message, is_printed: !self.is_silent };
        let is_sent = self.network.send(Link { from, to }, parcel);
        self.print_line(&format!("{line}{}", if is_sent { "" } else { "  (lost)" }));
        Ok(())
    }

    fn apply(&mut self, id: NodeId, apply: Apply) -> Result<()> {
        let node = self.node(id)?;
        let entries = match apply {
            Apply::Entries(entries) => entries,
            Apply::Stored(range) => node.disk.durable.read(&range).to_vec(),
            Apply::Snapshot(meta) => return self.install(id, &meta),
        };
        for entry in &entries {
            assert_eq!(entry.id.index, node.dispatched.next(), "{id} applies out of order");
            node.dispatched = entry.id.index;
        }
        for entry in &entries {
            self.checks.applies(id, entry, &self.nodes[&id].disk.durable);
        }
        let texts: Vec<String> = entries.iter().map(print::entry).collect();
        self.print_as(id, &format!("apply {}", texts.join(" ")))
    }

    // ---------------------------------------------------------------- messages

    /// Delivers the messages queued on a link. Returns `false` if there were none.
    pub(crate) fn deliver(&mut self, link: Link) -> Result<bool> {
        let parcels = self.network.take(link);
        let has_some = !parcels.is_empty();
        for parcel in parcels {
            self.deliver_one(link, parcel)?;
        }
        Ok(has_some)
    }

    pub(crate) fn deliver_one(&mut self, link: Link, parcel: Parcel) -> Result<()> {
        self.node(link.to)?;
        let from = link.from;
        let input = match parcel {
            Parcel::Message { message, is_printed } => {
                if !is_printed {
                    self.print_message(link, &message);
                }
                Input::Message { from, message }
            }
            Parcel::Extension(extension) => Input::Extension { from, extension },
        };
        if self.nodes[&link.to].core.is_none() {
            return Ok(());
        }
        self.step(link.to, input)
    }

    /// Delivers messages until all links are empty.
    pub(crate) fn deliver_all(&mut self) -> Result<()> {
        for _ in 0..1_000 {
            let busy = self.network.busy();
            if busy.is_empty() {
                return Ok(());
            }
            for link in busy {
                self.deliver(link)?;
            }
        }
        Err("the nodes keep sending messages".into())
    }

    // ---------------------------------------------------------------- time

    /// Advances the clock by `time`, firing expired timers in order.
    pub(crate) fn advance(
        &mut self,
        time: Duration,
        names: &[NodeId],
        is_delivering: bool,
    ) -> Result<()> {
        let end = self.now + time;
        for _ in 0..100_000 {
            if is_delivering {
                self.deliver_all()?;
            }
            let Some((at, id)) = self.next_timer(names).filter(|(at, _)| *at <= end) else {
                self.now = end;
                return Ok(());
            };
            self.now = self.now.max(at);
            self.step(id, Input::Timeout)?;
        }
        Err("a timer keeps firing without advancing its deadline".into())
    }

    fn next_timer(&self, names: &[NodeId]) -> Option<(Timestamp, NodeId)> {
        self.nodes
            .iter()
            .filter(|(id, _)| names.is_empty() || names.contains(id))
            .filter_map(|(id, node)| Some((node.core.as_ref()?.next_deadline()?, *id)))
            .min()
    }
}

impl Node {
    fn new(config: Config) -> Self {
        Self {
            config,
            core: None,
            disk: Disk::default(),
            backup: None,
            contradiction: None,
            disk_pace: Pace::Fast,
            is_probing: false,
            report_request: None,
            machine_pace: Pace::Fast,
            cannot_read_back: None,
            read_back_pace: Pace::Fast,
            reads: Vec::new(),
            dispatched: Index::ZERO,
            applied: Index::ZERO,
            has_emitted_membership: false,
            printed: SoftState { role: Role::Follower, term: Term::ZERO, leader: None },
        }
    }

    fn describe(&self, batch: &kontiki_raft::WriteBatch) -> String {
        describe(&self.disk.written, batch)
    }

    /// Formats the log, with entries that are not durable in parentheses.
    pub(crate) fn show_log(&self) -> String {
        let (durable, rest): (Vec<&Entry>, Vec<&Entry>) =
            self.disk.written.entries.iter().partition(|e| self.disk.durable.entries.contains(e));
        let mut text = print::ids(durable);
        if !rest.is_empty() {
            write!(text, " ({})", print::ids(rest)).expect("writing to a string cannot fail");
        }
        if self.disk.written.start != EntryId::ZERO {
            text = format!("..{} {text}", self.disk.written.start);
        }
        if text.is_empty() { "-".to_owned() } else { text.trim().to_owned() }
    }
}

/// Describes how a write changes a disk that contains `before`.
fn describe(before: &Image, batch: &kontiki_raft::WriteBatch) -> String {
    let mut parts = Vec::new();
    if let Some(meta) = &batch.reset_to {
        parts.push(format!("reset to {}", meta.last));
    }
    if let Some(new) = batch.hard_state {
        let old = before.hard_state;
        if new.term != old.term {
            parts.push(format!("term={}", new.term));
        }
        if let Some(vote) = new.voted_for
            && (new.term, new.voted_for) != (old.term, old.voted_for)
        {
            parts.push(format!("vote={vote}"));
        }
        if batch.is_repaired {
            parts.push("repaired".to_owned());
        }
        if parts.is_empty() && batch.entries.is_empty() {
            parts.push(format!("commit={}", new.commit));
        }
    }
    if let Some(first) = batch.entries.first() {
        parts.push(format!("[{}]", print::ids(&batch.entries)));
        let gone = before.read(&(first.id.index..=Index(u64::MAX)));
        if !gone.is_empty() && batch.reset_to.is_none() {
            parts.push(format!("in place of [{}]", print::ids(gone)));
        }
    }
    parts.join(" ")
}

/// Returns a disk image with entries of the given terms. Each entry has a distinct command.
pub(crate) fn image(log: &Log, term: u64, vote: Option<NodeId>, commit: u64) -> Image {
    let entries: Vec<Entry> = (1..)
        .zip(&log.0)
        .map(|(index, &term)| {
            let command = format!("v{index}.{term}").into_bytes();
            Entry::new(EntryId::new(index, term), Payload::Command(command.into()))
        })
        .collect();
    let last_term = log.0.last().copied().unwrap_or_default();
    Image {
        hard_state: HardState {
            term: Term(term.max(last_term)),
            voted_for: vote,
            commit: Index(commit),
        },
        start: EntryId::ZERO,
        membership: None,
        entries,
        damaged: None,
    }
}
