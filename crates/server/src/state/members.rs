//! Who belongs to the cluster, and under which ids clients know them.
//!
//! The membership is Raft's: it stands in the log, and this module follows it. What etcd's
//! clients want to know beside it (a member's id, its name, its peer URLs) is a [record](Record)
//! that travels with each member through the log. The first members are born without one:
//! until somebody has written theirs down, it is derived from the flags, which are the same
//! everywhere. Where clients reach a member it announces itself (see `machine`).
//!
//! etcd derives a member's id from its peer URLs and the cluster's token, and the cluster's id
//! from those of its first members. Ours are the same numbers, so that they mean the same in
//! dashboards and scripts. Raft counts differently: node 1 is the first member by name, and so
//! on, and whoever is added gets the next number. A cluster that was [rebuilt](crate::Rebuild) has a
//! new id, by which its servers know each other, too: what is left of the old one may come back.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::Duration,
};

use kontiki::{
    Bytes, Change, EntryId, FeatureLevels, LevelStatement, MemberRole, Membership, NodeId,
    Promotion,
};
use prost::Message as _;
use sha1::{Digest, Sha1};

use crate::{
    config::{
        Birth, Checked, ServerConfig,
        features::{self, Outgrown},
        host_and_port, is_https,
    },
    proto::etcdserverpb as pb,
    state::alarms::Alarms,
    status::{self, Failure},
};

/// A member as clients see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) node: NodeId,
    /// Empty until it has said what it is called.
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) is_learner: bool,
    /// Whether it waits to be promoted by hand.
    pub(crate) waits: bool,
    /// Whose place it takes once it has caught up.
    pub(crate) replaces: Option<NodeId>,
    /// Whether its record stands in the log.
    pub(crate) is_recorded: bool,
    /// Where clients reach it, as the log has it.
    pub(crate) client_urls: Vec<String>,
    pub(crate) cluster_level: ClusterLevel,
    /// To which version the servers may go back, if that was [asked for](crate::api::downgrade). It is the
    /// same for all members.
    pub(crate) downgrade_target: String,
}

/// What every member must know, as it is kept with each of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClusterLevel {
    /// See [`FeatureLevels`]. 0 is 1.
    pub(crate) level: u64,
    /// The version of the server that has raised it: whoever is told to upgrade is told to what.
    pub(crate) version: String,
}

/// What the log says of a member beside its role and address. Fields are only ever added, and a
/// server drops those that it does not know when it writes a record anew: one that is added is
/// used from its [feature level](crate::config::features) on.
#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, repeated, tag = "3")]
    peer_urls: Vec<String>,
    /// The same for all members: whoever joins does not know the flags of the first ones.
    #[prost(fixed64, tag = "4")]
    cluster_id: u64,
    /// The same for all members, too, so that it outlives each of them.
    #[prost(uint64, tag = "5")]
    feature_level: u64,
    #[prost(string, tag = "6")]
    feature_version: String,
    /// From the level [`features::CLIENT_URLS`] on.
    #[prost(string, repeated, tag = "7")]
    client_urls: Vec<String>,
    /// The version before drops it from the records that it writes, so it stands in all of them.
    #[prost(string, tag = "8")]
    downgrade_target: String,
}

/// The cluster of this server.
#[derive(Debug)]
pub(crate) struct MemberRegistry {
    token: String,
    /// Names in the flags, by `host:port`.
    names: BTreeMap<String, String>,
    /// How URLs of members begin. They all speak TLS, or none does.
    peer_scheme: &'static str,
    people: RwLock<People>,
}

#[derive(Debug)]
struct People {
    cluster_id: u64,
    /// Older entries of the log name the cluster that it was made of.
    is_rebuilt: bool,
    me: Member,
    is_removed: bool,
    /// The cluster is to be told that this server is here now.
    moved_to: Option<Vec<String>>,
    /// What this server has to say of itself.
    own: Heard,
    /// Sorted by node.
    members: Vec<Member>,
    /// The newest membership that stands: it was committed, and everything before it applied.
    applied: Option<Membership>,
    /// What the others have said of themselves, and this one before now, by id. Not durable: a server that starts asks the
    /// others again.
    heard: BTreeMap<u64, Heard>,
    levels: FeatureLevels,
    /// The highest of all members.
    cluster_level: ClusterLevel,
}

/// What a member says of itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heard {
    pub(crate) name: String,
    pub(crate) client_urls: Vec<String>,
    pub(crate) alarms: Alarms,
}

