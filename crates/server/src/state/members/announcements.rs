//! The names, client URLs and alarms that members announce through the log.
//!
//! Announcements are not part of the replicated state, so snapshots do not contain them.

use kontiki::{EntryId, Index, state::LevelStatement};

use super::{Member, MemberRegistry, ids::founder_id};
use crate::{memory::MemoryReport, proto::etcdserverpb as pb, state::alarms::Alarms};

/// The information that a member announces about itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberInfo {
    pub(crate) name: String,
    pub(crate) client_urls: Vec<String>,
    pub(crate) alarms: Alarms,
    pub(crate) memory: MemoryReport,
    /// Whether its `NOSPACE` alarm is due to `--quota-backend-bytes`.
    pub(crate) is_at_quota: bool,
    /// The latest question that the member had applied.
    pub(crate) answers: Index,
    /// The log index of the announcement.
    pub(crate) at: Index,
}

/// The memory that the store of a peer takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DataSize {
    /// The peer had applied at least this entry.
    pub(crate) applied: Index,
    pub(crate) bytes: u64,
    pub(crate) disk_bytes: u64,
}

impl MemberRegistry {
    /// Applies the announcement of member `id` at entry `at`. Information from non-members is
    /// ignored.
    pub(crate) fn on_announcement(
        &self,
        at: EntryId,
        id: u64,
        info: MemberInfo,
        level: LevelStatement,
    ) {
        let mut inner = self.inner_mut();
        // Until their records are written, founders may differ in how they derive their IDs.
        let may_be = |member: &&Member| {
            let derived = |scheme| founder_id(&member.peer_urls, scheme, &self.token);
            let ids = ["http", "https"].map(derived);
            ids.contains(&member.id) && ids.contains(&id)
        };
        let mut members = inner.members.iter();
        let member =
            members.clone().find(|member| member.id == id).or_else(|| members.find(may_be));
        let member = member.map(|member| (member.id, member.node));
        inner.levels.hear(at.index, member.unwrap_or_default().1, level);
        if let Some((id, _)) = member {
            inner.announced.insert(id, info);
        }
    }

    /// Whether this server has yet to respond to the latest query.
    pub(crate) fn owes_answer(&self) -> bool {
        let inner = self.inner();
        inner.levels.owes_answer(inner.me.node)
    }

    /// Returns the information that this server announces.
    pub(crate) fn own(&self) -> MemberInfo {
        self.inner().own.clone()
    }

    /// Sets the advertised client URLs.
    pub(crate) fn set_client_urls(&self, urls: Vec<String>) {
        self.inner_mut().own.client_urls = urls;
    }

    /// Returns the local alarms.
    pub(crate) fn own_alarms(&self) -> Alarms {
        self.inner().own.alarms
    }

    /// Returns the local alarms that the peers know from the log.
    pub(crate) fn announced_alarms(&self) -> Alarms {
        let inner = self.inner();
        inner.announced.get(&inner.me.id).map(|info| info.alarms).unwrap_or_default()
    }

    /// Updates the local alarms and returns whether they changed.
    pub(crate) fn change_own_alarms(&self, change: impl FnOnce(&mut Alarms)) -> bool {
        let mut inner = self.inner_mut();
        let before = inner.own.alarms;
        change(&mut inner.own.alarms);
        inner.own.alarms != before
    }

    /// Returns the local alarms and those announced by peers.
    pub(crate) fn alarms(&self) -> Vec<pb::AlarmMember> {
        let inner = self.inner();
        let alarms = inner.members.iter().flat_map(|member| {
            let alarm = move |kind| pb::AlarmMember { member_id: member.id, alarm: kind };
            let alarms = inner.info_of(member).map(|info| info.alarms).unwrap_or_default();
            alarms.kinds().map(i32::from).map(alarm)
        });
        alarms.collect()
    }

    /// Returns all members, and what they have announced about their memory.
    pub(crate) fn memory_reports(&self) -> Vec<(Member, MemoryReport)> {
        let inner = self.inner();
        let report = |id| inner.announced.get(&id).map(|info| info.memory).unwrap_or_default();
        inner.members.iter().map(|member| (member.clone(), report(member.id))).collect()
    }

    /// Whether `node` has announced that it has reached its quota.
    pub(crate) fn is_at_quota(&self, node: kontiki::NodeId) -> bool {
        let id = self.id_of(Some(node));
        self.inner().announced.get(&id).is_some_and(|info| info.is_at_quota)
    }

    /// Returns the largest size among the most recent answers of the other voters.
    pub(crate) fn latest_data_size(&self) -> Option<DataSize> {
        let inner = self.inner();
        let voters = inner.members.iter().filter(|it| it.id != inner.me.id && !it.is_learner);
        let infos = voters.filter_map(|member| inner.announced.get(&member.id));
        let size = |info: &MemberInfo| {
            Some(DataSize {
                applied: info.answers,
                bytes: info.memory.data_bytes?,
                disk_bytes: info.memory.disk_bytes?,
            })
        };
        infos.filter_map(size).max()
    }

    /// Whether another voter stores data.
    pub(crate) fn has_other_data_voter(&self) -> bool {
        let inner = self.inner();
        inner.members.iter().any(|it| it.node != inner.me.node && !it.is_learner && !it.is_witness)
    }

    /// Clears an announced alarm.
    pub(crate) fn disarm(&self, id: u64, kind: i32) {
        if let Some(announced) = self.inner_mut().announced.get_mut(&id) {
            announced.alarms = announced.alarms.without(kind);
        }
    }
}
