//! The application's handle to a running host.

use std::{
    any::{Any, TypeId},
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{
    Change, ChangeError, ChangeSet, MemberRole, Membership, Promotion, Rejection, Timestamp,
};
use tokio::sync::{oneshot, watch};

use super::backup::AnyWriter;
use crate::{
    Fault, ProposeError, Raft, ReadError, Retry, StateMachine, Status, Witness,
    backup::{BackupError, BackupInfo},
    clock::{BoxFuture, Clock},
    multi::{
        GroupError,
        engine::{Command, Input, Kinds, Reply},
        replica::{kind, placement},
    },
    runtime::{handle_parts::Phase, mailbox::Mailbox, request::ChangeResult},
};

/// The maximum number of voters in a group.
const HOSTS_MAX: usize = 7;

/// A handle to a process's replicas of many Raft groups. Clones refer to the same host.
///
/// The groups share one log, one port, a memory budget and a few threads. Each has an ordinary
/// [`Raft`] handle. Dropping such a handle does not stop its group, but dropping all clones of the
/// `Host` stops them all.
///
/// Besides its apply threads, a host has two threads for the log, six for snapshots, three for
/// opening and removing replicas, and three for other file access. It cannot form a group with
/// standalone nodes.
///
/// ```
/// use kontiki::{Application, Context, Host, Raft, Typed};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Serialize, Deserialize)]
/// struct Counter(u64);
///
/// impl Application for Counter {
///     type Command = u64;
///     type Response = u64;
///
///     fn apply(&mut self, amount: u64, _: &Context) -> u64 {
///         self.0 += amount;
///         self.0
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let host = Host::builder(1)
///     .data_dir(dir.path())
///     .peers([(1, "127.0.0.1:0")]) // one entry per host
///     .machines("counter", |_group| Ok(Typed::new(Counter::default())))
///     .start()
///     .await?;
///
/// let counter: Raft<Typed<Counter>> = host.create(17, "counter", [1]).await?;
/// assert_eq!(counter.execute(5).await?, 5);
/// host.delete(17).await?;
/// host.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[doc(alias("multi-raft", "MultiRaft", "NodeHost"))]
#[derive(Clone)]
pub struct Host(pub(crate) Arc<Shared>);

pub(crate) struct Shared {
    pub(crate) id: HostId,
    pub(in crate::multi) inbox: Mailbox<Input>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) kinds: Arc<Kinds>,
    pub(crate) phase: watch::Receiver<Phase>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The interval between retries, and between checks of a move.
    pub(super) poll_interval: Duration,
    pub(crate) request_timeout: Duration,
    /// Before this time, a running peer may not have connected or been discovered yet.
    pub(super) connected_at: Timestamp,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.inbox.push(Input::Failed(Fault::Shutdown));
    }
}

/// A summary of a host's state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostStatus {
    /// The number of running replicas, including quiescent ones.
    pub running_groups: usize,
    /// The number of replicas whose timers are suspended.
    pub quiescent_groups: usize,
    /// The number of replicas that have failed, could not be opened or were shut down.
    pub stopped_groups: usize,
    /// The number of replicas that lead their group.
    pub leaders: usize,
    /// The number of running replicas that are witnesses.
    pub witnesses: usize,
    /// The number of groups that this host leads and that need their witness to commit. See
    /// [`Redundancy::is_degraded`](crate::health::Redundancy::is_degraded).
    pub degraded_groups: usize,
    /// The number of committed entries with a single copy, in the groups that this host leads.
    pub single_copy_entries: u64,
    /// The size of the commands and entries that count towards the memory budget.
    pub memory_bytes: usize,
    /// The size of the shared log's segments, without preallocated ones.
    pub log_bytes: u64,
    /// Whether the log's disk is full, or has no space for an incoming snapshot or for one that the
    /// log's size limit requires. A blocked state machine takes no snapshots, so it does not count.
    pub is_storage_full: bool,
    /// The other hosts, in ascending order.
    pub peers: Vec<PeerStatus>,
}

/// Another host, as this one sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The host's ID.
    pub id: HostId,
    /// The address used to reach it. Empty if it is not known yet.
    pub address: String,
    /// Whether this host is connected to it, and its heartbeats arrive and report no stalled disk.
    pub is_healthy: bool,
}

