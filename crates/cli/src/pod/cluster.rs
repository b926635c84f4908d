//! The requests to the members of the StatefulSet's cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use kontiki_server::{
    proto::{
        etcdserverpb as pb,
        kontikipb::{MemberReplaceRequest, WitnessAddRequest},
    },
    status::Refusal,
};
use tokio::task::JoinSet;

use super::{
    names::Names,
    plan::{Member, Quorum, Slot},
    responder::{self, Ids, Responder, TIMEOUT, timed},
};
use crate::{
    client::{Connection, TlsArgs, is_denial},
    failure::Failure,
    stop_check::Server,
};

/// The size of the largest cluster that the chart installs. Any quorum includes one of these pods.
pub(super) const ORDINALS: u32 = 5;

const ROOT: &str = "root";

/// The addresses and credentials of the cluster.
#[derive(Clone, Debug)]
pub(super) struct Cluster {
    pub(super) names: Names,
    pub(super) has_witness: bool,
    pub(super) tls: TlsArgs,
    pub(super) root_password_file: Option<PathBuf>,
}

/// A connection to a member that advertises the dialed name, and has served a linearizable read.
#[derive(Debug)]
pub(super) struct Session {
    connection: Connection,
    slot: Slot,
    pub(super) served_by: Ids,
    pub(super) members: Vec<Member>,
    /// Whether a member has this pod's name, whatever its URL.
    pub(super) has_own_name: bool,
}

impl Cluster {
    /// Connects to all data pods concurrently, and verifies them. This needs no login.
    fn connect_all(&self) -> JoinSet<Result<Responder, Failure>> {
        let responder = |slot| {
            let cluster = self.clone();
            async move { Responder::connect(&cluster.names, slot, &cluster.tls).await }
        };
        (0..ORDINALS).map(Slot::Data).map(responder).collect()
    }

    /// Returns a session with each member that has a quorum. If the pods run several clusters, the
    /// local member's takes precedence.
    pub(super) async fn survey(&self) -> Vec<Session> {
        let session = |responder| {
            let cluster = self.clone();
            async move { cluster.log_in(responder).await }
        };
        let responders = self.connect_all().join_all().await.into_iter().flatten();
        let sessions: JoinSet<_> = responders.map(session).collect();
        let mut sessions: Vec<_> = sessions.join_all().await.into_iter().flatten().collect();
        let own = sessions.iter().find(|it| it.slot == self.names.me).or(sessions.first());
        let cluster = own.map(|it| it.served_by.cluster);
        sessions.retain(|it| Some(it.served_by.cluster) == cluster);
        sessions
    }

    /// Returns the pods that have a quorum in the local member's cluster, without logging in. A
    /// member checks the credentials of a linearizable request only after its read barrier.
    pub(super) async fn survey_anonymously(&self) -> BTreeSet<Slot> {
        let probe = |responder: Responder| {
            let cluster = Self { root_password_file: None, ..self.clone() };
            let found = (responder.slot, responder.ids);
            async move {
                let failure = cluster.log_in(responder).await.err();
                failure.as_ref().is_none_or(is_denial).then_some(found)
            }
        };
        let responders = self.connect_all().join_all().await.into_iter().flatten();
        let probes: JoinSet<_> = responders.map(probe).collect();
        let witness = self.witness_with_leader().await.map(|ids| (Slot::Witness, ids));
        let found: Vec<_> = probes.join_all().await.into_iter().flatten().chain(witness).collect();
        distinct_members(self.names.me, &found)
    }

    /// Returns the ID of the witness of the session's cluster, if it has a leader.
    pub(super) async fn healthy_witness(&self, session: &Session) -> Option<u64> {
        let Ids { cluster, member } = self.witness_with_leader().await?;
        let is_listed =
            session.members.iter().any(|it| it.id == member && it.slot == Some(Slot::Witness));
        (is_listed && cluster == session.served_by.cluster).then_some(member)
    }

    async fn witness_with_leader(&self) -> Option<Ids> {
        if !self.has_witness {
            return None;
        }
        responder::witness_with_leader(&self.names, &self.tls).await
    }

    /// Returns a session with the first member that has a quorum.
    pub(super) async fn session(&self) -> Result<Session, Failure> {
        Ok(self.sessions(1).await?.swap_remove(0))
    }