impl MemberRegistry {
    /// The cluster that the flags name: `members` (name, peer URLs), of whom one is `me`. To who
    /// does not found the cluster but joins it they only tell names; the rest is learned by
    /// [`set_node`](Self::set_node) and [`follow`](Self::follow).
    pub(crate) fn new(
        members: &[(String, Vec<String>)],
        token: &str,
        me: &str,
        is_founder: bool,
    ) -> Self {
        let mut sorted = members.to_vec();
        sorted.sort();
        let members: Vec<Member> = (1..)
            .zip(sorted)
            .map(|(node, (name, urls))| {
                let peer_urls = canonical(&urls);
                let id = member_id(&plain(&peer_urls), token);
                Member { id, node: NodeId(node), name, peer_urls, ..Member::default() }
            })
            .collect();
        let names = members.iter().flat_map(|member| {
            let addresses = member.peer_urls.iter().filter_map(|url| host_and_port(url).ok());
            addresses.map(|address| (address, member.name.clone()))
        });
        let founder = members.iter().find(|member| is_founder && member.name == me).cloned();
        Self {
            token: token.to_owned(),
            names: names.collect(),
            peer_scheme: "http",
            people: RwLock::new(People {
                cluster_id: cluster_id(members.iter().map(|member| member.id).collect()),
                is_rebuilt: false,
                me: founder.unwrap_or_default(),
                is_removed: false,
                moved_to: None,
                own: Heard { name: me.to_owned(), ..Heard::default() },
                members,
                applied: None,
                heard: BTreeMap::new(),
                levels: FeatureLevels::new(features::LEVEL),
                cluster_level: ClusterLevel::default(),
            }),
        }
    }

    /// The cluster that a validated configuration describes.
    pub(crate) fn from_config(config: &ServerConfig, checked: &Checked) -> Self {
        let is_founder = matches!(checked.birth, Birth::Founder { .. });
        Self::new(&checked.members, &config.initial_cluster_token, &config.name, is_founder)
            .with_peer_tls(config.listen_peer_urls.iter().any(|url| is_https(url)))
    }

    /// The servers speak TLS to each other.
    pub(crate) fn with_peer_tls(self, speaks_tls: bool) -> Self {
        Self { peer_scheme: if speaks_tls { "https" } else { "http" }, ..self }
    }