/// A [`Raft`] of any state machine.
pub(crate) trait AnyRaft: Any + Send + Sync {
    fn status(&self) -> BoxFuture<'_, Result<Status, ReadError>>;
    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ReadError>>;
    fn change(&self, change: ChangeSet) -> BoxFuture<'_, ChangeResult>;
    fn backup(&self, to: Box<dyn AnyWriter>) -> BoxFuture<'_, BackupResult>;
}

impl dyn AnyRaft {
    fn is_witness(&self) -> bool {
        (self as &dyn Any).is::<Raft<Witness>>()
    }
}

type BackupResult = Result<(Box<dyn AnyWriter>, BackupInfo), BackupError>;

impl<S: StateMachine> AnyRaft for Raft<S> {
    fn status(&self) -> BoxFuture<'_, Result<Status, ReadError>> {
        Box::pin(self.status())
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async { self.read_barrier().await.map(drop) })
    }

    fn change(&self, change: ChangeSet) -> BoxFuture<'_, ChangeResult> {
        Box::pin(self.change_membership(change))
    }

    fn backup(&self, to: Box<dyn AnyWriter>) -> BoxFuture<'_, BackupResult> {
        Box::pin(self.backup(to))
    }
}

type Listing = Result<Arc<dyn AnyRaft>, GroupError>;

/// The handle of each running replica, or the reason why there is none.
#[derive(Default)]
pub(crate) struct Directory(RwLock<BTreeMap<GroupId, Listing>>);

impl Directory {
    pub(crate) fn set(&self, group: GroupId, listing: Listing) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(group, listing);
    }

    pub(crate) fn get(&self, group: GroupId) -> Listing {
        let listings = self.0.read().unwrap_or_else(PoisonError::into_inner);
        listings.get(&group).cloned().unwrap_or(Err(GroupError::Unknown(group)))
    }

    fn groups(&self) -> Vec<GroupId> {
        let listings = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let is_gone =
            |it: &Listing| matches!(it, Err(GroupError::Deleted(_) | GroupError::Moved(_)));
        listings.iter().filter(|(_, listing)| !is_gone(listing)).map(|(&id, _)| id).collect()
    }
}

impl Host {
    /// Returns this host's ID.
    #[must_use]
    pub fn id(&self) -> HostId {
        self.0.id
    }

    /// Creates a group with one voter on each of `hosts`, which must include this host. Returns once
    /// the local replica is durable. The other hosts create their replicas automatically.
    ///
    /// A majority of the hosts must be reachable, and this host must have met all of them before.
    /// Several of them may make the same call concurrently. Creating one ID with different hosts is
    /// detected only if the sets overlap and the calls do not race.
    ///
    /// # Errors
    ///
    /// Fails if the ID is in use or was deleted, if a host is unreachable or does not know `kind`,
    /// or if the local replica cannot be opened. After [`GroupError::Open`], the group exists.
    ///
    /// # Cancel safety
    ///
    /// The group may still be created if the future is dropped.
    pub async fn create<S: StateMachine>(
        &self,
        group: impl Into<GroupId>,
        kind: &str,
        hosts: impl IntoIterator<Item = impl Into<HostId>>,
    ) -> Result<Raft<S>, GroupError> {
        let (group, hosts) = (group.into(), self.check_hosts(hosts.into_iter().map(Into::into))?);
        self.create_on(group, kind, hosts, None).await
    }

    /// `hosts` has been checked, and includes `witness`.
    pub(super) async fn create_on<S: StateMachine>(
        &self,
        group: GroupId,
        kind: &str,
        hosts: Vec<HostId>,
        witness: Option<HostId>,
    ) -> Result<Raft<S>, GroupError> {
        let kind = self.check_kind::<S>(group, kind)?;
        let created =
            self.request(|reply| Command::Create { group, kind, hosts, witness, reply }).await;
        if matches!(created, Err(GroupError::AlreadyExists(_))) {
            // Let the caller get the handle of a replica that another founder has just created.
            drop(self.wait_until_open(group).await);
        }
        created.and_then(|()| self.group(group))
    }

    pub(super) fn check_kind<S: StateMachine>(
        &self,
        group: GroupId,
        kind: &str,
    ) -> Result<Arc<str>, GroupError> {
        match self.0.kinds.get_key_value(kind).filter(|_| !kind::is_witness(kind)) {
            Some((name, kind)) if kind.machine_type() == TypeId::of::<S>() => Ok(Arc::clone(name)),
            Some(_) => Err(GroupError::WrongType(group)),
            None => Err(GroupError::UnknownKind { host: self.id(), kind: kind.into() }),
        }
    }

