//! The messages of `kontikipb.Maintenance/Health`.

use super::etcdserverpb::ResponseHeader;

/// The health of the cluster as one member sees it, based on reports that the members have sent
/// since the request. The request is a `StatusRequest`.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct HealthResponse {
    /// The header of the responding server.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The member ID of the leader, or 0 if the server knows none.
    #[prost(uint64, tag = "2")]
    pub leader: u64,
    /// How many more voters may fail now, or -1 if there is no usable quorum. It is absent if the
    /// server cannot assess a voter.
    #[prost(sint64, optional, tag = "3")]
    pub tolerated_failures: Option<i64>,
    /// How many voters may fail if all members are healthy.
    #[prost(sint64, tag = "4")]
    pub tolerated_failures_max: i64,
    /// The ID of the voter whose first problem limits the tolerance, or 0.
    #[prost(uint64, tag = "5")]
    pub limited_by: u64,
    /// All members.
    #[prost(message, repeated, tag = "6")]
    pub members: Vec<MemberHealth>,
    /// The index of the last entry in the responding server's log.
    #[prost(uint64, tag = "7")]
    pub last_index: u64,
    /// The term of that entry.
    #[prost(uint64, tag = "8")]
    pub last_term: u64,
}

impl HealthResponse {
    /// Returns the health of member `id`.
    #[must_use]
    pub fn member(&self, id: u64) -> Option<&MemberHealth> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// A member in a [`HealthResponse`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct MemberHealth {
    /// The member ID, or 0 if the server has not applied the member's addition yet.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The name. It is empty until the member has started.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Whether the member is a voter.
    #[prost(bool, tag = "3")]
    pub is_voter: bool,
    /// Whether the member is a witness.
    #[prost(bool, tag = "4")]
    pub is_witness: bool,
    /// The last index that the member has applied, if it is a data node and has reported one.
    #[prost(uint64, optional, tag = "5")]
    pub applied_index: Option<u64>,
    /// Whether the cluster is known to keep serving if this member stops now.
    #[prost(bool, tag = "6")]
    pub is_safe_to_stop: bool,
    /// The member's problems, with the most serious one first.
    #[prost(message, repeated, tag = "7")]
    pub problems: Vec<HealthProblem>,
    /// Whether the member has sent no reports, and the leader has judged it only by its replies.
    #[prost(bool, tag = "8")]
    pub is_partly_known: bool,
    /// Why the member is much slower than its peers: `slow_disk` or `slow_links`. This does not limit
    /// the tolerated failures.
    #[prost(message, optional, tag = "9")]
    pub slowness: Option<HealthProblem>,
}

/// A problem of a [`MemberHealth`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct HealthProblem {
    /// A stable name, such as `disk_full`. Later versions may add names.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A description that follows the member's name, such as "has a full disk".
    #[prost(string, tag = "2")]
    pub description: String,
    /// For `no_link`, the ID of the member at the other end. Otherwise 0.
    #[prost(uint64, tag = "3")]
    pub peer: u64,
}

impl HealthProblem {
    /// Returns whether the responding server exchanges no messages with the member.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        self.name == kontiki::health::Problem::Unreachable.name()
    }
}