    fn people(&self) -> RwLockReadGuard<'_, People> {
        self.people.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn people_mut(&self) -> RwLockWriteGuard<'_, People> {
        self.people.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.people().cluster_id
    }

    /// This server.
    pub(crate) fn me(&self) -> Member {
        self.people().me.clone()
    }

    /// Cluster and member id, for headers.
    pub(crate) fn ids(&self) -> (u64, u64) {
        let people = self.people();
        (people.cluster_id, people.me.id)
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.people().me.is_learner
    }

    /// Whether this server was a member and is none any more.
    pub(crate) fn is_removed(&self) -> bool {
        self.people().is_removed
    }

    /// The id of the member that Raft calls `node`, or 0.
    pub(crate) fn id_of(&self, node: Option<NodeId>) -> u64 {
        let people = self.people();
        let member = people.members.iter().find(|member| Some(member.node) == node);
        member.map_or(0, |member| member.id)
    }

    /// What the member is called that Raft calls `node`.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        let people = self.people();
        let member = people.members.iter().find(|member| member.node == node);
        let name = member.map(|member| people.name_of(member)).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| node.to_string())
    }

    /// The member that clients call `id`.
    pub(crate) fn member(&self, id: u64) -> Option<Member> {
        self.people().members.iter().find(|member| member.id == id).cloned()
    }

    /// Says which node this server is. What the flags say is not asked any more, nor what was
    /// made of it.
    pub(crate) fn set_node(&self, node: NodeId) {
        let mut people = self.people_mut();
        people.me.node = node;
        if let Some(me) = people.members.iter().find(|member| member.node == node) {
            people.me = me.clone();
        }
        people.is_removed = people.applied.as_ref().is_some_and(|known| known.has_removed(node));
    }

    /// This server has run before: it is `node` of a cluster that began with these members, whatever
    /// the flags say by now.
    pub(crate) fn recall(&self, node: NodeId, genesis: &Membership) {
        let members = self.read(genesis);
        let recorded = genesis.members.iter().find_map(recorded_cluster);
        let mut people = self.people_mut();
        let ids = || members.iter().map(|member| member.id).collect();
        people.cluster_id = recorded.unwrap_or_else(|| cluster_id(ids()));
        people.members = members;
        drop(people);
        self.set_node(node);
    }

    /// The cluster is to be told that this server is here from now on.
    pub(crate) fn move_to(&self, peer_urls: &[String]) {
        self.people_mut().moved_to = Some(canonical(peer_urls));
    }

    /// What the cluster is still to be told of the address of this server, now that the members are
    /// these. Once it knows, an operator may tell it something else.
    pub(crate) fn settle(&self) -> Option<Vec<String>> {
        let mut people = self.people_mut();
        let node = people.me.node;
        let known = people.members.iter().find(|member| member.node == node);
        if known.map(|member| &member.peer_urls) == people.moved_to.as_ref() {
            people.moved_to = None;
        }
        people.moved_to.clone()
    }

    /// The members of `membership`, as clients see them.
    pub(crate) fn read(&self, membership: &Membership) -> Vec<Member> {
        membership.members.iter().filter_map(|member| self.known(member, record(member))).collect()
    }

    /// The members are these from the entry `at` on, by a decision that stands.
    pub(crate) fn follow(&self, at: EntryId, membership: &Membership) {
        self.show(membership, |_| true);
        let mut people = self.people_mut();
        let People { members, levels, cluster_level, .. } = &mut *people;
        levels.follow(at.index, members.iter().map(|member| member.node), cluster_level.level);
        people.is_removed = membership.has_removed(people.me.node);
        people.applied = Some(membership.clone());
    }

    /// A change that was asked for here has made `after` of `before`. Clients see it at once, also
    /// while the state machine is busy; if that has come further already, it knows better.
    pub(crate) fn follow_change(&self, before: &Membership, after: &Membership) {
        self.show(after, |applied| applied == Some(before));
    }

    /// The servers call their cluster `cluster`, and these are its newest members. If clients call it
    /// the same, that is its id, whatever older entries of the log say.
    pub(crate) fn know_rebuilt(&self, cluster: u64, membership: &Membership) {
        if membership.members.iter().find_map(recorded_cluster) == Some(cluster) {
            let mut people = self.people_mut();
            (people.cluster_id, people.is_rebuilt) = (cluster, true);
        }
    }

    /// The members are these unless something else has been decided already: what stands in the
    /// log may still be taken back, or be what a damaged log has left. So it shows addresses, and
    /// keeps no client away from a server that may be a voter.
    pub(crate) fn expect(&self, membership: &Membership) {
        if self.show(membership, |applied| applied.is_none()) {
            self.people_mut().me.is_learner = false;
        }
    }

    /// Shows these members to clients, if that is right given the newest membership that stands;
    /// says whether it was. Who is removed is decided elsewhere.
    fn show(
        &self,
        membership: &Membership,
        is_right: impl FnOnce(Option<&Membership>) -> bool,
    ) -> bool {
        let members = self.read(membership);
        let mut people = self.people_mut();
        if !is_right(people.applied.as_ref()) {
            return false;
        }
        let recorded = membership.members.iter().find_map(recorded_cluster);
        if let Some(cluster_id) = recorded.filter(|_| !people.is_rebuilt) {
            people.cluster_id = cluster_id;
        }
        let levels = members.iter().map(|member| &member.cluster_level);
        if let Some(highest) = levels.max().filter(|level| people.cluster_level < **level) {
            people.cluster_level = highest.clone();
        }
        people.members = members;
        let node = people.me.node;
        if let Some(me) = people.members.iter().find(|member| member.node == node) {
            people.me = me.clone();
        }
        let People { members, heard, .. } = &mut *people;
        heard.retain(|id, _| members.iter().any(|member| member.id == *id));
        true
    }

    /// A member of Raft as clients see it; none if it is on its way out.
    fn known(&self, member: &kontiki::Member, record: Option<Record>) -> Option<Member> {
        let promotion = match member.role {
            MemberRole::Voter => None,
            MemberRole::Learner { promotion } => Some(promotion),
            _ => return None,
        };
        let is_recorded = record.is_some();
        // A cluster that was rebuilt has the address alone.
        let is_elsewhere = |record: &Record| {
            address(&record.peer_urls) != member.address && !member.address.is_empty()
        };
        let record = record.map(|record| match is_elsewhere(&record) {
            true => Record { peer_urls: vec![format!("http://{}", member.address)], ..record },
            false => record,
        });
        let record = record.unwrap_or_else(|| {
            let peer_urls = vec![format!("http://{}", member.address)];
            let name = self.names.get(&*member.address).cloned().unwrap_or_default();
            Record { id: member_id(&peer_urls, &self.token), name, peer_urls, ..Record::default() }
        });
        Some(Member {
            id: record.id,
            node: member.id,
            name: record.name,
            // What was recorded may be older than the move to TLS.
            peer_urls: record.peer_urls.iter().map(|url| self.as_spoken(url)).collect(),
            is_learner: promotion.is_some(),
            waits: promotion == Some(Promotion::ByHand),
            replaces: match promotion {
                Some(Promotion::Replacing(old)) => Some(old),
                _ => None,
            },
            is_recorded,
            client_urls: record.client_urls,
            cluster_level: ClusterLevel {
                level: record.feature_level,
                version: record.feature_version,
            },
            downgrade_target: record.downgrade_target,
        })
    }

    fn as_spoken(&self, url: &str) -> String {
        let address = url.split_once("://").map_or(url, |(_, address)| address);
        format!("{}://{address}", self.peer_scheme)
    }

    /// What the log is to say of `member`.
    pub(crate) fn record(&self, member: &Member) -> Bytes {
        let record = Record {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            cluster_id: self.cluster_id(),
            feature_level: member.cluster_level.level,
            feature_version: member.cluster_level.version.clone(),
            client_urls: member.client_urls.clone(),
            downgrade_target: member.downgrade_target.clone(),
        };
        record.encode_to_vec().into()
    }

    /// The changes that write down what only the flags say so far.
    pub(crate) fn unrecorded(&self, members: &[Member]) -> Vec<Change> {
        members.iter().filter(|member| !member.is_recorded).map(|m| self.update(m)).collect()
    }

    /// The change that writes down `member`.
    pub(crate) fn update(&self, member: &Member) -> Change {
        let address = address(&member.peer_urls);
        Change::Update { id: member.node, address, context: self.record(member) }
    }

    /// A new member at `peer_urls`; its number is the cluster's to give.
    pub(crate) fn newcomer(&self, peer_urls: Vec<String>, now: Duration) -> Member {
        // As in etcd, the time tells it from an earlier member at the same place.
        let id = (now.as_secs()..)
            .map(|seconds| member_id(&peer_urls, &seconds.to_string()))
            .find(|id| *id != 0 && self.member(*id).is_none());
        let cluster_level = self.people().cluster_level.clone();
        let downgrade_target = self.downgrade_target();
        let id = id.unwrap_or_default();
        Member { id, peer_urls, cluster_level, downgrade_target, ..Member::default() }
    }

    /// Takes note of what the member `id` says of itself in the entry `at`. One that is no member
    /// says nothing.
    pub(crate) fn hear(&self, at: EntryId, id: u64, said: Heard, level: LevelStatement) {
        let mut people = self.people_mut();
        let node = people.members.iter().find(|member| member.id == id).map(|member| member.node);
        people.levels.hear(at.index, node.unwrap_or_default(), level);
        if node.is_some() {
            people.heard.insert(id, said);
        }
    }

    /// Whether the others wait for this server to say who it is.
    pub(crate) fn owes_answer(&self) -> bool {
        let people = self.people();
        people.levels.owes_answer(people.me.node)
    }

    /// What this server says of the feature level.
    pub(crate) fn level_statement(&self, is_question: bool) -> LevelStatement {
        self.people().levels.statement(is_question)
    }

    /// This server acts as one that knows no higher feature level.
    pub(crate) fn limit_level(&self, level_max: u64) {
        self.people_mut().levels = FeatureLevels::new(features::LEVEL.min(level_max));
    }

    /// The feature level of the cluster, and what each member has said that it knows.
    pub(crate) fn levels(&self) -> (u64, Vec<(Member, Option<u64>)>) {
        let people = self.people();
        let known = people.members.iter().map(|m| (m.clone(), people.levels.known_by(m.node)));
        (people.levels.level(), known.collect())
    }

    /// Whether the cluster has reached a feature level.
    pub(crate) fn has_level(&self, level: u64) -> bool {
        level <= self.people().levels.level()
    }

    /// Refuses what needs a feature level that the cluster has not reached, and names the members
    /// that keep it back.
    pub(crate) fn require(&self, level: u64) -> Result<(), Failure> {
        let Err(too_low) = self.people().levels.require(level) else { return Ok(()) };
        let lagging = too_low.lagging.iter().map(|(node, known)| match known {
            Some(known) => format!("{} knows {known}", self.name_of(*node)),
            None => format!("{} has not said what it knows", self.name_of(*node)),
        });
        Err(status::level_too_low(level, too_low.level, &lagging.collect::<Vec<_>>()).into())
    }

    /// The cluster uses what this server does not know.
    pub(crate) fn outgrown(&self) -> Option<Outgrown> {
        let people = self.people();
        let (known, ClusterLevel { level, version }) =
            (people.levels.known(), &people.cluster_level);
        (known < *level).then(|| Outgrown { known, level: *level, version: version.clone() })
    }

    /// The changes that write down what the log does not say of `members` yet: what this one is
    /// called and where clients reach it, and a new feature level.
    pub(crate) fn unpublished(&self, members: &[Member]) -> Vec<Change> {
        let people = self.people();
        let is_held = members.iter().any(|member| !member.downgrade_target.is_empty());
        let due = people.levels.due(members.iter().map(|member| member.node));
        let due = due.filter(|_| !is_held);
        let has_urls = features::CLIENT_URLS <= due.unwrap_or(people.levels.level());
        let next = members.iter().map(|member| {
            let mut next = member.clone();
            if let Some(level) = due {
                let version = env!("CARGO_PKG_VERSION").to_owned();
                next.cluster_level = ClusterLevel { level, version };
                // All in one step, lest each has to come with a change of its own.
                if let Some(heard) = people.heard.get(&member.id) {
                    next.client_urls.clone_from(&heard.client_urls);
                }
            }
            if member.node == people.me.node {
                let others = || members.iter().filter(|other| other.node != member.node);
                if let Some(urls) = &people.moved_to
                    && !others().any(|other| other.peer_urls == *urls)
                {
                    next.peer_urls.clone_from(urls);
                }
                next.name.clone_from(&people.own.name);
                if has_urls {
                    next.client_urls.clone_from(&people.own.client_urls);
                }
            }
            next
        });
        let next: Vec<Member> = next
            .zip(members)
            .filter(|(next, member)| next != *member)
            .map(|(next, _)| next)
            .collect();
        drop(people);
        next.iter().map(|member| self.update(member)).collect()
    }

    /// What this server has to say of itself.
    pub(crate) fn own(&self) -> Heard {
        self.people().own.clone()
    }

    /// Clients reach this server there.
    pub(crate) fn set_client_urls(&self, urls: Vec<String>) {
        self.people_mut().own.client_urls = urls;
    }

    /// What is wrong with this server.
    pub(crate) fn own_alarms(&self) -> Alarms {
        self.people().own.alarms
    }

    /// Changes what is wrong with this server. Says whether that is news.
    pub(crate) fn change_own_alarms(&self, change: impl FnOnce(&mut Alarms)) -> bool {
        let mut people = self.people_mut();
        let before = people.own.alarms;
        change(&mut people.own.alarms);
        people.own.alarms != before
    }

    /// All alarms of all members: this one's as it knows them, the others' as they told.
    pub(crate) fn alarms(&self) -> Vec<pb::AlarmMember> {
        let people = self.people();
        let alarms = people.members.iter().flat_map(|member| {
            let alarm = move |kind| pb::AlarmMember { member_id: member.id, alarm: kind };
            let alarms = people.said(member).map(|said| said.alarms).unwrap_or_default();
            alarms.kinds().map(i32::from).map(alarm)
        });
        alarms.collect()
    }

    /// Forgets an alarm that a member has told of.
    pub(crate) fn disarm(&self, id: u64, kind: i32) {
        if let Some(heard) = self.people_mut().heard.get_mut(&id) {
            heard.alarms = heard.alarms.without(kind);
        }
    }

    /// To which version the servers may go back. Empty if nobody has asked for that.
    pub(crate) fn downgrade_target(&self) -> String {
        let people = self.people();
        let mut targets = people.members.iter().map(|member| &member.downgrade_target);
        targets.find(|target| !target.is_empty()).cloned().unwrap_or_default()
    }

    /// All members.
    pub(crate) fn members(&self) -> Vec<Member> {
        self.people().members.clone()
    }

    /// All members, as `MemberList` answers.
    pub(crate) fn list(&self) -> Vec<pb::Member> {
        let people = self.people();
        people.members.iter().map(|member| people.shown(member)).collect()
    }

    /// These members, as they are shown to clients.
    pub(crate) fn shown(&self, members: &[Member]) -> Vec<pb::Member> {
        let people = self.people();
        members.iter().map(|member| people.shown(member)).collect()
    }
}

