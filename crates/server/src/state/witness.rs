//! The context of a witness's request handlers. A witness has a Raft node, but no store.

use kontiki::{Raft, Status, Witness};

use crate::{
    config::settings::Settings, state::members::MemberRegistry, status::Failure,
    telemetry::Certificates,
};

#[derive(Debug)]
pub(crate) struct WitnessService {
    pub(crate) raft: Raft<Witness>,
    pub(crate) registry: MemberRegistry,
    pub(crate) settings: Settings,
    pub(crate) certificates: Certificates,
}

impl WitnessService {
    /// Returns the node's status. Also updates the registry, because a witness applies no memberships.
    pub(crate) async fn status(&self) -> Result<Status, Failure> {
        let status = self.raft.status().await?;
        self.registry.expect(&status.membership);
        Ok(status)
    }
}

pub(crate) fn is_learner(status: &Status) -> bool {
    !status.membership.is_voter(status.identity.id)
}