    pub(super) fn check_hosts(
        &self,
        hosts: impl Iterator<Item = HostId>,
    ) -> Result<Vec<HostId>, GroupError> {
        let mut hosts: Vec<HostId> = hosts.collect();
        hosts.sort_unstable();
        let problem = if !hosts.contains(&self.id()) {
            "the list must include the host that creates the group"
        } else if !hosts.is_sorted_by(|a, b| a < b) {
            "the list contains a host twice"
        } else if HOSTS_MAX < hosts.len() {
            "a group can have at most 7 voters"
        } else {
            return Ok(hosts);
        };
        Err(GroupError::InvalidHosts(problem))
    }

    /// Returns the handle of a running replica. This is cheap enough to call for each request.
    ///
    /// # Errors
    ///
    /// Fails if this host has no running replica of the group, or if `S` is not its type.
    /// The type of a witness is [`Witness`].
    pub fn group<S: StateMachine>(&self, group: impl Into<GroupId>) -> Result<Raft<S>, GroupError> {
        let group = group.into();
        let raft = self.any(group)?;
        (&*raft as &dyn Any).downcast_ref().cloned().ok_or_else(|| match raft.is_witness() {
            true => GroupError::Witness(group),
            false => GroupError::WrongType(group),
        })
    }

    pub(super) fn data_replica(&self, group: GroupId) -> Listing {
        Some(self.any(group)?).filter(|raft| !raft.is_witness()).ok_or(GroupError::Witness(group))
    }

    pub(crate) fn any(&self, group: GroupId) -> Listing {
        match &*self.0.phase.borrow() {
            Phase::Running => self.0.directory.get(group),
            phase => Err(GroupError::HostStopped(phase.fault())),
        }
    }