impl People {
    /// What a member says of itself. This server knows its own before the log does.
    fn said(&self, member: &Member) -> Option<&Heard> {
        if member.id == self.me.id { Some(&self.own) } else { self.heard.get(&member.id) }
    }

    fn name_of(&self, member: &Member) -> String {
        let said = self.said(member).map(|said| &said.name);
        let name = Some(&member.name).filter(|name| !name.is_empty()).or(said);
        name.cloned().unwrap_or_default()
    }

    fn shown(&self, member: &Member) -> pb::Member {
        let said = self.said(member).map(|said| &said.client_urls);
        pb::Member {
            id: member.id,
            name: self.name_of(member),
            peer_ur_ls: member.peer_urls.clone(),
            client_ur_ls: said.unwrap_or(&member.client_urls).clone(),
            is_learner: member.is_learner,
        }
    }
}

/// What the log says of a member, if anything.
fn record(member: &kontiki::Member) -> Option<Record> {
    Record::decode(&*member.context).ok().filter(|record| record.id != 0)
}

/// The cluster that the log says a member belongs to, if it does.
fn recorded_cluster(member: &kontiki::Member) -> Option<u64> {
    let record = Record::decode(&*member.context).ok();
    record.map(|record| record.cluster_id).filter(|id| *id != 0)
}

