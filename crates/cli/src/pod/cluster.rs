//! The requests to the members of the StatefulSet's cluster.

use std::{collections::BTreeSet, fs, path::PathBuf, time::Duration};

use kontiki_server::{
    proto::{
        etcdserverpb as pb,
        kontikipb::{MemberReplaceRequest, WitnessAddRequest},
    },
    status::Refusal,
};
use tokio::{task::JoinSet, time};
use tonic::Status;

use super::{
    names::Names,
    plan::{Member, Slot},
};
use crate::{
    client::{Connection, TlsArgs, connect, describe},
    failure::Failure,
};

/// The time limit for a connection attempt or a request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The size of the largest cluster that the chart installs. Any quorum includes one of these pods.
const ORDINALS: u32 = 5;

const ROOT: &str = "root";

/// The addresses and credentials of the cluster.
#[derive(Clone, Debug)]
pub(super) struct Cluster {
    pub(super) names: Names,
    pub(super) has_witness: bool,
    pub(super) tls: TlsArgs,
    pub(super) root_password_file: Option<PathBuf>,
}

/// A connection to a member that has served a linearizable read.
#[derive(Debug)]
pub(super) struct Session {
    connection: Connection,
    /// The ID of that member.
    pub(super) served_by: u64,
    pub(super) members: Vec<Member>,
}

impl Cluster {
    /// Connects to all data pods concurrently, and checks that they respond. This needs no login.
    fn connect_all(&self) -> JoinSet<Result<Connection, Failure>> {
        let connection = |slot| {
            let cluster = self.clone();
            async move { cluster.connect(slot).await.map(|(connection, _)| connection) }
        };
        (0..ORDINALS).map(Slot::Data).map(connection).collect()
    }

    /// Returns a session with each member that has a quorum.
    pub(super) async fn survey(&self) -> Vec<Session> {
        let session = |connection| {
            let cluster = self.clone();
            async move { cluster.log_in(connection).await }
        };
        let connections = self.connect_all().join_all().await.into_iter().flatten();
        let sessions: JoinSet<_> = connections.map(session).collect();
        sessions.join_all().await.into_iter().flatten().collect()
    }

    /// Returns the pods that have a quorum, without logging in. A member checks the
    /// credentials of a linearizable request only after its read barrier.
    pub(super) async fn survey_anonymously(&self) -> BTreeSet<Slot> {
        let probe = |slot| {
            let cluster = Self { root_password_file: None, ..self.clone() };
            async move {
                let (connection, _) = cluster.connect(slot).await.ok()?;
                let failure = cluster.log_in(connection).await.err();
                failure.as_ref().is_none_or(is_denial).then_some(slot)
            }
        };
        let probes: JoinSet<_> = (0..ORDINALS).map(Slot::Data).map(probe).collect();
        let witness = self.healthy_witness().await.map(|_| Slot::Witness);
        probes.join_all().await.into_iter().flatten().chain(witness).collect()
    }

    /// Returns the ID of the witness if it has a leader. It serves no reads, and needs no login.
    pub(super) async fn healthy_witness(&self) -> Option<u64> {
        if !self.has_witness {
            return None;
        }
        let mut witness = self.dial(Slot::Witness).await.ok()?;
        let status = timed("read the status", witness.status(pb::StatusRequest {})).await.ok()?;
        status.header.filter(|_| status.leader != 0).map(|header| header.member_id)
    }

    /// Returns a session with the first member that has a quorum. It logs in at one member at a
    /// time, because each login computes a password hash.
    pub(super) async fn session(&self) -> Result<Session, Failure> {
        let (mut connections, mut errors) = (self.connect_all(), Vec::new());
        while let Some(connection) = connections.join_next().await {
            match async { self.log_in(connection.map_err(Failure::new)??).await }.await {
                Ok(session) => return Ok(session),
                Err(error) => errors.push(error.to_string()),
            }
        }
        errors.sort();
        errors.dedup();
        Err(Failure::new(format!("cannot list the members: {}", errors.join("; "))))
    }

    async fn log_in(&self, mut connection: Connection) -> Result<Session, Failure> {
        if let Some(password) = self.root_password()? {
            timed("log in as root", connection.log_in(ROOT, &password)).await?;
        }
        let mut session = Session { connection, served_by: 0, members: Vec::new() };
        session.refresh(&self.names).await?;
        Ok(session)
    }

    async fn dial(&self, slot: Slot) -> Result<Connection, Failure> {
        // The certificates are loaded into a copy of the options, so that renewals take effect.
        let (url, tls) = (self.names.client_url(slot), self.tls.clone());
        Box::pin(connect(&url, TIMEOUT, &tls)).await
    }

    /// Also returns whether authentication is enabled.
    async fn connect(&self, slot: Slot) -> Result<(Connection, bool), Failure> {
        let mut connection = self.dial(slot).await?;
        let status = connection.auth_status(pb::AuthStatusRequest {});
        let is_enabled = timed("read the authentication status", status).await?.enabled;
        Ok((connection, is_enabled))
    }

