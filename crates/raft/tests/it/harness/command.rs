//! The commands that scripts may use.
//!
//! A script spells each variant of [`Command`] in snake case, with its `key` arguments as
//! `name=value`: `cluster nodes=3 log=1,1,2`, `deliver n1->n2`. The election timeout is 1 s, and the
//! heartbeat interval is 100 ms.
//!
//! # Output
//!
//! - `n1/4` is node 1 in term 4.
//! - `2@3` is the entry at index 2 in term 3, and `3..5@2` is entries 3 to 5 in term 2. Log entries
//!   in parentheses are not yet durable.
//! - `(lost)` marks a message sent on a partitioned link. A message sent by a silent command is
//!   printed on delivery.
//! - In `{n1 n2 n3 +n4}`, `n4` is a learner, and `++n4` would be promoted automatically.
//!   `{n1 n2 n4 & n1 n2 n3}` is a joint membership, with the outgoing voters last.

use std::{str::FromStr, time::Duration};

use kontiki_raft::{NodeId, Reporting};

/// A script command.
#[derive(Debug, goldenscript::Command)]
pub(crate) enum Command {
    /// Starts `nodes` voters, all with the same log.
    Cluster {
        #[arg(key)]
        nodes: u64,
        #[arg(key, optional)]
        log: Log,
        #[arg(key, optional)]
        term: u64,
        #[arg(key, optional)]
        commit: u64,
        /// The maximum number of one-byte entries per message.
        #[arg(key)]
        entries_max: Option<usize>,
        /// The maximum number of in-flight append messages per follower.
        #[arg(key)]
        inflight_max: Option<usize>,
        #[arg(key)]
        entry_bytes_max: Option<usize>,
        #[arg(key)]
        uncommitted_bytes_max: Option<usize>,
        #[arg(key)]
        unapplied_bytes_max: Option<usize>,
        #[arg(key)]
        cache_bytes_max: Option<usize>,
        #[arg(key)]
        pending_reads_max: Option<usize>,
        /// The minimum log size to retain. `log_bytes_max` is the maximum.
        #[arg(key)]
        keep_bytes: Option<u64>,
        #[arg(key)]
        log_bytes_max: Option<u64>,
        /// The maximum clock drift, in parts per million.
        #[arg(key, optional)]
        drift: u32,
        /// The minimum number of entries per purge.
        #[arg(key)]
        purge_min: Option<u64>,
        /// Whether the state machine's state survives a crash.
        #[arg(key, optional)]
        durable_machine: bool,
        /// The number of additional running nodes that are not members yet.
        #[arg(key)]
        spare: Option<u64>,
        /// The priorities of the nodes, from `n1` on.
        #[arg(key, optional)]
        priorities: Log,
        /// The voters and spare nodes that run as witnesses.
        #[arg(key, optional)]
        witnesses: Names,
        /// Whether a candidate with an empty log needs all voters.
        #[arg(key, optional)]
        unanimous: bool,
        #[arg(key)]
        sole_founder_delay: Option<Span>,
        #[arg(key, optional)]
        fast_failover: bool,
        /// Whether leaders reject commands that would have a single copy.
        #[arg(key, optional)]
        two_copies: bool,
        /// The nodes that lack the `two_copies` setting.
        #[arg(key, optional)]
        without_two_copies: Names,
        /// When the nodes send health reports. By default, they send none.
        #[arg(key)]
        reports: Option<Reports>,
        /// The nodes that do not support health reports.
        #[arg(key, optional)]
        without_reports: Names,
        /// The nodes that allow follower commit. The others behave like release 0.1.5.
        #[arg(key, optional)]
        follower_commit: Names,
    },
    /// Writes a durable snapshot of a node's applied state.
    Snapshot(Name),
    /// Completes the snapshot transfer on a link. With `unheard`, the sender is not notified.
    Ship {
        link: Link,
        #[arg(key, optional)]
        unheard: bool,
    },
    /// Delivers the first node's latest snapshot to the second, without a requested transfer.
    Give(Link),
    /// Fails the snapshot transfer on a link, and notifies the sender.
    LoseSnapshot(Link),
    /// Replaces the disk of a node, and starts the node from it.
    Node {
        name: Name,
        #[arg(key, optional)]
        log: Log,
        #[arg(key)]
        term: Option<u64>,
        #[arg(key)]
        vote: Option<Name>,
        #[arg(key, optional)]
        commit: u64,
    },
    /// Advances the clock past all timers, then elects a node. Only vote messages are delivered,
    /// and only to and from `votes`.
    Elect {
        name: Name,
        #[arg(key)]
        term: Option<u64>,
        #[arg(key)]
        votes: Option<Names>,
    },
    /// Asks a node to campaign.
    Campaign(Name),
    /// Moves the clock to the deadline of one node, and fires its timer only.
    Timeout(Name),
    /// Advances the clock and fires expired timers, on all nodes or on those named.
    Advance {
        time: Span,
        #[arg(optional)]
        names: Vec<Name>,
    },
    /// Advances the clock without firing any timer.
    Wait(Span),
    /// Like `advance`, but delivers every message as soon as it is sent.
    Run(Span),
    /// Proposes commands at a node, in one batch.
    Propose {
        name: Name,
        #[arg(optional)]
        commands: Vec<String>,
        /// Proposes one command of this size.
        #[arg(key)]
        bytes: Option<usize>,
    },
    /// Asks a node to change the membership, in this order: removals, demotions, additions,
    /// replacements, promotions.
    Change {
        name: Name,
        #[arg(key, optional)]
        remove: Names,
        #[arg(key, optional)]
        demote: Names,
        /// Learners to add, with manual promotion.
        #[arg(key, optional)]
        add: Names,
        /// Learners to add, with automatic promotion once they have caught up.
        #[arg(key, optional)]
        join: Names,
        #[arg(key)]
        replace: Option<Name>,
        /// The replacement for `replace`.
        #[arg(key)]
        by: Option<Name>,
        #[arg(key, optional)]
        promote: Names,
        /// Members that get a new address.
        #[arg(key, optional)]
        update: Names,
        /// The index and term of the expected membership entry.
        #[arg(key, optional)]
        expect: Log,
    },
    /// Prints a node's current membership.
    Members(Name),
    /// Reports the second node's store ID to the first.
    Meet(Name, Name, u64),
    /// Requests a linearizable read on a node. With `lease`, it may use the leader's lease.
    Read {
        name: Name,
        #[arg(key, optional)]
        lease: bool,
    },
    /// Prints the remaining duration of a leader's lease.
    Lease(Name),
    /// Starts a leadership transfer to `to`, or to the best follower.
    Transfer {
        name: Name,
        #[arg(key)]
        to: Option<Name>,
    },
    /// Delivers the messages queued on the links. If no link is named, delivers on all links until
    /// they are empty.
    Deliver(#[arg(optional)] Vec<Link>),
    /// Drops the messages queued on the links, or on all links.
    Drop(#[arg(optional)] Vec<Link>),
    /// Duplicates the messages queued on the links.
    Dup(Vec<Link>),
    /// Reverses the order of the messages queued on the links.
    Reorder(Vec<Link>),
    /// Withholds the messages queued on the links until `release`.
    Hold(Vec<Link>),
    /// Like `hold`, but withholds copies and leaves the originals queued.
    Copy(Vec<Link>),
    /// Requeues held or copied messages.
    Release(Vec<Link>),
    /// Partitions the links, so that they drop every message.
    Cut(Vec<Link>),
    /// Makes the links drop messages with more than 1,000 bytes of entries.
    Narrow(Vec<Link>),
    /// Partitions all links to and from the nodes.
    Isolate(Vec<Name>),
    /// Restores all links.
    Heal,
    /// Prints the messages queued on the links.
    Messages(#[arg(optional)] Vec<Link>),
    /// `slow`: writes wait for `persist`. `fast`: they are durable at once.
    Disk(Name, Pace),
    /// `slow`: entries wait for `applied`. `fast`: they are applied at once.
    Machine(Name, Pace),
    /// Completes a node's oldest `count` writes, or all of them, with one flush.
    Persist {
        name: Name,
        #[arg(key)]
        count: Option<usize>,
        /// Simulates a full disk: persists only the latest term and vote, and no entries.
        #[arg(key, optional)]
        hard_state_only: bool,
    },
    /// Fails a node's oldest pending write.
    FailWrite(Name),
    /// Reports a node's dispatched entries as applied.
    Applied(Name),
    /// Reports to the first node that its connection to the second broke.
    Unreachable(Name, Name),
    /// Reports to the first node that the second node's process has exited.
    Exited(Name, Name),
    /// Prints whether a node relies on a witness.
    Redundancy(Name),
    /// Prints the cluster's health as the nodes see it.
    Health(Vec<Name>),
    /// Makes a node request new health reports. From then on, `health` counts only those.
    RequestReports(Name),
    /// Reports that a node's state machine has found corruption.
    CorruptState(Name),
    /// Prints how many extensions were sent since the last such command.
    Extensions,
    /// Makes all further reads of a node's uncached entries fail.
    FailReads {
        name: Name,
        /// Reports the failure as corruption instead of a transient error.
        #[arg(key, optional)]
        damaged: bool,
    },
    /// `slow`: reads of uncached entries wait. `fast`: they complete immediately, including pending
    /// ones.
    ReadBack(Name, Pace),
    /// Reports that a node's disk is full.
    Full(Name),
    /// Reports that a node's disk has free space again.
    Space(Name),
    /// Corrupts a stopped node's log from an index on. With `term`, the node also reverts to that
    /// term and loses its vote.
    Damage {
        name: Name,
        #[arg(key)]
        from: u64,
        #[arg(key)]
        term: Option<u64>,
    },
    /// Copies the data directory of a node: its log, its votes and its state.
    Backup(Name),
    /// Rolls a stopped node's data directory back to that copy.
    Restore(Name),
    /// Deletes a stopped node's state machine state and snapshots.
    LoseState(Name),
    /// Crashes nodes, discarding writes that are not durable.
    Crash(Vec<Name>),
    /// Restarts nodes from their disks.
    Restart(Vec<Name>),
    /// Prints the status of all nodes, or of those named.
    Status(#[arg(optional)] Vec<Name>),
    /// Prints a leader's replication progress for each peer.
    Progress(Name),
}

/// `n1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name(pub(crate) NodeId);

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = text.strip_prefix('n').and_then(|digits| digits.parse().ok());
        number.map(|id| Self(NodeId(id))).ok_or_else(|| format!("{text} is not a node such as n1"))
    }
}

/// `n1,n2`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names(pub(crate) Vec<NodeId>);

impl FromStr for Names {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let names: Result<Vec<Name>, String> =
            text.split(',').filter(|name| !name.is_empty()).map(Name::from_str).collect();
        Ok(Self(names?.into_iter().map(|name| name.0).collect()))
    }
}

/// `n1->n2`: one direction between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
}