/// What the log is to say of a member that is a cluster of its own from now on. If it has said
/// nothing else yet, that is found out as before.
pub(crate) fn of_cluster(context: &[u8], cluster_id: u64) -> Bytes {
    let record = Record::decode(context).unwrap_or_default();
    Record { cluster_id, ..record }.encode_to_vec().into()
}

/// Peer URLs as they are kept and compared: sorted, without blanks around them and a slash at the
/// end.
pub(crate) fn canonical(urls: &[String]) -> Vec<String> {
    let urls = urls.iter().map(|url| url.trim()).filter(|url| !url.is_empty());
    let mut urls: Vec<String> =
        urls.map(|url| url.strip_suffix('/').unwrap_or(url).to_owned()).collect();
    urls.sort();
    urls
}

/// The same without TLS: ids are made of these, and outlive the move to TLS.
fn plain(urls: &[String]) -> Vec<String> {
    urls.iter().map(|url| url.replacen("https://", "http://", 1)).collect()
}

/// Where peers connect to.
pub(crate) fn address(peer_urls: &[String]) -> Arc<str> {
    let address = peer_urls.first().and_then(|url| host_and_port(url).ok());
    address.unwrap_or_default().into()
}

/// The first eight bytes of the SHA-1 of the sorted URLs and the token.
fn member_id(sorted_urls: &[String], token: &str) -> u64 {
    first_eight(sorted_urls.iter().fold(Sha1::new(), Sha1::chain_update).chain_update(token))
}

