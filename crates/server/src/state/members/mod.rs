//! The member registry: the Raft membership as etcd clients see it.
//!
//! It combines the durable [`records`] in the membership with the members' [`announcements`].

mod announcements;
mod ids;
mod levels;
mod records;
mod removal;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use kontiki::{EntryId, FeatureLevels, Index, Membership, NodeId, health::SoftState};

pub(crate) use self::{
    announcements::MemberInfo,
    ids::{address, canonical, hash_of},
    records::{adopted, of_cluster},
};
use self::{
    ids::{cluster_id, founder_id},
    levels::ClusterLevel,
    records::recorded_cluster,
    removal::Removal,
};
use crate::{
    MemberNames,
    config::{BootstrapMode, Checked, ServerConfig, Url, features},
    net::https_peers::PeerSchemes,
    proto::etcdserverpb as pb,
};

/// A member as reported to clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) node: NodeId,
    /// Empty until the member has announced itself.
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) is_learner: bool,
    /// A witness makes no announcements, so it has neither client URLs nor a feature level.
    pub(crate) is_witness: bool,
    /// Whether this learner requires manual promotion.
    pub(crate) waits: bool,
    /// The member that this one replaces once it has caught up.
    pub(crate) replaces: Option<NodeId>,
    /// Whether the membership holds a record for this member, other than a provisional one.
    pub(crate) is_recorded: bool,
    /// The client URLs in the record.
    pub(crate) client_urls: Vec<String>,
    pub(crate) cluster_level: ClusterLevel,
    /// The target version of an enabled downgrade, or empty. Equal for all members.
    pub(crate) downgrade_target: String,
}

/// This server's view of the cluster's members.
#[derive(Debug)]
pub(crate) struct MemberRegistry {
    token: String,
    /// Member names from the flags, by `host:port`.
    names: BTreeMap<String, String>,
    /// The scheme of all peer URLs. Either all peers use TLS or none does.
    peer_scheme: &'static str,
    /// The scheme with which the founders' IDs are derived.
    id_scheme: &'static str,
    log_names: MemberNames,
    /// See [`ServerOptions::shows_requested_roles`](crate::ServerOptions::shows_requested_roles).
    shows_requested_roles: bool,
    inner: RwLock<Inner>,
}

#[derive(Debug)]
struct Inner {
    cluster_id: u64,
    /// Whether older log entries carry the cluster ID from before a rebuild.
    is_rebuilt: bool,
    me: Member,
    removal: Removal,
    /// New peer URLs of this server that are not recorded yet.
    moved_to: Option<Vec<String>>,
    /// The information that this server announces.
    own: MemberInfo,
    /// Sorted by node ID.
    members: Vec<Member>,
    /// The latest applied membership.
    applied: Option<Membership>,
    /// The latest announcement by member ID. Not durable: a starting server queries its peers.
    announced: BTreeMap<u64, MemberInfo>,
    levels: FeatureLevels,
    /// The end of the log when this server started. Earlier announcements may be obsolete.
    started_after: Index,
    /// The highest level in any record.
    cluster_level: ClusterLevel,
}