    /// Returns a session with each cluster that has a quorum, and at least one. The pods run
    /// several if the volumes of other survivors were kept after a rebuild.
    pub(super) async fn session_per_cluster(&self) -> Result<Vec<Session>, Failure> {
        self.sessions(usize::MAX).await
    }

    /// Returns between one and `limit` sessions, with distinct clusters. It logs in at one member at
    /// a time, because each login computes a password hash.
    async fn sessions(&self, limit: usize) -> Result<Vec<Session>, Failure> {
        let mut responders = self.connect_all();
        let mut sessions: Vec<Session> = Vec::new();
        let mut errors = BTreeSet::new();
        while sessions.len() < limit
            && let Some(responder) = responders.join_next().await
        {
            let is_known = |ids: Ids| sessions.iter().any(|it| it.served_by.cluster == ids.cluster);
            let session = match responder.map_err(Failure::new).flatten() {
                Ok(responder) if is_known(responder.ids) => continue,
                Ok(responder) => self.log_in(responder).await,
                Err(failure) => Err(failure),
            };
            match session {
                // A member that was catching up may have reported an earlier cluster ID at first.
                Ok(session) if is_known(session.served_by) => {}
                Ok(session) => sessions.push(session),
                Err(failure) => drop(errors.insert(failure.to_string())),
            }
        }
        if sessions.is_empty() {
            let errors = Vec::from_iter(errors).join("; ");
            return Err(Failure::new(format!("cannot list the members: {errors}")));
        }
        Ok(sessions)
    }

    async fn log_in(&self, responder: Responder) -> Result<Session, Failure> {
        let Responder { mut connection, slot, ids, .. } = responder;
        if let Some(password) = self.root_password()? {
            timed("log in as root", connection.log_in(ROOT, &password)).await?;
        }
        let mut session =
            Session { connection, slot, served_by: ids, members: Vec::new(), has_own_name: false };
        session.refresh(&self.names).await?;
        Ok(session)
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
        let own = Responder::connect(&self.names, self.names.me, &self.tls).await?;
        if own.requires_login {
            return Ok(());
        }
        let mut server = own.connection;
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

/// The pods that run distinct members of the same cluster as `me`. Without the member list, a stale
/// name shows only as another cluster, or as a member that responds under two names.
fn distinct_members(me: Slot, found: &[(Slot, Ids)]) -> BTreeSet<Slot> {
    let own = found.iter().find(|(slot, _)| *slot == me).map(|(_, ids)| ids.cluster);
    let peers = found.iter().filter(|(_, ids)| Some(ids.cluster) == own);
    let by_member: BTreeMap<u64, Slot> = peers.map(|(slot, ids)| (ids.member, *slot)).collect();
    by_member.into_values().collect()
}

impl Session {
    pub(super) fn quorum(&self) -> Quorum<'_> {
        Quorum { cluster: self.served_by.cluster, members: &self.members }
    }

    pub(super) async fn refresh(&mut self, names: &Names) -> Result<(), Failure> {
        let list = self.connection.member_list(pb::MemberListRequest { linearizable: true });
        let list = timed("reach a quorum", list).await?;
        responder::check_advertised(names, self.slot, &list)?;
        let member = |member: &pb::Member| Member {
            id: member.id,
            slot: names.slot_of(&member.name, &member.peer_ur_ls),
            is_learner: member.is_learner,
        };
        self.members = list.members.iter().map(member).collect();
        self.has_own_name = list.members.iter().any(|member| member.name == names.pod(names.me));
        self.served_by = Ids::of(list.header.as_ref())?;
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

    /// Returns this member as a source for [`assess`](crate::stop_check::assess).
    pub(super) async fn server(&self) -> Result<Server, Failure> {
        Server::query(self.connection.clone(), TIMEOUT).await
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

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn a_stale_name_does_not_count_as_a_healthy_pod() {
        let count = |cluster, member| {
            let found = [
                (Slot::Data(0), Ids { cluster: 7, member: 1 }),
                (Slot::Data(1), Ids { cluster: 7, member: 2 }),
                (Slot::Witness, Ids { cluster, member }),
            ];
            distinct_members(Slot::Data(0), &found).len()
        };
        assert_eq!([count(7, 3), count(8, 3), count(7, 2)], [3, 2, 2]);
    }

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