/// The first eight bytes of the SHA-1 of the sorted ids of the members.
fn cluster_id(mut members: Vec<u64>) -> u64 {
    members.sort_unstable();
    let bytes = members.into_iter().map(u64::to_be_bytes);
    first_eight(bytes.fold(Sha1::new(), Sha1::chain_update))
}

/// The first eight bytes of the SHA-1 of some bytes.
pub(crate) fn hash_of(bytes: &[u8]) -> u64 {
    first_eight(Sha1::new().chain_update(bytes))
}

fn first_eight(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    digest.iter().take(8).fold(0, |number, &byte| number << 8 | u64::from(byte))
}

#[cfg(test)]
mod tests {
    use kontiki::{Index, Term};

    use super::*;

    /// Wherever it is.
    const AT: EntryId = EntryId { index: Index(7), term: Term(1) };

    /// A member says this, and answers whatever was asked before.
    fn say(registry: &MemberRegistry, id: u64, said: Heard, level: u64) {
        registry.hear(AT, id, said, LevelStatement::new(level, Index(7), false));
    }

    fn member(name: &str) -> (String, Vec<String>) {
        (name.to_owned(), vec![format!("http://{name}:2380")])
    }

    /// Every etcd that was ever started without flags has these two ids.
    #[test]
    fn the_default_member_has_the_ids_that_etcd_gives_it() {
        let members = [("default".to_owned(), vec!["http://localhost:2380".to_owned()])];
        let registry = MemberRegistry::new(&members, "etcd-cluster", "default", true);
        assert_eq!(registry.ids(), (0xcdf8_1819_4e3a_8c32, 0x8e9e_05c5_2164_694d));
    }

    #[test]
    fn nodes_are_numbered_by_name_wherever_they_stand_in_the_flag() {
        let there = MemberRegistry::new(&[member("b"), member("c"), member("a")], "t", "b", true);
        let here = MemberRegistry::new(&[member("a"), member("b"), member("c")], "t", "b", true);
        assert_eq!(there.members(), here.members());
        assert_eq!(there.cluster_id(), here.cluster_id());
        assert_eq!(there.me().node, NodeId(2));
        assert_eq!(there.id_of(Some(NodeId(2))), there.me().id);
        assert_eq!(there.id_of(None), 0);
    }

    #[test]
    fn another_token_makes_another_cluster() {
        let one = MemberRegistry::new(&[member("a")], "one", "a", true);
        let two = MemberRegistry::new(&[member("a")], "two", "a", true);
        assert_ne!(one.cluster_id(), two.cluster_id());
    }

    fn founded() -> (MemberRegistry, Membership) {
        let registry = MemberRegistry::new(&[member("a"), member("b")], "t", "a", true);
        let membership = Membership::of_voters([(NodeId(1), "a:2380"), (NodeId(2), "b:2380")]);
        (registry, membership)
    }

    /// What the flags say and what is derived from the membership are the same members.
    #[test]
    fn the_first_members_keep_their_ids_when_they_are_followed() {
        let (registry, membership) = founded();
        let (before, ids) = (registry.members(), registry.ids());
        registry.follow(AT, &membership);
        assert_eq!((registry.members(), registry.ids()), (before, ids));
    }

    /// Whoever asks a server that has just started can go on with what it answers.
    #[test]
    fn a_server_knows_where_clients_reach_it_before_the_log_does() {
        let (registry, _) = founded();
        let urls = vec!["http://a:2379".to_owned()];
        registry.set_client_urls(urls.clone());
        let shown: Vec<_> = registry.list().into_iter().map(|member| member.client_ur_ls).collect();
        assert_eq!(shown, [urls, vec![]]);
    }