impl MemberRegistry {
    /// Creates a registry from the initial cluster flags: `members` are names and peer URLs. A
    /// joining server only uses the names, and learns the rest through [`set_node`](Self::set_node)
    /// and [`follow`](Self::follow).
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
                let id = founder_id(&peer_urls, "http", token);
                Member { id, node: NodeId(node), name, peer_urls, ..Member::default() }
            })
            .collect();
        let names = members.iter().flat_map(|member| {
            let addresses =
                member.peer_urls.iter().filter_map(|url| Url::parse(url).tcp_address().ok());
            addresses.map(|address| (address.to_owned(), member.name.clone()))
        });
        let founder = members.iter().find(|member| is_founder && member.name == me).cloned();
        Self {
            token: token.to_owned(),
            names: names.collect(),
            peer_scheme: "http",
            id_scheme: "http",
            log_names: MemberNames::default(),
            shows_requested_roles: false,
            inner: RwLock::new(Inner {
                cluster_id: cluster_id(members.iter().map(|member| member.id).collect()),
                is_rebuilt: false,
                me: founder.unwrap_or_default(),
                removal: Removal::default(),
                moved_to: None,
                own: MemberInfo { name: me.to_owned(), ..MemberInfo::default() },
                members,
                applied: None,
                announced: BTreeMap::new(),
                levels: FeatureLevels::new(features::LEVEL),
                started_after: Index::ZERO,
                cluster_level: ClusterLevel::default(),
            }),
        }
    }

    /// Creates a registry from a validated configuration.
    pub(crate) fn from_config(config: &ServerConfig, checked: &Checked) -> Self {
        let is_founder = matches!(checked.bootstrap_mode, BootstrapMode::Founder { .. });
        let has_tls = config.listen_peer_urls.iter().any(|url| Url::parse(url).is_tls())
            || PeerSchemes::of(config).is_own_https();
        Self::new(&checked.members, &config.initial_cluster_token, &config.name, is_founder)
            .with_peer_tls(has_tls)
    }

    /// Keeps `names` up to date.
    pub(crate) fn with_log_names(self, names: Option<MemberNames>) -> Self {
        Self { log_names: names.unwrap_or_default(), ..self }
    }

    /// Sets whether a member that was added as a voter is listed as one before its promotion.
    pub(crate) fn with_requested_roles(self, shows_requested_roles: bool) -> Self {
        Self { shows_requested_roles, ..self }
    }

    /// Provides the names in `membership` to the log. A member without one appears under its ID.
    pub(crate) fn note_names(&self, membership: &Membership) {
        for Member { id, node, name, peer_urls, .. } in self.read(membership) {
            let listed = peer_urls
                .iter()
                .find_map(|url| self.names.get(Url::parse(url).tcp_address().ok()?));
            let name = Some(name).filter(|name| !name.is_empty()).or_else(|| listed.cloned());
            self.log_names.insert(node, name.unwrap_or_else(|| format!("{id:x}")));
        }
    }

    /// Sets whether peers use TLS.
    pub(crate) fn with_peer_tls(self, speaks_tls: bool) -> Self {
        Self { peer_scheme: if speaks_tls { "https" } else { "http" }, ..self }
    }

    /// Derives the founders' IDs from `https` URLs. Call it before any membership is known.
    pub(crate) fn use_https_ids(&mut self) {
        self.id_scheme = "https";
        let mut inner = self.inner_mut();
        for member in &mut inner.members {
            member.id = founder_id(&member.peer_urls, self.id_scheme, &self.token);
        }
        inner.cluster_id = cluster_id(inner.members.iter().map(|member| member.id).collect());
        let node = inner.me.node;
        drop(inner);
        self.set_node(node);
    }

    fn inner(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn inner_mut(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.inner().cluster_id
    }

    /// Returns the local member.
    pub(crate) fn me(&self) -> Member {
        self.inner().me.clone()
    }

    /// Returns the cluster and member IDs.
    pub(crate) fn ids(&self) -> (u64, u64) {
        let inner = self.inner();
        (inner.cluster_id, inner.me.id)
    }

    /// Builds a response header. It runs for every request, so it takes the lock only once.
    pub(crate) fn header(&self, soft_state: SoftState, revision: i64) -> pb::ResponseHeader {
        let inner = self.inner();
        pb::ResponseHeader {
            cluster_id: inner.cluster_id,
            member_id: inner.me.id,
            revision,
            raft_term: soft_state.term.get(),
            leader_id: inner.id_of(soft_state.leader),
        }
    }

    /// Whether clients see `member` as a learner.
    pub(crate) fn is_shown_as_learner(&self, member: &Member) -> bool {
        let was_added_as_voter = !member.waits && member.replaces.is_none();
        member.is_learner && !(self.shows_requested_roles && was_added_as_voter)
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.inner().me.is_learner
    }

    /// Returns the member ID of a Raft node, or 0.
    pub(crate) fn id_of(&self, node: Option<NodeId>) -> u64 {
        self.inner().id_of(node)
    }

    /// Returns the name of a Raft node, or another identifier if it has no name yet.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        let inner = self.inner();
        let member = inner.members.iter().find(|member| member.node == node);
        let name = member.map(|member| inner.name_of(member)).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| self.log_names.translate(&node.to_string()))
    }

    /// Looks up a member by its member ID.
    pub(crate) fn member(&self, id: u64) -> Option<Member> {
        self.inner().members.iter().find(|member| member.id == id).cloned()
    }

    /// Sets the local Raft node ID, overriding the one derived from the flags.
    pub(crate) fn set_node(&self, node: NodeId) {
        let mut inner = self.inner_mut();
        inner.me.node = node;
        if let Some(me) = inner.members.iter().find(|member| member.node == node) {
            inner.me = me.clone();
        }
    }

    /// Adopts the identity stored in the data directory, regardless of the current flags.
    pub(crate) fn recall(&self, node: NodeId, genesis: &Membership) {
        self.note_names(genesis);
        let members = self.read(genesis);
        let recorded = genesis.members.iter().find_map(recorded_cluster);
        let mut inner = self.inner_mut();
        let ids = || members.iter().map(|member| member.id).collect();
        inner.cluster_id = recorded.unwrap_or_else(|| cluster_id(ids()));
        inner.members = members;
        drop(inner);
        self.set_node(node);
    }

    /// Schedules recording new peer URLs for this server.
    pub(crate) fn move_to(&self, peer_urls: &[String]) {
        self.inner_mut().moved_to = Some(canonical(peer_urls));
    }

    /// Returns the new peer URLs if they are not recorded yet. Once recorded they are dropped, so
    /// that they do not override a later `member update`.
    pub(crate) fn settle(&self) -> Option<Vec<String>> {
        let mut inner = self.inner_mut();
        let node = inner.me.node;
        let known = inner.members.iter().find(|member| member.node == node);
        if known.map(|member| &member.peer_urls) == inner.moved_to.as_ref() {
            inner.moved_to = None;
        }
        inner.moved_to.clone()
    }

    /// Adopts the membership applied at entry `at`.
    pub(crate) fn follow(&self, at: EntryId, membership: &Membership) {
        self.set_members_if(membership, |_| true);
        let mut inner = self.inner_mut();
        let Inner { members, levels, cluster_level, .. } = &mut *inner;
        levels.follow(at.index, data_nodes(members), cluster_level.level);
        inner.removal.on_applied(at);
        inner.applied = Some(membership.clone());
    }

    /// Exposes a committed, locally requested change before it is applied. Does nothing if the
    /// applied membership is no longer `before`.
    pub(crate) fn follow_change(&self, before: &Membership, after: &Membership) {
        self.set_members_if(after, |applied| applied == Some(before));
    }

    /// Pins the cluster ID if `membership` records the Raft cluster ID `cluster`, which is the case
    /// after a rebuild.
    pub(crate) fn know_rebuilt(&self, cluster: u64, membership: &Membership) {
        if membership.members.iter().find_map(recorded_cluster) == Some(cluster) {
            let mut inner = self.inner_mut();
            (inner.cluster_id, inner.is_rebuilt) = (cluster, true);
        }
    }

    /// Adopts the latest membership in the log if none has been applied. It may be uncommitted or
    /// come from a corrupt log, so it never makes this server reject requests as a learner.
    pub(crate) fn expect(&self, membership: &Membership) {
        if self.set_members_if(membership, |applied| applied.is_none()) {
            self.inner_mut().me.is_learner = false;
        }
    }

    /// Replaces the member list if `is_current` accepts the applied membership, and returns whether
    /// it did. Does not change the removal state.
    fn set_members_if(
        &self,
        membership: &Membership,
        is_current: impl FnOnce(Option<&Membership>) -> bool,
    ) -> bool {
        let members = self.read(membership);
        let mut inner = self.inner_mut();
        if !is_current(inner.applied.as_ref()) {
            return false;
        }
        self.note_names(membership);
        let recorded = membership.members.iter().find_map(recorded_cluster);
        if let Some(cluster_id) = recorded.filter(|_| !inner.is_rebuilt) {
            inner.cluster_id = cluster_id;
        }
        let levels = members.iter().map(|member| &member.cluster_level);
        if let Some(highest) = levels.max().filter(|level| inner.cluster_level < **level) {
            inner.cluster_level = highest.clone();
        }
        inner.members = members;
        let node = inner.me.node;
        if let Some(me) = inner.members.iter().find(|member| member.node == node) {
            inner.me = me.clone();
        }
        let Inner { members, announced, .. } = &mut *inner;
        announced.retain(|id, _| members.iter().any(|member| member.id == *id));
        true
    }

    /// Returns all members.
    pub(crate) fn members(&self) -> Vec<Member> {
        self.inner().members.clone()
    }

    /// Returns all members as `MemberList` reports them.
    pub(crate) fn list(&self) -> Vec<pb::Member> {
        let inner = self.inner();
        inner.members.iter().map(|member| self.to_wire(&inner, member)).collect()
    }

    /// Converts `members` to their wire format.
    pub(crate) fn shown(&self, members: &[Member]) -> Vec<pb::Member> {
        let inner = self.inner();
        members.iter().map(|member| self.to_wire(&inner, member)).collect()
    }

    fn to_wire(&self, inner: &Inner, member: &Member) -> pb::Member {
        let info = inner.info_of(member).map(|info| &info.client_urls);
        pb::Member {
            id: member.id,
            name: inner.name_of(member),
            peer_ur_ls: member.peer_urls.clone(),
            client_ur_ls: info.unwrap_or(&member.client_urls).clone(),
            is_learner: self.is_shown_as_learner(member),
        }
    }
}

impl Inner {
    fn id_of(&self, node: Option<NodeId>) -> u64 {
        let member = self.members.iter().find(|member| Some(member.node) == node);
        member.map_or(0, |member| member.id)
    }

    /// Returns a member's announcement. The local one is known before it is applied.
    fn info_of(&self, member: &Member) -> Option<&MemberInfo> {
        if member.id == self.me.id { Some(&self.own) } else { self.announced.get(&member.id) }
    }

    fn name_of(&self, member: &Member) -> String {
        let info = self.info_of(member).map(|info| &info.name);
        let name = Some(&member.name).filter(|name| !name.is_empty()).or(info);
        name.cloned().unwrap_or_default()
    }
}

/// The members that negotiate the feature level.
fn data_nodes(members: &[Member]) -> impl Iterator<Item = NodeId> {
    members.iter().filter(|member| !member.is_witness).map(|member| member.node)
}