impl FromStr for Link {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (from, to) =
            text.split_once("->").ok_or_else(|| format!("{text} is not a link such as n1->n2"))?;
        Ok(Self { from: from.parse::<Name>()?.0, to: to.parse::<Name>()?.0 })
    }
}

/// `1,1,2`: the terms of the entries of a log, from index 1 on, as Figure 7 draws them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log(pub(crate) Vec<u64>);

impl FromStr for Log {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.split(',')
            .map(|term| term.parse().map_err(|_| format!("{text} is not a log such as 1,1,2")))
            .collect::<Result<Vec<u64>, String>>()
            .map(Self)
    }
}

/// `100ms` or `2s`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span(pub(crate) Duration);

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let millis = match text.strip_suffix("ms") {
            Some(millis) => millis.parse().ok(),
            None => text.strip_suffix('s').and_then(|s| s.parse().ok()).map(|s: u64| s * 1000),
        };
        let millis = millis.ok_or_else(|| format!("{text} is not a time such as 100ms or 2s"))?;
        Ok(Self(Duration::from_millis(millis)))
    }
}

/// `periodic` or `on_request`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reports(pub(crate) Reporting);

impl FromStr for Reports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "periodic" => Ok(Self(Reporting::Periodic)),
            "on_request" => Ok(Self(Reporting::OnRequest)),
            other => Err(format!("{other} is neither periodic nor on_request")),
        }
    }
}

/// How fast a disk or a state machine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Completes work immediately.
    Fast,
    /// Completes work only on an explicit script command.
    Slow,
}

impl FromStr for Pace {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "fast" => Ok(Self::Fast),
            "slow" => Ok(Self::Slow),
            other => Err(format!("{other} is neither fast nor slow")),
        }
    }
}
