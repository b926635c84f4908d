//! The properties that hold at all times. They rely on what the operator knows about each volume.

use std::collections::{BTreeMap, BTreeSet};

use kontiki::{
    NodeId,
    transport::Local,
    unstable::lifecycle::{
        lineage::{Lineage, SessionOrigin},
        record::Record,
    },
};

use super::world::{Checked, Host, Stage, Standing};

#[derive(Default)]
pub(super) struct Checker {
    /// The first violation.
    pub(super) violation: Option<String>,
    /// The acknowledged values of each family, in order.
    pub(super) acknowledged: BTreeMap<u64, Vec<u64>>,
    /// The families of wiped founders, which must never serve.
    pub(super) empty_families: BTreeSet<u64>,
    /// The volume that has run under each family, cluster ID and node ID.
    volumes: BTreeMap<(u64, u64, NodeId), u64>,
    sessions: BTreeSet<Session>,
}

/// The session of a client that outlives every cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Session {
    family: u64,
    tag: u64,
    /// The lineage or cluster ID that the tag is a hash of.
    source: u64,
    /// It was tagged with a cluster ID, because an older release took part.
    lacks_lineage: bool,
}

/// A tag has 24 bits, so one in 17 million pairs of IDs has the same.
fn is_collision(one: u64, other: u64) -> bool {
    let tag = |id| Lineage::of_welcome(Some(id)).session_tag(id);
    one != other && tag(one) == tag(other)
}

/// The true origin of a message.
#[derive(Clone, Copy)]
pub(super) struct Provenance {
    family: u64,
    serial: u64,
    is_rolled_back: bool,
    /// The cluster ID and node ID that a wiped host has bootstrapped with.
    impostor: Option<(u64, NodeId)>,
}

impl Provenance {
    pub(super) fn of(host: &Host) -> Self {
        let is_rolled_back = host.volume.standing == Standing::RolledBack;
        let impostor = match host.process.as_ref().map(|process| &process.stage) {
            Some(Stage::Serving(member)) if host.volume.standing == Standing::Impostor => {
                Some((member.local.cluster, member.local.id))
            }
            _ => None,
        };
        Self { family: host.volume.family, serial: host.volume.serial, is_rolled_back, impostor }
    }
}

impl Checker {
    pub(super) fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    pub(super) fn on_serving(&mut self, hosts: &[Host], host: usize, local: &Local) {
        let Host { address, volume, .. } = &hosts[host];
        if volume.is_fenced {
            self.fail(format!("{address} serves although it was fenced"));
        }
        if volume.standing == Standing::Barred {
            self.fail(format!("{address} serves from a copy of another member's disk"));
        }
        if volume.database.is_foreign {
            self.fail(format!("{address} serves another cluster's database"));
        }
        let first = self.volumes.entry((volume.family, local.cluster, local.id));
        if *first.or_insert(volume.serial) != volume.serial {
            self.fail(format!("{address} serves as {}, whose log was lost", local.id));
        }
        let relatives = hosts.iter().filter(|other| other.volume.family == volume.family);
        for other in relatives {
            if other.volume.identity().is_some_and(|it| it.cluster != local.cluster) {
                self.fail(format!(
                    "{address} serves another cluster than {} has stored",
                    other.address
                ));
            }
        }
    }

    pub(super) fn on_fenced(&mut self, host: &Host) {
        if host.volume.standing == Standing::Legitimate {
            self.fail(format!("{} was stopped although it is legitimate", host.address));
        }
    }

    pub(super) fn on_message(&mut self, receiver: &Host, from: NodeId, sender: Provenance) {
        let own = Provenance::of(receiver);
        let address = &receiver.address;
        if own.family != sender.family
            && !self.admit_late_founder(sender, own.family)
            && !self.admit_late_founder(own, sender.family)
        {
            self.fail(format!("{address} accepted a message from {from} of another cluster"));
        }
        if own.is_rolled_back || sender.is_rolled_back {
            self.fail(format!("{address} accepted a message from {from} across a rollback"));
        }
    }

    /// Whether `node` is the first to run under a founder's ID in `family`. It has forgotten no vote
    /// and no entry, so it is that founder.
    fn admit_late_founder(&mut self, node: Provenance, family: u64) -> bool {
        node.impostor.is_some_and(|(cluster, id)| {
            let key = (family, cluster, id);
            let is_known = self.volumes.keys().any(|it| (it.0, it.1) == (family, cluster));
            let has_own_history =
                self.acknowledged.get(&node.family).is_some_and(|it| !it.is_empty());
            if is_known && !has_own_history {
                self.volumes.entry(key).or_insert(node.serial);
            }
            self.volumes.get(&key) == Some(&node.serial)
        })
    }

    pub(super) fn on_acknowledged(&mut self, host: &Host, value: u64) {
        if self.empty_families.contains(&host.volume.family) {
            self.fail(format!("{} has acknowledged a write on an empty state", host.address));
        }
        if host.volume.standing != Standing::RolledBack {
            self.acknowledged.entry(host.volume.family).or_default().push(value);
        }
    }

    /// Presents all sessions to a member, and opens one there if it `can_open`.
    pub(super) fn use_sessions(&mut self, host: &Host, record: &Record, can_open: bool) {
        let Record { cluster, lineage, .. } = *record;
        let family = host.volume.family;
        let is_mistaken = |session: &Session| {
            // Only the cluster ID is left to compare if both clusters have had an older member.
            let is_excused = session.lacks_lineage && lineage.is_partial;
            let origin = lineage.session_origin(cluster, session.tag);
            let mut sources = lineage.id.into_iter().chain(lineage.is_partial.then_some(cluster));
            let is_chance = sources.any(|source| is_collision(source, session.source));
            session.family != family
                && origin == Some(SessionOrigin::Here)
                && !is_excused
                && !is_chance
        };
        let mistaken: Vec<Session> = self.sessions.iter().copied().filter(is_mistaken).collect();
        if mistaken.iter().any(|it| !self.admit_late_founder(Provenance::of(host), it.family)) {
            self.fail(format!("{} accepted the session of another cluster", host.address));
        }
        // The sessions of a late founder belong to the family that it has joined.
        let family = mistaken.first().map_or(family, |it| it.family);
        if let Some(tag) = lineage.session_tag(cluster).filter(|_| can_open) {
            let lacks_lineage = lineage.is_partial;
            let source = lineage.id.filter(|_| !lacks_lineage).unwrap_or(cluster);
            self.sessions.insert(Session { family, tag, source, lacks_lineage });
        }
    }

    /// Checks that a member accepts all sessions of its own cluster.
    pub(super) fn check_own_sessions(&self, host: &Host, record: &Record) -> Checked {
        let mut own = self.sessions.iter().filter(|it| it.family == host.volume.family);
        let origin = |it: &Session| record.lineage.session_origin(record.cluster, it.tag);
        if record.lineage.is_pending() || own.any(|it| origin(it) != Some(SessionOrigin::Here)) {
            return Err(format!(
                "{} does not accept the sessions of its own cluster",
                host.address
            ));
        }
        Ok(())
    }
}