    /// Returns the groups that have a replica on this host, including stopped ones.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        self.0.directory.groups()
    }

    /// Like [`group`](Self::group), but waits for a replica that is opening, and restarts one that
    /// has failed or was [shut down](Raft::shutdown). Earlier handles remain stopped.
    ///
    /// # Errors
    ///
    /// Fails if this host has no replica of the group, or if it cannot be opened.
    #[doc(alias("reopen", "restart"))]
    pub async fn open<S: StateMachine>(
        &self,
        group: impl Into<GroupId>,
    ) -> Result<Raft<S>, GroupError> {
        let group = group.into();
        self.request(|reply| Command::Open { group, restarts: true, reply }).await?;
        self.group(group)
    }

    pub(crate) async fn wait_until_open(&self, group: GroupId) -> Result<(), GroupError> {
        self.request(|reply| Command::Open { group, restarts: false, reply }).await
    }

    /// Replaces the group's voter on host `from` with a new one on host `to`. Call this on any host
    /// with a running data replica of the group. `from` may be down. If `to` is already a voter and
    /// `from` is not a member, this returns `Ok` without a change. The new member inherits the old
    /// one's [context](crate::Member::context), and a witness stays a witness.
    ///
    /// The new replica catches up as a learner before it takes over the vote. The old one is then
    /// discarded by its host. This waits without a timeout, because the copy can take long.
    ///
    /// Other [membership changes](Raft::change_membership) work too. A member's address is its host
    /// ID in decimal, such as `"4"`, and a member with any other address never gets a replica. A
    /// host has at most one replica of a group.
    ///
    /// # Errors
    ///
    /// Fails if `to` is unreachable or has a replica, if `from` has no voter, if the group has no
    /// quorum, or if the learner is removed. Repeating the call is safe, and resumes a move that has
    /// started. If this host is `from` and has discarded its replica, the call fails with
    /// [`GroupError::Moved`] unless `to` confirms the move.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the group's leader still completes a move that has started.
    pub async fn move_replica(
        &self,
        group: impl Into<GroupId>,
        from: impl Into<HostId>,
        to: impl Into<HostId>,
    ) -> Result<(), GroupError> {
        let (group, from, to) = (group.into(), from.into(), to.into());
        if from == to {
            return Err(GroupError::InvalidHosts("the source and the target are the same host"));
        }
        let has_started = AtomicBool::new(false);
        let run = async {
            let raft = self.data_replica(group)?;
            let plan = |membership: &Membership| plan_move(membership, group, from, to);
            self.retrying(|| self.run_move(&*raft, (group, to), plan, &has_started)).await
        };
        match run.await {
            Err(GroupError::Moved(_)) if from == self.id() => {
                if has_started.load(Ordering::Relaxed) {
                    return Ok(());
                }
                // The replica may have been discarded by force, or moved to a different host.
                self.request(|reply| Command::ConfirmDeparture { group, host: to, reply }).await
            }
            result => result,
        }
    }

    /// Follows `plan` until the group has a new voter on `host`.
    pub(super) async fn run_move(
        &self,
        raft: &dyn AnyRaft,
        (group, host): (GroupId, HostId),
        plan: impl Fn(&Membership) -> Result<MoveStep, GroupError>,
        has_started: &AtomicBool,
    ) -> Result<(), GroupError> {
        let of_read = |error| GroupError::of_read(group, error);
        raft.read_barrier().await.map_err(of_read)?;
        loop {
            let status = raft.status().await.map_err(of_read)?;
            let is_settled =
                status.membership_at.index <= status.commit_index && !status.membership.is_joint();
            match is_settled.then(|| plan(&status.membership)).transpose()? {
                Some(MoveStep::Done) => return Ok(()),
                Some(MoveStep::Start { .. }) if has_started.load(Ordering::Relaxed) => {
                    return Err(GroupError::MoveAborted(group));
                }
                Some(MoveStep::Start { change, is_witness }) => {
                    self.request(|reply| Command::CheckTarget { group, host, is_witness, reply })
                        .await?;
                    // A leader that was restored from a snapshot may not know older entries.
                    let expect = Some(status.last);
                    match raft.change(ChangeSet { changes: vec![change], expect }).await {
                        Ok(_) => {
                            has_started.store(true, Ordering::Relaxed);
                            raft.read_barrier().await.map_err(of_read)?;
                        }
                        Err(ProposeError::Rejected(Rejection::MembershipChanged { .. })) => {}
                        Err(error) => return Err(GroupError::of_change(group, error)),
                    }
                }
                Some(MoveStep::Wait) => has_started.store(true, Ordering::Relaxed),
                None => {}
            }
            self.pause().await;
        }
    }

    /// Deletes a group on all hosts, permanently. Call this on any host with a running data replica.
    ///
    /// Returns once the group has committed its deletion and this host has removed its data. Hosts
    /// that are down remove theirs when they return.
    ///
    /// # Errors
    ///
    /// Fails if this host has no running replica, if that replica cannot catch up, or if the group
    /// has no quorum. Repeating the call on any host is safe, and returns [`GroupError::Deleted`] if
    /// an earlier attempt succeeded.
    pub async fn delete(&self, group: impl Into<GroupId>) -> Result<(), GroupError> {
        let group = group.into();
        let raft = self.data_replica(group)?;
        match self.retrying(|| self.commit_deletion(&*raft, group)).await {
            Ok(()) | Err(GroupError::Deleted(_)) => {}
            Err(error) => return Err(error),
        }
        self.request(|reply| Command::Discard { group, reply }).await
    }

    async fn commit_deletion(&self, raft: &dyn AnyRaft, group: GroupId) -> Result<(), GroupError> {
        let of_read = |error| GroupError::of_read(group, error);
        loop {
            raft.read_barrier().await.map_err(of_read)?;
            let membership = raft.status().await.map_err(of_read)?.membership;
            let rejection = match raft.change(placement::deletion(&membership)).await {
                Ok(_) => return Ok(()),
                Err(ProposeError::Rejected(Rejection::InvalidChange(why))) => why,
                Err(error) => return Err(GroupError::of_change(group, error)),
            };
            match rejection {
                // The members are already marked, and the leader has committed that.
                ChangeError::Empty => return Ok(()),
                ChangeError::NoSuchMember(_) => {}
                why => {
                    let rejection = Rejection::InvalidChange(why);
                    return Err(GroupError::Change(ProposeError::Rejected(rejection)));
                }
            }
        }
    }

    /// Permanently discards this host's stopped replica, without the agreement of its group.
    ///
    /// Use this on each host of a group that cannot be [deleted](Self::delete) because its replicas
    /// keep failing. Any other replicas still count this one as a member, so the group loses its
    /// data and its quorum once a majority is discarded.
    ///
    /// # Errors
    ///
    /// Fails if this host has never had a replica of the group, or if the replica has not stopped.
    pub async fn force_discard(&self, group: impl Into<GroupId>) -> Result<(), GroupError> {
        let group = group.into();
        self.request(|reply| Command::Abandon { group, reply }).await
    }

    /// Adds a host, or changes its address. This is needed only if neither host knows the other,
    /// because hosts learn and remember the addresses of those that connect to them.
    ///
    /// An address in `peers` overrides a learned one, so update that list too.
    pub fn add_peer(&self, host: impl Into<HostId>, address: impl Into<String>) {
        self.0.inbox.push(Input::Command(Command::AddPeer(host.into(), address.into())));
    }

    /// Returns a summary of the host's state. It wakes no group.
    ///
    /// # Errors
    ///
    /// Fails if the host has stopped.
    pub async fn status(&self) -> Result<HostStatus, GroupError> {
        let (reply, response) = oneshot::channel();
        self.0.inbox.push(Input::Command(Command::Status(reply)));
        response.await.map_err(|_| self.stopped_error())
    }

    /// Transfers the leadership of the groups that this host leads, and stops all replicas. Waits
    /// until their state machines are dropped and the data directory and port are released.
    ///
    /// # Errors
    ///
    /// Returns the fault if the host had already failed.
    pub async fn shutdown(self) -> Result<(), Fault> {
        self.0.inbox.push(Input::Command(Command::Shutdown));
        match self.stopped().await {
            Fault::Shutdown => Ok(()),
            fault => Err(fault),
        }
    }

    /// Waits until the host has stopped and released its resources, and returns the reason. The
    /// failure of a single group does not stop the host.
    pub async fn stopped(&self) -> Fault {
        let mut phase = self.0.phase.clone();
        drop(phase.wait_for(|phase| matches!(phase, Phase::Stopped(_))).await);
        phase.borrow().fault()
    }

    /// Repeats an idempotent operation that fails during an election, until the request timeout.
    pub(super) async fn retrying<F: Future<Output = Result<(), GroupError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<(), GroupError> {
        let deadline = self.0.clock.now() + self.0.request_timeout;
        loop {
            match operation().await {
                Err(GroupError::Change(error))
                    if error.retry() != Retry::No && self.0.clock.now() < deadline =>
                {
                    self.pause().await;
                }
                result => return result,
            }
        }
    }

    /// Waits until a peer that is not healthy can be assumed to be down.
    pub(super) async fn wait_for_connections(&self) {
        self.0.clock.sleep_until(self.0.connected_at).await;
    }

    pub(crate) async fn pause(&self) {
        self.0.clock.sleep_until(self.0.clock.now() + self.0.poll_interval).await;
    }

    pub(in crate::multi) async fn request(
        &self,
        command: impl FnOnce(Reply) -> Command,
    ) -> Result<(), GroupError> {
        let (reply, response) = oneshot::channel();
        self.0.inbox.push(Input::Command(command(reply)));
        response.await.unwrap_or_else(|_| Err(self.stopped_error()))
    }

    pub(super) fn stopped_error(&self) -> GroupError {
        GroupError::HostStopped(self.0.phase.borrow().fault())
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("id", &self.0.id).finish_non_exhaustive()
    }
}

