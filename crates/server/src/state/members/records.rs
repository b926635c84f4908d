//! Member records: the durable metadata stored with each member of the Raft membership.
//!
//! Founders start without records. Until those are written, they are derived from the flags, which
//! are the same on all founders. A restore has flags of its own, and stores provisional records.

use std::time::Duration;

use kontiki::{Bytes, Change, MemberRole, Membership, protocol::Promotion};
use prost::Message as _;

use super::{
    Member, MemberRegistry,
    ids::{address, cluster_id, founder_id, member_id, urls_of, with_scheme},
    levels::ClusterLevel,
};
use crate::config::alternatives;

/// The context of a Raft member. Fields are only ever added. Older servers drop unknown fields when
/// they rewrite a record, so a new field needs a [feature level](crate::config::features).
#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, repeated, tag = "3")]
    peer_urls: Vec<String>,
    /// Equal in all records. Joining servers cannot derive it from their flags.
    #[prost(fixed64, tag = "4")]
    cluster_id: u64,
    /// Stored in all records, so that it survives the removal of any member.
    #[prost(uint64, tag = "5")]
    feature_level: u64,
    #[prost(string, tag = "6")]
    feature_version: String,
    #[prost(string, repeated, tag = "7")]
    client_urls: Vec<String>,
    /// Equal in all records.
    #[prost(string, tag = "8")]
    downgrade_target: String,
    /// Set by a restore, and dropped when the cluster writes its first records.
    #[prost(bool, tag = "9")]
    is_provisional: bool,
}

impl MemberRegistry {
    /// Decodes the members of `membership`.
    pub(crate) fn read(&self, membership: &Membership) -> Vec<Member> {
        membership
            .members
            .iter()
            .filter_map(|member| self.decode_member(member, decode_record(member)))
            .collect()
    }

    /// Derives a missing record from the flags. Returns `None` for a member that is leaving.
    fn decode_member(&self, member: &kontiki::Member, record: Option<Record>) -> Option<Member> {
        let promotion = match member.role {
            MemberRole::Voter => None,
            MemberRole::Learner { promotion } => Some(promotion),
            _ => return None,
        };
        let is_recorded = record.as_ref().is_some_and(|record| !record.is_provisional);
        // A rebuild changes the Raft address but not the record.
        let has_moved = |record: &Record| {
            address(&record.peer_urls) != member.address && !member.address.is_empty()
        };
        let record = record.map(|record| match has_moved(&record) {
            true => Record { peer_urls: urls_of(&member.address), ..record },
            false => record,
        });
        let record = record.unwrap_or_else(|| {
            let peer_urls = urls_of(&member.address);
            let name = alternatives(&member.address).find_map(|at| self.names.get(at));
            let name = name.cloned().unwrap_or_default();
            let id = founder_id(&peer_urls, self.id_scheme, &self.token);
            Record { id, name, peer_urls, ..Record::default() }
        });
        Some(Member {
            id: record.id,
            node: member.id,
            name: record.name,
            // The record may predate the switch to TLS.
            peer_urls: record
                .peer_urls
                .iter()
                .map(|url| with_scheme(url, self.peer_scheme))
                .collect(),
            is_learner: promotion.is_some(),
            is_witness: member.is_witness(),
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

    /// Encodes the Raft context of `member`: its record, and whether it is a witness.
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
            is_provisional: false,
        };
        let record = record.encode_to_vec();
        if member.is_witness { kontiki::Member::witness_context(&record) } else { record.into() }
    }

    /// Stores the IDs that this registry derives in the `genesis` of a restored cluster, so that
    /// they do not depend on the flags with which its members start.
    pub(crate) fn pin_ids(&self, genesis: &mut Membership) {
        let members = self.read(genesis);
        let cluster_id = cluster_id(members.iter().map(|member| member.id).collect());
        for (founder, member) in genesis.members.iter_mut().zip(members) {
            let Member { id, name, peer_urls, .. } = member;
            let record = Record {
                id,
                name,
                peer_urls,
                cluster_id,
                is_provisional: true,
                ..Record::default()
            };
            founder.context = record.encode_to_vec().into();
        }
    }

    /// Returns the changes that add the missing records.
    pub(crate) fn unrecorded(&self, members: &[Member]) -> Vec<Change> {
        members.iter().filter(|member| !member.is_recorded).map(|m| self.update(m)).collect()
    }

    /// Returns the change that writes the record of `member`.
    pub(crate) fn update(&self, member: &Member) -> Change {
        let address = address(&member.peer_urls);
        Change::Update { id: member.node, address, context: self.record(member) }
    }

    /// Creates a member to add at Unix time `now`. Raft assigns its node ID later.
    pub(crate) fn newcomer(&self, peer_urls: Vec<String>, now: Duration) -> Member {
        // As in etcd, the time distinguishes it from earlier members with the same URLs.
        let id = (now.as_secs()..)
            .map(|seconds| member_id(&peer_urls, &seconds.to_string()))
            .find(|id| *id != 0 && self.member(*id).is_none());
        let cluster_level = self.inner().cluster_level.clone();
        let downgrade_target = self.downgrade_target();
        let id = id.unwrap_or_default();
        Member { id, peer_urls, cluster_level, downgrade_target, ..Member::default() }
    }

    /// Returns the changes that record this server's name and URLs, and a new feature level.
    pub(crate) fn unpublished(&self, members: &[Member]) -> Vec<Change> {
        let inner = self.inner();
        let due = inner.next_level(members);
        let next = members.iter().map(|member| {
            let mut next = member.clone();
            if let Some(level) = due {
                let version = env!("CARGO_PKG_VERSION").to_owned();
                next.cluster_level = ClusterLevel { level, version };
                // Avoids one more membership change per member.
                if let Some(announced) = inner.announced.get(&member.id) {
                    next.client_urls.clone_from(&announced.client_urls);
                }
            }
            if member.node == inner.me.node {
                let others = || members.iter().filter(|other| other.node != member.node);
                if let Some(urls) = &inner.moved_to
                    && !others().flat_map(|other| &other.peer_urls).any(|url| urls.contains(url))
                {
                    next.peer_urls.clone_from(urls);
                }
                next.name.clone_from(&inner.own.name);
                next.client_urls.clone_from(&inner.own.client_urls);
            }
            next
        });
        let next: Vec<Member> = next
            .zip(members)
            .filter(|(next, member)| next != *member)
            .map(|(next, _)| next)
            .collect();
        drop(inner);
        next.iter().map(|member| self.update(member)).collect()
    }
}

fn decode_record(member: &kontiki::Member) -> Option<Record> {
    Record::decode(member.metadata()).ok().filter(|record| record.id != 0)
}

/// Returns the cluster ID in a member's record, if any.
pub(super) fn recorded_cluster(member: &kontiki::Member) -> Option<u64> {
    let record = Record::decode(member.metadata()).ok();
    record.map(|record| record.cluster_id).filter(|id| *id != 0)
}

/// Replaces the cluster ID in an encoded record, for a rebuild. The other fields of a missing
/// record are still derived from the flags.
pub(crate) fn of_cluster(context: &[u8], cluster_id: u64) -> Bytes {
    let record = Record::decode(context).unwrap_or_default();
    Record { cluster_id, ..record }.encode_to_vec().into()
}

/// Encodes the record of a member that keeps the IDs that it had in etcd.
pub(crate) fn adopted(cluster_id: u64, id: u64, name: &str, peer_urls: Vec<String>) -> Bytes {
    let name = name.to_owned();
    Record { id, name, peer_urls, cluster_id, ..Record::default() }.encode_to_vec().into()
}