    /// Each member tells of its own alarms; this one's are what it knows itself.
    #[test]
    fn alarms_are_those_that_each_member_has_told_of() {
        let (registry, _) = founded();
        let (me, other) = (registry.me().id, registry.members()[1].id);
        let corrupt = Alarms { corrupt: true, ..Alarms::default() };
        for id in [me, other, 7] {
            say(&registry, id, Heard { alarms: corrupt, ..Heard::default() }, 1);
        }
        let alarm = |member_id, alarm| pb::AlarmMember { member_id, alarm };
        assert_eq!(registry.alarms(), [alarm(other, 2)], "what this one said is over");
        assert!(registry.change_own_alarms(|alarms| alarms.no_space = true));
        assert!(!registry.change_own_alarms(|alarms| alarms.no_space = true));
        assert_eq!(registry.alarms(), [alarm(me, 1), alarm(other, 2)]);
        registry.disarm(other, 1);
        assert_eq!(registry.alarms().len(), 2, "another one");
        registry.disarm(other, 2);
        registry.disarm(me, 1);
        assert_eq!(registry.alarms(), [alarm(me, 1)], "it is still true");
    }

    /// A server that joins knows neither the token nor who the first members were.
    #[test]
    fn records_tell_a_newcomer_who_everyone_is() {
        let (registry, mut membership) = founded();
        for change in registry.unrecorded(&registry.members()) {
            let Change::Update { id, context, .. } = change else { panic!("{change:?}") };
            let member = membership.members.iter_mut().find(|member| member.id == id);
            member.unwrap().context = context;
        }
        registry.follow(AT, &membership);
        assert!(registry.unrecorded(&registry.members()).is_empty());
        let newcomer = MemberRegistry::new(&[member("z")], "another token", "z", false);
        newcomer.set_node(NodeId(3));
        newcomer.follow(AT, &membership);
        assert_eq!(newcomer.members(), registry.members());
        assert_eq!(newcomer.cluster_id(), registry.cluster_id());
        assert!(!newcomer.is_removed(), "it is not known yet");
    }

    /// Its log begins with the members of the cluster that it was made of.
    #[test]
    fn a_cluster_that_was_rebuilt_has_its_new_id_for_ever() {
        const NEW: u64 = 77;
        let (registry, old) = founded();
        let mut recorded = old.clone();
        change(&mut recorded, registry.unrecorded(&registry.members()));
        let old_id = registry.cluster_id();
        for old in [old, recorded] {
            let mut rebuilt = old.clone();
            rebuilt.members.truncate(1);
            rebuilt.members[0].context = of_cluster(&rebuilt.members[0].context, NEW);
            let (restarted, _) = founded();
            restarted.recall(NodeId(1), &old);
            let me = restarted.me();
            assert_eq!(restarted.cluster_id(), old_id);
            restarted.follow(AT, &old);
            restarted.know_rebuilt(NEW, &rebuilt);
            for membership in [&old, &rebuilt] {
                restarted.follow(AT, membership);
                assert_eq!(restarted.ids(), (NEW, me.id));
            }
            // Whoever joins is told by the records of the others.
            let changes = restarted.unpublished(&restarted.read(&rebuilt));
            change(&mut rebuilt, changes);
            let newcomer = MemberRegistry::new(&[member("z")], "t", "z", false);
            newcomer.know_rebuilt(NEW, &rebuilt);
            newcomer.follow(AT, &old);
            assert_eq!(newcomer.cluster_id(), NEW);
        }
    }

    #[test]
    fn whoever_is_missing_from_a_later_membership_was_removed() {
        let (registry, membership) = founded();
        registry.follow(AT, &membership);
        let mut later = membership;
        later.members.remove(0);
        registry.follow(AT, &later);
        assert!(registry.is_removed());
        assert_eq!(registry.me().name, "a", "it still knows who it was");
        let restarted = MemberRegistry::new(&[member("z")], "t", "z", false);
        restarted.follow(AT, &later);
        assert!(!restarted.is_removed(), "it does not know who it is");
        restarted.set_node(NodeId(1));
        assert!(restarted.is_removed());
    }

    /// Until the joint membership is left its quorum needs both halves: a server that stopped
    /// when it read that it is to go could take the quorum with it.
    #[test]
    fn whoever_is_leaving_is_not_removed_yet() {
        let (registry, membership) = founded();
        registry.follow(AT, &membership);
        let mut joint = membership;
        joint.outgoing = vec![NodeId(1), NodeId(2)];
        joint.members[0].role = MemberRole::Leaving;
        registry.follow(AT, &joint);
        assert!(!registry.is_removed());
        assert_eq!(registry.members().len(), 1, "clients see where it goes");
        registry.set_node(NodeId(1));
        assert!(!registry.is_removed(), "nor after a restart");
        joint.outgoing.clear();
        joint.members.remove(0);
        registry.follow(AT, &joint);
        assert!(registry.is_removed());
    }

