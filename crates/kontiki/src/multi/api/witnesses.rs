//! Places the witness of a group on a host.

use std::sync::atomic::AtomicBool;

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{Change, Membership};

use super::handle::MoveStep;
use crate::{
    Raft, StateMachine,
    multi::{GroupError, Host, replica::placement},
};

impl Host {
    /// Like [`create`](Self::create), with a further voter on host `witness` that stores no commands
    /// and never leads. That host does not need to know `kind`. Call this on one of `hosts`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`create`](Self::create). Also fails if `hosts` includes `witness`.
    ///
    /// # Cancel safety
    ///
    /// The group may still be created if the future is dropped.
    pub async fn create_with_witness<S: StateMachine>(
        &self,
        group: impl Into<GroupId>,
        kind: &str,
        hosts: impl IntoIterator<Item = impl Into<HostId>>,
        witness: impl Into<HostId>,
    ) -> Result<Raft<S>, GroupError> {
        let (group, witness) = (group.into(), witness.into());
        let hosts = self.check_hosts(hosts.into_iter().map(Into::into))?;
        let hosts = self.check_hosts(hosts.into_iter().chain([witness]))?;
        self.create_on(group, kind, hosts, Some(witness)).await
    }

    /// Adds a witness on `host` to a group, and waits without a timeout until it votes. That host
    /// does not need to know the group's kind. Call this on any host with a running data replica.
    ///
    /// [`move_replica`](Self::move_replica) replaces a witness, and [`Change::Remove`] removes it.
    ///
    /// # Errors
    ///
    /// Fails if `host` is unreachable or has a data replica, or if the group has another witness or no
    /// quorum. Repeating the call is safe.
    ///
    /// # Cancel safety
    ///
    /// The witness may still be added if the future is dropped.
    #[doc(alias("arbiter", "tiebreaker"))]
    pub async fn add_witness(
        &self,
        group: impl Into<GroupId>,
        host: impl Into<HostId>,
    ) -> Result<(), GroupError> {
        let (group, host) = (group.into(), host.into());
        let (raft, has_started) = (self.data_replica(group)?, AtomicBool::new(false));
        let plan = |membership: &Membership| match placement::member_on(membership, host) {
            Some(member) if !member.is_witness() => Err(GroupError::AlreadyPlaced { group, host }),
            Some(member) if membership.is_voter(member.id) => Ok(MoveStep::Done),
            Some(_) => Ok(MoveStep::Wait),
            None => {
                let change = Change::add_witness(placement::address_of(host));
                Ok(MoveStep::Start { change, is_witness: true })
            }
        };
        self.retrying(|| self.run_move(&*raft, (group, host), plan, &has_started)).await
    }
}
