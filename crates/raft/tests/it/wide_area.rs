//! A cluster with health reports, whose links have a delay and a bandwidth.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kontiki_raft::{
    Body, Bytes, Config, Entry, EntryId, Envelope, Input, Member, Membership, NodeId, Options,
    Proposal, ProposalId, RaftCore, Recovered, Reporting, Timestamp,
};

use crate::timed_cluster::{Cluster, Network, Node, voters};

/// The first leader.
pub(crate) const N1: NodeId = NodeId(1);
pub(crate) const N2: NodeId = NodeId(2);
pub(crate) const N3: NodeId = NodeId(3);

pub(crate) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// As over TCP, entries keep their order, and other messages overtake them.
pub(crate) struct WideArea {
    pub(crate) round_trip: Duration,
    /// What is added to the round trip of a node's links.
    pub(crate) extra: BTreeMap<NodeId, Duration>,
    pub(crate) bytes_per_second: u64,
    /// The node that receives nothing.
    pub(crate) isolated: Option<NodeId>,
    /// The longest time that entries have waited for their link.
    pub(crate) queueing_max: Duration,
    /// The number of append requests that were sent, including heartbeats.
    pub(crate) appends: usize,
    sender: NodeId,
    free_at: BTreeMap<NodeId, Timestamp>,
}

impl WideArea {
    fn delay(&self, to: NodeId) -> Option<Duration> {
        let extra: Duration = [self.sender, to].iter().filter_map(|id| self.extra.get(id)).sum();
        (self.isolated != Some(to)).then(|| (self.round_trip + extra) / 2)
    }
}

impl Network for WideArea {
    fn transmit(&mut self, now: Timestamp, envelope: &Envelope) -> Option<Timestamp> {
        self.appends += usize::from(matches!(envelope.message.body, Body::AppendEntries(_)));
        let delay = self.delay(envelope.to)?;
        let bytes: usize = match &envelope.message.body {
            Body::AppendEntries(append) => append.entries.iter().map(Entry::byte_len).sum(),
            _ => 0,
        };
        if bytes == 0 {
            return Some(now + delay);
        }
        let nanos = u64::try_from(bytes).expect("small") * 1_000_000_000 / self.bytes_per_second;
        let free_at = self.free_at.entry(envelope.to).or_default();
        self.queueing_max = self.queueing_max.max(*free_at - now);
        *free_at = now.max(*free_at) + Duration::from_nanos(nanos);
        Some(*free_at + delay)
    }

    fn transmit_extension(&mut self, now: Timestamp, to: NodeId) -> Option<Timestamp> {
        Some(now + self.delay(to)?)
    }

    fn set_sender(&mut self, id: NodeId) {
        self.sender = id;
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) size: u64,
    pub(crate) round_trip: Duration,
    pub(crate) witness: Option<NodeId>,
    pub(crate) tune: fn(&mut Config),
    pub(crate) configure: fn(&mut Options),
    pub(crate) prepare: fn(&mut RaftCore),
}

impl Setup {
    pub(crate) const THREE: Self = Self {
        size: 3,
        round_trip: millis(50),
        witness: None,
        tune: |_| {},
        configure: |_| {},
        prepare: |_| {},
    };

    /// Starts the cluster on links of 1 Gbit/s, and elects [`N1`].
    pub(crate) fn start(self) -> Cluster<WideArea> {
        let mut membership = Membership::clone(&voters(self.size));
        for member in membership.members.iter_mut().filter(|it| Some(it.id) == self.witness) {
            member.context = Member::witness_context(&[]);
        }
        let recovered = Recovered {
            memberships: vec![(EntryId::ZERO, Arc::new(membership))],
            is_pristine: true,
            ..Recovered::default()
        };
        let now = Timestamp(1);
        let nodes = (1..=self.size).map(NodeId).map(|id| {
            let mut config = Config::new(id, id.get());
            (self.tune)(&mut config);
            config.is_witness = Some(id) == self.witness;
            let mut core =
                RaftCore::new(config, recovered.clone(), now).expect("the state is valid");
            let mut options = Options::default();
            options.reporting = Some(Reporting::Periodic);
            (self.configure)(&mut options);
            core.set_options(options);
            (self.prepare)(&mut core);
            Node::new(core, Vec::new())
        });
        let network = WideArea {
            round_trip: self.round_trip,
            extra: BTreeMap::new(),
            bytes_per_second: 125_000_000,
            isolated: None,
            queueing_max: Duration::ZERO,
            appends: 0,
            sender: N1,
            free_at: BTreeMap::new(),
        };
        let mut cluster = Cluster::new(nodes, network, now);
        cluster.step(N1, Input::Campaign);
        cluster.run_for(Duration::from_secs(3));
        assert_eq!(cluster.leaders().collect::<Vec<_>>(), [N1]);
        cluster
    }
}

impl Cluster<WideArea> {
    pub(crate) fn write_at(&mut self, id: NodeId, command: Bytes) {
        let proposal = Proposal { id: ProposalId(self.now.0), command, is_session: false };
        self.step(id, Input::Propose(vec![proposal]));
    }
}
