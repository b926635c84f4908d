//! Decides whether a member can stop without interrupting the cluster, for `safe-to-stop` and for the
//! Helm chart's hook.
//!
//! The servers decide that from their health reports.

use std::time::Duration;

use kontiki_server::proto::{
    etcdserverpb::{StatusRequest, StatusResponse},
    kontikipb::{HealthResponse, MemberHealth},
};
use tokio::time;
use tonic::{Code, Status};

use super::output::member_name;
use crate::{
    client::{Connection, describe},
    failure::Failure,
};

const NO_REPORTS: &str = "a member reports no health, so it runs etcd, or Kontiki 0.1.2 or earlier; \
    upgrade Kontiki to 0.1.5 first, with the `safe-to-stop` of that release";

/// A member that has responded.
#[derive(Debug)]
pub(crate) struct Server {
    connection: Connection,
    status: StatusResponse,
}

/// Whether the cluster keeps serving if a member stops now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Safe,
    /// It does not, for this reason.
    Unsafe(String),
    /// The cluster could not be assessed, for this reason.
    Unknown(String),
}

/// The verdicts for all members.
#[derive(Debug)]
pub(crate) struct Assessment {
    pub(crate) members: Vec<Assessed>,
    /// How many voters may fail now, or -1 without a usable quorum, if the servers report it.
    pub(crate) tolerated_failures: Option<i64>,
}

#[derive(Debug)]
pub(crate) struct Assessed {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) verdict: Verdict,
}

impl Server {
    /// Requests the status over a connection that has logged in.
    pub(crate) async fn query(
        mut connection: Connection,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let status = timed(timeout, connection.status(StatusRequest {})).await?;
        Ok(Self { connection, status })
    }

    pub(crate) fn id(&self) -> u64 {
        self.status.header.map_or(0, |header| header.member_id)
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.status.header.map_or(0, |header| header.cluster_id)
    }

    pub(crate) fn connection(&self) -> Connection {
        self.connection.clone()
    }

    fn is_leader(&self) -> bool {
        self.status.leader != 0 && self.status.leader == self.id()
    }

    async fn health(&self, timeout: Duration) -> Result<HealthResponse, Failure> {
        let request = async { if_complete(self.connection().health(StatusRequest {}).await) };
        timed(timeout, request).await?.ok_or_else(|| Failure::new(NO_REPORTS))
    }
}

impl Assessment {
    pub(crate) fn verdict(&self, id: u64) -> Verdict {
        let member = self.members.iter().find(|member| member.id == id);
        let missing = || Verdict::Unknown(format!("the cluster does not list member {id:x}"));
        member.map_or_else(missing, |member| member.verdict.clone())
    }
}

/// Assesses the cluster of `servers`. Each request may take `timeout`.
pub(crate) async fn assess(servers: &[Server], timeout: Duration) -> Result<Assessment, Failure> {
    // The leader of the latest term knows the most. Any other member sees fewer usable voters.
    let rank = |it: &&Server| (it.status.leader != 0, it.status.raft_term, it.is_leader());
    let best = servers.iter().max_by_key(rank).ok_or_else(|| Failure::new("no member responds"))?;
    Ok(from_reports(&best.health(timeout).await?))
}

/// Returns `None` if a member sends no reports. Its disk and links are then unknown.
fn if_complete(response: Result<HealthResponse, Status>) -> Result<Option<HealthResponse>, Status> {
    match response {
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Ok(health) if health.members.iter().any(|member| member.is_partly_known) => Ok(None),
        response => response.map(Some),
    }
}

fn from_reports(health: &HealthResponse) -> Assessment {
    let assessed = |member: &MemberHealth| {
        let others = health.members.iter().filter(|it| it.is_voter && it.id != member.id);
        let why = reason(others.filter_map(|other| {
            let problem = other.problems.iter().find(|problem| problem.peer != member.id)?;
            Some(format!("{} {}", member_name(&other.name, other.id), problem.description))
        }));
        let verdict = match (member.is_safe_to_stop, health.tolerated_failures) {
            // The member may be about to win the election.
            (true, _) if member.is_voter && health.leader == 0 => {
                Verdict::Unsafe("the cluster has no leader".to_owned())
            }
            (true, _) => Verdict::Safe,
            (false, Some(_)) => Verdict::Unsafe(why),
            (false, None) => Verdict::Unknown(format!("no leader responds, and {why}")),
        };
        Assessed { id: member.id, name: member.name.clone(), verdict }
    };
    Assessment {
        members: health.members.iter().map(assessed).collect(),
        tolerated_failures: health.tolerated_failures,
    }
}

/// Explains why a member is needed, given the problems of the other voters.
fn reason(problems: impl Iterator<Item = String>) -> String {
    let problems: Vec<String> = problems.collect();
    if problems.is_empty() {
        "too few voters would remain for a quorum".to_owned()
    } else {
        problems.join(", ")
    }
}

async fn timed<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    match time::timeout(timeout, request).await {
        Ok(response) => response.map_err(|status| Failure::new(describe(&status))),
        Err(_) => Err(Failure::new(format!("request timed out after {timeout:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_assessed_only_if_every_member_reports_its_health() {
        let mut health = HealthResponse::default();
        health.members = vec![MemberHealth::default(); 3];
        assert!(if_complete(Ok(health.clone())).unwrap().is_some());
        health.members[2].is_partly_known = true;
        assert_eq!(if_complete(Ok(health)).unwrap(), None);
        assert_eq!(if_complete(Err(Status::unimplemented(""))).unwrap(), None);
        assert!(if_complete(Err(Status::permission_denied(""))).is_err());
    }
}
