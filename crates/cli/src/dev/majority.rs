//! The quorum check that subcommands perform before they change the cluster.

use std::fmt;

use kontiki_server::proto::etcdserverpb::{MemberListRequest, StatusRequest};
use tokio::time;

use super::{
    cluster::{ServerInfo, program_name},
    orders::DIAL_TIMEOUT,
};
use crate::{
    client::{Connection, is_denial},
    failure::Failure,
};

/// The name of each voter, and whether it responds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Voters(Vec<(String, bool)>);

/// Too few voters are available for a quorum, now or after a change.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Shortage {
    up: usize,
    count: usize,
    /// An unavailable voter to suggest starting.
    down: Option<String>,
}

impl Voters {
    /// Queries the servers. One that does not respond counts as unavailable.
    pub(super) async fn query(servers: &[ServerInfo]) -> Self {
        let mut members = None;
        let mut responding = Vec::new();
        let mut reachable = Vec::new();
        for info in servers {
            let answer = member_at(&info.endpoint).await;
            reachable.push((info.name.clone(), is_response(&answer)));
            let Ok((id, mut server)) = answer else { continue };
            responding.push(id);
            if members.is_none() {
                let list =
                    time::timeout(DIAL_TIMEOUT, server.member_list(MemberListRequest::default()));
                members = list.await.ok().and_then(Result::ok).map(|list| list.members);
            }
        }
        // Without the member list, each server counts as a voter.
        let Some(members) = members else { return Self(reachable) };
        let name = |urls: &[String]| {
            let info = servers.iter().find(|info| urls.contains(&info.peer_url));
            info.map(|info| info.name.clone())
        };
        let voters = members.into_iter().filter(|member| !member.is_learner).map(|member| {
            let name = name(&member.peer_ur_ls).unwrap_or(member.name);
            (name, responding.contains(&member.id))
        });
        Self(voters.collect())
    }

    /// The voters after `name` has stopped.
    pub(super) fn with_dead(&self, name: &str) -> Self {
        let voters = self.0.iter().map(|(other, is_up)| (other.clone(), *is_up && other != name));
        Self(voters.collect())
    }

    /// The voters after `name` has been removed.
    pub(super) fn without(&self, name: &str) -> Self {
        Self(self.0.iter().filter(|(other, _)| other != name).cloned().collect())
    }

    /// Fails if these voters have no quorum. `name` is the target of the command, and is never
    /// suggested for a restart.
    pub(super) fn check(&self, name: &str) -> Result<(), Shortage> {
        let (count, up) = (self.0.len(), self.0.iter().filter(|(_, is_up)| *is_up).count());
        if count / 2 < up {
            return Ok(());
        }
        let down = self.0.iter().find(|(other, is_up)| !is_up && other != name);
        Err(Shortage { up, count, down: down.map(|(name, _)| name.clone()) })
    }
}

impl Shortage {
    /// The command that makes another voter available.
    pub(super) fn advice(&self, data_dir_flag: &str) -> String {
        let program = program_name();
        match &self.down {
            Some(name) => format!("{program} dev start {name}{data_dir_flag}"),
            None => format!("{program} dev add{data_dir_flag}"),
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { up, count, .. } = self;
        write!(f, "{up} of {count} voters available, {} required for quorum", count / 2 + 1)
    }
}

/// Whether the server at `endpoint` responds to requests.
pub(super) async fn responds(endpoint: &str) -> bool {
    is_response(&member_at(endpoint).await)
}

/// With authentication enabled, a running server denies the request.
fn is_response<T>(result: &Result<T, Failure>) -> bool {
    result.as_ref().err().is_none_or(is_denial)
}

/// Returns the ID of the member at `endpoint` and a connection to it.
async fn member_at(endpoint: &str) -> Result<(u64, Connection), Failure> {
    let query = async {
        let mut server = super::connect(endpoint, DIAL_TIMEOUT).await?;
        let status = server.status(StatusRequest {}).await.map_err(Failure::new)?;
        Ok((status.header.map_or(0, |header| header.member_id), server))
    };
    time::timeout(DIAL_TIMEOUT, query).await.map_err(Failure::new)?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(up: &[&str], down: &[&str]) -> Voters {
        let voters =
            up.iter().map(|name| (name, true)).chain(down.iter().map(|name| (name, false)));
        Voters(voters.map(|(name, is_up)| ((*name).to_owned(), is_up)).collect())
    }

    #[test]
    fn a_change_that_loses_quorum_is_reported_with_a_remedy() {
        let four = voters(&["n2", "n3", "n4"], &["n1"]);
        assert_eq!(four.check("n2"), Ok(()));
        let shortage = four.with_dead("n2").check("n2").unwrap_err();
        assert_eq!(shortage.to_string(), "2 of 4 voters available, 3 required for quorum");
        assert!(shortage.advice(" --data-dir x").ends_with(" dev start n1 --data-dir x"));
        // A server that is already down can be replaced or removed.
        assert_eq!(four.with_dead("n1").check("n1"), Ok(()));
        assert_eq!(four.without("n1").check("n1"), Ok(()));

        let two = voters(&["n1", "n2"], &[]);
        assert_eq!(two.without("n2").check("n2"), Ok(()));
        let shortage = two.with_dead("n2").check("n2").unwrap_err();
        assert!(shortage.advice("").ends_with(" dev add"), "{shortage:?}");
        assert!(voters(&[], &["n1"]).check("").is_err());
    }
}