    /// What is only in the log may be cut from it.
    #[test]
    fn a_removal_that_is_not_committed_removes_nobody() {
        let (registry, membership) = founded();
        let mut later = membership.clone();
        later.members.remove(0);
        registry.expect(&later);
        registry.set_node(NodeId(1));
        assert!(!registry.is_removed());
        registry.follow(AT, &membership);
        assert_eq!(registry.members().len(), 2);
        registry.expect(&later);
        assert_eq!(registry.members().len(), 2, "what stands is known by now");
        assert!(!registry.is_removed());
    }

    /// A damaged log may end where this server was a learner still.
    #[test]
    fn a_server_refuses_nobody_as_a_learner_before_that_is_certain() {
        let (registry, mut membership) = founded();
        membership.members[0].role = MemberRole::Learner { promotion: Promotion::ByHand };
        registry.expect(&membership);
        assert!(!registry.is_learner());
        registry.follow(AT, &membership);
        assert!(registry.is_learner());
    }

    #[test]
    fn a_member_is_called_what_it_says_until_the_log_knows() {
        let (registry, mut membership) = founded();
        let newcomer = registry.newcomer(vec!["http://c:2380".to_owned()], Duration::ZERO);
        let mut third = membership.members[0].clone();
        (third.id, third.address) = (NodeId(3), address(&newcomer.peer_urls));
        third.context = registry.record(&newcomer);
        membership.members.push(third);
        registry.follow(AT, &membership);
        assert_eq!(registry.name_of(NodeId(3)), NodeId(3).to_string());
        let client_urls = vec!["http://c:2379".to_owned()];
        say(
            &registry,
            newcomer.id,
            Heard { name: "c".to_owned(), client_urls, ..Heard::default() },
            1,
        );
        assert_eq!(registry.name_of(NodeId(3)), "c");
        let shown = registry.shown(&registry.read(&membership)).pop().unwrap();
        assert_eq!((shown.name.as_str(), shown.client_ur_ls.len()), ("c", 1));
    }

    fn change(membership: &mut Membership, changes: Vec<Change>) {
        for change in changes {
            let Change::Update { id, address, context } = change else { panic!("{change:?}") };
            let member = membership.members.iter_mut().find(|member| member.id == id).unwrap();
            (member.address, member.context) = (address, context);
        }
    }

    /// One that is down is still found by whoever asks for the members, and by a server that has
    /// never heard it.
    #[test]
    fn the_log_has_the_client_urls_once_all_members_know_that() {
        let (registry, mut membership) = founded();
        registry.follow(AT, &membership);
        let urls = |name: &str| vec![format!("http://{name}:2379")];
        let heard = |name: &str| Heard { client_urls: urls(name), ..Heard::default() };
        registry.set_client_urls(urls("a"));
        let [a, b] = registry.members().try_into().unwrap();
        say(&registry, a.id, heard("a"), 2);
        say(&registry, b.id, heard("b"), 1);
        assert!(registry.unpublished(&registry.read(&membership)).is_empty());
        let Failure(refused) = registry.require(features::CLIENT_URLS).unwrap_err();
        let text = "etcdserver: not capable: it needs feature level 2, and the cluster has 1 until \
                    all members are upgraded: b knows 1";
        assert_eq!(refused.message(), text);

        say(&registry, b.id, heard("b"), 2);
        let changes = registry.unpublished(&registry.read(&membership));
        change(&mut membership, changes);
        let other = MemberRegistry::new(&[member("a"), member("b")], "t", "b", true);
        other.set_client_urls(urls("b"));
        other.follow(AT, &membership);
        assert!(other.require(features::CLIENT_URLS).is_ok());
        let shown: Vec<_> = other.list().into_iter().map(|member| member.client_ur_ls).collect();
        assert_eq!(shown, [urls("a"), urls("b")]);
        assert!(other.unpublished(&other.read(&membership)).is_empty());
    }

    /// An older program, or one that is told to stay at a lower level.
    #[test]
    fn a_server_that_the_cluster_has_outgrown_says_what_to_start() {
        let (registry, mut membership) = founded();
        registry.limit_level(1);
        registry.follow(AT, &membership);
        assert_eq!(registry.outgrown(), None);
        let cluster_level = ClusterLevel { level: 2, version: "7.8.9".to_owned() };
        let raised = Member { cluster_level, ..registry.members().remove(1) };
        change(&mut membership, vec![registry.update(&raised)]);
        registry.follow(AT, &membership);
        let outgrown = registry.outgrown().unwrap().to_string();
        assert!(outgrown.contains("Start kontiki 7.8.9 or a newer one"), "{outgrown}");
    }
}