    fn root_password(&self) -> Result<Option<String>, Failure> {
        let Some(path) = &self.root_password_file else { return Ok(None) };
        let failed = |why: &str| {
            Failure::new(format!("cannot read the root password from {}: {why}", path.display()))
        };
        let text = fs::read_to_string(path).map_err(|error| failed(&error.to_string()))?;
        match text.trim_end_matches(['\r', '\n']) {
            "" => Err(failed("the file is empty")),
            password => Ok(Some(password.to_owned())),
        }
    }

    /// Enables authentication if a root password is configured. All pods may do so concurrently.
    pub(super) async fn require_authentication(&self) -> Result<(), Failure> {
        let Some(password) = self.root_password()? else { return Ok(()) };
        let (mut server, is_enabled) = self.connect(self.names.me).await?;
        if is_enabled {
            return Ok(());
        }
        let name = || ROOT.to_owned();
        let add_user = async {
            let add = pb::AuthUserAddRequest {
                name: name(),
                password: password.clone(),
                ..Default::default()
            };
            match server.user_add(add).await {
                // The existing user may have another password, which would lock the pods out.
                Err(status) if status.message() == Refusal::UserExists.message() => {
                    let change = pb::AuthUserChangePasswordRequest {
                        name: name(),
                        password,
                        ..Default::default()
                    };
                    server.user_change_password(change).await.map(drop)
                }
                added => added.map(drop),
            }
        };
        timed("add the root user", add_user).await?;
        let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
        timed("grant the root role", server.user_grant_role(grant)).await?;
        timed("enable authentication", server.auth_enable(pb::AuthEnableRequest {})).await.map(drop)
    }
}

/// Whether a member has rejected the credentials. The state of the quorum is then unknown.
pub(super) fn is_denial(failure: &Failure) -> bool {
    let text = failure.to_string();
    [Refusal::AuthFailed, Refusal::UserEmpty, Refusal::PermissionDenied]
        .iter()
        .any(|refusal| text.contains(refusal.message()))
}

impl Session {
    pub(super) async fn refresh(&mut self, names: &Names) -> Result<(), Failure> {
        let list = self.connection.member_list(pb::MemberListRequest { linearizable: true });
        let list = timed("reach a quorum", list).await?;
        let member = |member: &pb::Member| Member {
            id: member.id,
            slot: names.slot_of(&member.name, &member.peer_ur_ls),
            is_learner: member.is_learner,
        };
        self.members = list.members.iter().map(member).collect();
        self.served_by = list.header.map_or(0, |header| header.member_id);
        Ok(())
    }

    /// The member joins as a learner, and is promoted once it has caught up.
    pub(super) async fn add(&mut self, peer_url: String) -> Result<(), Failure> {
        let add = pb::MemberAddRequest { peer_ur_ls: vec![peer_url], is_learner: false };
        timed("add the member", self.connection.member_add(add)).await.map(drop)
    }

    pub(super) async fn add_witness(
        &mut self,
        name: String,
        peer_url: String,
    ) -> Result<(), Failure> {
        let add = self.connection.witness_add(WitnessAddRequest::new(name, vec![peer_url]));
        timed("add the witness", add).await.map(drop)
    }

    /// Whether this member is a leader that has committed, or may commit, entries without a second copy.
    pub(super) async fn holds_only_copy(&mut self) -> Result<bool, Failure> {
        let state =
            timed("read the redundancy", self.connection.redundancy(pb::StatusRequest {})).await?;
        Ok(state.is_single_copy || state.single_copy_entries != 0)
    }

    /// The replacement of a witness is a witness.
    pub(super) async fn replace(&mut self, id: u64, peer_url: String) -> Result<(), Failure> {
        let replace = self.connection.member_replace(MemberReplaceRequest::new(id, vec![peer_url]));
        timed(&format!("replace member {id:x}"), replace).await.map(drop)
    }

    /// The leader rejects a removal that would leave no healthy quorum.
    pub(super) async fn remove(&mut self, id: u64) -> Result<(), Failure> {
        let remove = self.connection.member_remove(pb::MemberRemoveRequest { id });
        timed(&format!("remove member {id:x}"), remove).await.map(drop)
    }
}

async fn timed<T>(
    operation: &str,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    let why = match time::timeout(TIMEOUT, request).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(status)) => describe(&status),
        Err(_) => "request timed out".to_owned(),
    };
    Err(Failure::new(format!("cannot {operation}: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rejected_credentials_are_not_a_lost_quorum() {
        for (refusal, expected) in
            [(Refusal::UserEmpty, true), (Refusal::AuthFailed, true), (Refusal::Unhealthy, false)]
        {
            let request = async { Err::<(), _>(Status::unknown(refusal.message())) };
            assert_eq!(is_denial(&timed("log in", request).await.unwrap_err()), expected);
        }
    }
}