pub(crate) enum MoveStep {
    Start { change: Change, is_witness: bool },
    Wait,
    Done,
}

/// Determines the state of a move from a committed membership that is not joint.
pub(crate) fn plan_move(
    membership: &Membership,
    group: GroupId,
    from: HostId,
    to: HostId,
) -> Result<MoveStep, GroupError> {
    let is_voter =
        |host| placement::member_on(membership, host).filter(|it| it.role == MemberRole::Voter);
    let Some(old) = is_voter(from) else {
        let is_done = is_voter(to).is_some() && placement::member_on(membership, from).is_none();
        return is_done
            .then_some(MoveStep::Done)
            .ok_or(GroupError::NotAVoter { group, host: from });
    };
    let replacing = MemberRole::Learner { promotion: Promotion::Replacing(old.id) };
    let replacement = membership.members.iter().find(|member| member.role == replacing);
    match (replacement.and_then(placement::host_of), placement::member_on(membership, to)) {
        (Some(host), _) if host == to => Ok(MoveStep::Wait),
        (Some(host), _) => Err(GroupError::AlreadyPlaced { group, host }),
        (None, Some(_)) => Err(GroupError::AlreadyPlaced { group, host: to }),
        (None, None) => {
            let is_witness = old.is_witness();
            let address = placement::address_of(to);
            let change = Change::Replace { old: old.id, address, context: old.context.clone() };
            Ok(MoveStep::Start { change, is_witness })
        }
    }
}
