//! The decisions of a pod, as pure functions of what it has observed.
//!
//! The StatefulSet's `replicas` is the desired size, and pod N runs the member with ordinal N.
//! A witness has a StatefulSet of its own, and joins the cluster that the data pods bootstrap.
//! Whether to bootstrap, join, replace or give up data is decided by [`join`], as for any node.
//! Observations may be stale by the time that a step runs. That is safe, because the leader
//! validates each membership change, and the API server serializes changes to the [`Record`].

use std::collections::{BTreeMap, BTreeSet};

use kontiki_server::join::{self, Listing, Policy, Response, Step, Wait};

/// The smallest cluster that tolerates a failure.
const VOTERS_MIN: u32 = 3;

/// A pod of the release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Slot {
    /// The data pod with this ordinal.
    Data(u32),
    Witness,
}

/// The desired pods.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    /// The number of data pods.
    pub(super) replicas: u32,
    pub(super) has_witness: bool,
    /// The chart's values ask for one member, and there is one replica.
    pub(super) is_single: bool,
}

impl Size {
    /// The pods that should be members, in order.
    pub(super) fn slots(self) -> impl Iterator<Item = Slot> {
        (0..self.replicas).map(Slot::Data).chain(self.has_witness.then_some(Slot::Witness))
    }

    pub(super) fn includes(self, slot: Slot) -> bool {
        self.slots().any(|it| it == slot)
    }

    /// Whether the StatefulSet is being stopped instead of resized, which keeps the membership.
    pub(super) fn is_shutdown(self) -> bool {
        !self.is_single && self.replicas < VOTERS_MIN - u32::from(self.has_witness)
    }
}

/// An entry of a linearizable member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: u64,
    /// `None` for a member outside the release, which is never changed.
    pub(super) slot: Option<Slot>,
    pub(super) is_learner: bool,
}

/// The linearizable member list of a verified responder.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quorum<'a> {
    pub(super) cluster: u64,
    pub(super) members: &'a [Member],
}

/// The bootstrap record, which lets one set of volumes bootstrap a cluster, once.
///
/// Each pod registers its empty volume under a random ID. When all have done so, the record is
/// sealed. A volume that replaces a lost one has another ID, so it can only join.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// The IDs of the registered volumes, by ordinal.
    pub(super) volumes: BTreeMap<u32, String>,
    /// The number of initial members, once the record is sealed. It is 0 if the cluster is older
    /// than the record.
    pub(super) founders: Option<u32>,
}

impl Record {
    /// The cluster token. It is unique, so that a volume of an earlier cluster cannot join this one.
    pub(super) fn token(&self) -> String {
        self.volumes.values().map(String::as_str).collect()
    }
}

/// A step towards starting the server on an empty volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// Register the empty volume in the record, under this ordinal.
    Register(u32),
    /// Seal the record with this number of initial members.
    Seal(u32),
    /// Start as one of this number of initial members.
    Bootstrap(u32),
    /// Change the members of the quorum at this position.
    Change(usize, Change),
    Wait(&'static str),
}

/// A membership change on behalf of an empty volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Add a member, and start as that member.
    Add,
    /// Register a replacement for this voter, and start as the replacement.
    Replace(u64),
    /// Remove the learner of an earlier attempt, which may be bound to a lost volume.
    RemoveLearner(u64),
}

pub(super) const SURPLUS: &str = "this pod's ordinal is beyond the StatefulSet's replicas";
const NOT_ALL_EMPTY: &str = "the volume is empty and no quorum is reachable; a new cluster is \
    bootstrapped once all pods have started with empty volumes";
const NOT_TWO: &str = "the witness joins only a StatefulSet with 2 replicas";
const NO_CLUSTER: &str = "the witness joins once both data pods are running";
const SEVERAL_CLUSTERS: &str = "the pods run several clusters; back up each, then delete the \
    claims of those that kept their data from before a rebuild or a restore";
const NO_QUORUM: &str = "the volume is empty and the existing cluster has no reachable quorum; \
    restart the members that have data, or see \"Recover from quorum loss\" in \
    docs/operations/helm.md";

/// How `members` list this pod. `is_founder` is whether the sealed record names its volume.
fn listing(me: Slot, members: &[Member], is_founder: bool) -> Listing {
    // A learner is newer than the voter that it replaces.
    let own = members.iter().filter(|it| it.slot == Some(me)).max_by_key(|it| it.is_learner);
    match own {
        None => Listing::Absent,
        Some(&Member { id, is_learner: false, .. }) if is_founder => {
            Listing::Awaited { id, is_initial: true }
        }
        // The client API does not show whether the member has run, so assume that it has.
        Some(&Member { id, is_learner, .. }) => Listing::Taken { id, is_learner },
    }
}

/// Unverified responders are omitted, because the record alone decides whether a cluster exists.
fn responses(me: Slot, quorums: &[Quorum<'_>], is_founder: bool) -> Vec<Response> {
    let response = |&Quorum { cluster, members }: &Quorum<'_>| Response {
        cluster,
        is_verified: true,
        member: listing(me, members, is_founder),
    };
    quorums.iter().map(response).collect()
}

/// Whether the cluster has removed the member whose data is on this pod's volume.
pub(super) fn is_removed(me: Slot, quorums: &[Quorum<'_>]) -> bool {
    join::is_removed(&responses(me, quorums, false))
}

/// The next step of a pod whose volume has no data. `volume` is its ID, if it has one.
pub(super) fn start_empty(
    me: Slot,
    size: Size,
    volume: Option<&str>,
    record: &Record,
    quorums: &[Quorum<'_>],
) -> Start {
    if !size.includes(me) {
        return Start::Wait(SURPLUS);
    }
    let replicas = size.replicas;
    // An upgrade that enables the witness is rejected, but still creates its pod.
    if me == Slot::Witness && replicas != VOTERS_MIN - 1 {
        return Start::Wait(NOT_TWO);
    }
    let registered = record
        .volumes
        .iter()
        .find(|(ordinal, id)| Slot::Data(**ordinal) == me && Some(id.as_str()) == volume);
    let founders = record
        .founders
        .filter(|founders| registered.is_some_and(|(ordinal, _)| ordinal < founders));
    let is_founder = founders.is_some();
    let policy = Policy::Enroll { may_bootstrap: is_founder };
    match join::decide(policy, &responses(me, quorums, is_founder)) {
        // Only a founder is ever awaited.
        Step::Bootstrap | Step::Start { .. } => {
            founders.map_or(Start::Wait(NO_QUORUM), Start::Bootstrap)
        }
        Step::Add { response } => Start::Change(response, Change::Add),
        Step::Replace { response, id } => Start::Change(response, Change::Replace(id)),
        Step::RemoveLearner { response, id } => Start::Change(response, Change::RemoveLearner(id)),
        Step::Wait(Wait::NoCluster) => complete_record(me, size, registered.is_some(), record),
        Step::Wait(Wait::Clusters(..)) => Start::Wait(SEVERAL_CLUSTERS),
        Step::Wait(Wait::Unverified | Wait::NotAMember | Wait::Taken { .. }) => {
            Start::Wait(NO_QUORUM)
        }
    }
}

/// The next step towards a sealed record, which would permit a bootstrap.
fn complete_record(me: Slot, size: Size, is_registered: bool, record: &Record) -> Start {
    let Slot::Data(ordinal) = me else { return Start::Wait(NO_CLUSTER) };
    let are_all_empty = (0..size.replicas).all(|ordinal| record.volumes.contains_key(&ordinal));
    if record.founders.is_some() {
        Start::Wait(NO_QUORUM)
    } else if !is_registered {
        Start::Register(ordinal)
    } else if are_all_empty && !size.is_shutdown() {
        Start::Seal(size.replicas)
    } else {
        Start::Wait(NOT_ALL_EMPTY)
    }
}

/// The members to remove after a scale-down. Voters stay until all remaining pods are voters.
pub(super) fn surplus(size: Size, members: &[Member]) -> Vec<u64> {
    if size.is_shutdown() {
        return Vec::new();
    }
    let is_voter = |slot| members.iter().any(|it| it.slot == Some(slot) && !it.is_learner);
    let is_complete = size.slots().all(is_voter);
    let beyond = members.iter().filter(|it| it.slot.is_some_and(|slot| !size.includes(slot)));
    beyond.filter(|it| it.is_learner || is_complete).map(|it| it.id).collect()
}

/// Whether a terminating pod may stop its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Now,
    /// It is the only member, and no other is expected, so waiting cannot prevent the outage.
    Alone,
    /// The member must be removed first.
    AfterRemoval,
    /// Another voter must recover first.
    AfterRecovery,
    /// Waiting helps only if the quorum is about to return, as during an election.
    NoQuorum,
}

/// `size` is `None` if the API server is unreachable. `healthy` holds the IDs of the members
/// that have just served a linearizable read, and of a witness that has a leader.
pub(super) fn stop(
    me: Slot,
    size: Option<Size>,
    members: Option<&[Member]>,
    healthy: &BTreeSet<u64>,
) -> Stop {
    let has_left = members.is_some_and(|members| listing(me, members, false) == Listing::Absent);
    if size.is_some_and(Size::is_shutdown) || has_left {
        return Stop::Now;
    }
    if size.is_some_and(|size| !size.includes(me)) {
        return Stop::AfterRemoval;
    }
    let Some(members) = members else { return Stop::NoQuorum };
    if size.is_none_or(|size| size.is_single) && members.len() == 1 {
        return Stop::Alone;
    }
    let has_quorum_without = |leaving: &[u64]| {
        let voters = || members.iter().filter(|it| !it.is_learner && !leaving.contains(&it.id));
        let remaining = voters().filter(|it| it.slot != Some(me) && healthy.contains(&it.id));
        voters().count() < 2 * remaining.count()
    };
    // A scale-down may complete while this pod restarts.
    let leaving = size.map(|size| surplus(size, members)).unwrap_or_default();
    let is_safe = has_quorum_without(&[]) && has_quorum_without(&leaving);
    if is_safe { Stop::Now } else { Stop::AfterRecovery }
}

/// Whether a pod that may not list the members can stop. `healthy` holds the pods that
/// have a quorum.
pub(super) fn may_stop_without_members(
    me: Slot,
    size: Option<Size>,
    healthy: &BTreeSet<Slot>,
) -> bool {
    size.is_some_and(|it| it.includes(me) && healthy.iter().copied().eq(it.slots()))
}

#[cfg(test)]
mod tests {
    use super::{
        Slot::{Data, Witness},
        *,
    };

    const TWO_SITES: Size = Size { replicas: 2, has_witness: true, is_single: false };
    const SINGLE: Size = Size { replicas: 1, has_witness: false, is_single: true };

    const fn size(replicas: u32) -> Size {
        Size { replicas, has_witness: false, is_single: false }
    }

    fn two_sites() -> Vec<Member> {
        let mut members = voters(3);
        members[2].slot = Some(Witness);
        members
    }

    /// Voters whose IDs equal their ordinals.
    fn voters(count: u32) -> Vec<Member> {
        let voter = |ordinal| Member {
            id: u64::from(ordinal),
            slot: Some(Data(ordinal)),
            is_learner: false,
        };
        (0..count).map(voter).collect()
    }

    fn quorum(members: &[Member]) -> Quorum<'_> {
        Quorum { cluster: 1, members }
    }

    fn with_learner(mut members: Vec<Member>, ordinal: u32) -> Vec<Member> {
        members.push(Member { id: 99, slot: Some(Data(ordinal)), is_learner: true });
        members
    }

    fn record(registered: u32, founders: Option<u32>) -> Record {
        Record { volumes: (0..registered).map(|it| (it, format!("v{it}"))).collect(), founders }
    }

    #[test]
    fn a_cluster_is_bootstrapped_once_all_volumes_are_registered() {
        let start = |volume, record| start_empty(Data(0), size(3), volume, &record, &[]);
        assert_eq!(start(None, record(0, None)), Start::Register(0));
        assert_eq!(start(Some("v0"), record(2, None)), Start::Wait(NOT_ALL_EMPTY));
        assert_eq!(start(Some("other"), record(3, None)), Start::Register(0));
        assert_eq!(start(Some("v0"), record(3, None)), Start::Seal(3));
        assert_eq!(start(Some("v0"), record(3, Some(3))), Start::Bootstrap(3));
        let alone = start_empty(Data(0), size(1), Some("v0"), &record(1, None), &[]);
        assert_eq!(alone, Start::Wait(NOT_ALL_EMPTY));
    }

    #[test]
    fn a_single_member_bootstraps_once_and_restarts_without_waiting() {
        let start = |volume, record| start_empty(Data(0), SINGLE, Some(volume), &record, &[]);
        assert_eq!(start("v0", record(1, None)), Start::Seal(1));
        assert_eq!(start("v0", record(1, Some(1))), Start::Bootstrap(1));
        assert_eq!(start("new", record(1, Some(1))), Start::Wait(NO_QUORUM));
        let stop = |size, count| stop(Data(0), Some(size), Some(&voters(count)), &[0, 1, 2].into());
        assert_eq!(stop(SINGLE, 1), Stop::Alone);
        assert_eq!(stop(size(3), 1), Stop::AfterRecovery);
        assert_eq!(stop(SINGLE, 3), Stop::AfterRecovery);
        assert_eq!(surplus(SINGLE, &voters(3)), [1, 2]);
    }

    #[test]
    fn a_late_founder_bootstraps_unless_it_was_removed() {
        let start = |members: &[_]| {
            start_empty(Data(4), size(5), Some("v4"), &record(5, Some(5)), &[quorum(members)])
        };
        assert_eq!(start(&voters(5)), Start::Bootstrap(5));
        assert_eq!(start(&voters(3)), Start::Change(0, Change::Add));
    }

    /// This covers the loss of any number of volumes, and a partitioned pod.
    #[test]
    fn a_new_volume_never_bootstraps_after_the_record_is_sealed() {
        for (replicas, founders) in [(3, 0), (3, 3), (3, 5), (5, 0), (5, 3), (5, 5)] {
            for me in 0..replicas {
                for volume in [None, Some("new")] {
                    let start = start_empty(
                        Data(me),
                        size(replicas),
                        volume,
                        &record(5, Some(founders)),
                        &[],
                    );
                    assert_eq!(start, Start::Wait(NO_QUORUM));
                }
            }
        }
        // The volume was registered during a reinstallation, before a pod with data sealed the record.
        let start = start_empty(Data(0), size(3), Some("v0"), &record(1, Some(0)), &[]);
        assert_eq!(start, Start::Wait(NO_QUORUM));
    }

    #[test]
    fn an_empty_pod_joins_a_running_cluster_whatever_the_record_holds() {
        for record in [record(0, None), record(3, None), record(3, Some(3))] {
            let start = |me, members: &[_]| {
                start_empty(Data(me), size(5), None, &record, &[quorum(members)])
            };
            assert_eq!(start(3, &voters(3)), Start::Change(0, Change::Add));
            assert_eq!(start(1, &voters(3)), Start::Change(0, Change::Replace(1)));
            assert_eq!(
                start(1, &with_learner(voters(3), 1)),
                Start::Change(0, Change::RemoveLearner(99))
            );
            assert_eq!(start(5, &voters(3)), Start::Wait(SURPLUS));
        }
    }

    #[test]
    fn data_is_quarantined_only_after_a_quorum_confirms_the_removal() {
        assert!(!is_removed(Data(3), &[]));
        assert!(!is_removed(Data(3), &[quorum(&with_learner(voters(3), 3))]));
        assert!(is_removed(Data(3), &[quorum(&voters(3))]));
    }

    #[test]
    fn several_clusters_permit_no_change() {
        let members = voters(3);
        let both = [Quorum { cluster: 2, members: &members[..1] }, quorum(&members)];
        assert!(!is_removed(Data(2), &both));
        let start = start_empty(Data(2), size(3), None, &record(3, Some(3)), &both);
        assert_eq!(start, Start::Wait(SEVERAL_CLUSTERS));
    }

    #[test]
    fn only_members_beyond_a_complete_cluster_are_removed() {
        assert_eq!(surplus(size(3), &voters(5)), [3, 4]);
        for replicas in [0, 1, 2, 5] {
            assert!(surplus(size(replicas), &voters(5)).is_empty());
        }
        assert_eq!(surplus(size(3), &with_learner(voters(5).split_off(1), 4)), [99]);
        let mut members = voters(4);
        members[3].slot = None;
        assert!(surplus(size(3), &members).is_empty());
    }

    #[test]
    fn a_pod_stops_only_if_the_other_voters_are_a_quorum() {
        for replicas in [None, Some(size(3))] {
            let stop = |members: &[_], healthy: &[u64]| {
                stop(Data(2), replicas, Some(members), &healthy.iter().copied().collect())
            };
            assert_eq!(stop(&voters(3), &[0, 1, 2]), Stop::Now);
            assert_eq!(stop(&voters(3), &[1, 2]), Stop::AfterRecovery);
            assert_eq!(stop(&with_learner(voters(3), 0), &[1, 2, 99]), Stop::AfterRecovery);
            assert_eq!(stop(&voters(4), &[0, 1, 2]), Stop::AfterRecovery);
            assert_eq!(stop(&voters(5), &[0, 1, 4]), Stop::Now);
        }
        let with_size =
            |replicas| stop(Data(2), Some(size(replicas)), Some(&voters(5)), &[1, 3, 4].into());
        assert_eq!((with_size(5), with_size(3)), (Stop::Now, Stop::AfterRecovery));
        assert_eq!(stop(Data(2), Some(size(3)), None, &BTreeSet::new()), Stop::NoQuorum);
    }

    #[test]
    fn a_pod_without_credentials_stops_only_if_all_pods_are_healthy() {
        assert!(may_stop_without_members(Data(1), Some(size(3)), &[0, 1, 2].map(Data).into()));
        assert!(!may_stop_without_members(Data(1), Some(size(3)), &[0, 1].map(Data).into()));
        assert!(!may_stop_without_members(Data(1), Some(size(3)), &[0, 1, 2, 3].map(Data).into()));
        assert!(!may_stop_without_members(Data(3), Some(size(3)), &[0, 1, 2].map(Data).into()));
        assert!(!may_stop_without_members(Data(1), None, &[0, 1, 2].map(Data).into()));
    }

    #[test]
    fn a_pod_leaves_on_a_scale_down_but_not_on_a_shutdown() {
        let stop = |replicas, members: Option<&[_]>| {
            stop(Data(4), Some(size(replicas)), members, &[].into())
        };
        assert_eq!(stop(3, Some(&voters(5))), Stop::AfterRemoval);
        assert_eq!(stop(3, None), Stop::AfterRemoval);
        assert_eq!(stop(3, Some(&voters(4))), Stop::Now);
        assert_eq!(stop(0, Some(&voters(5))), Stop::Now);
    }

    #[test]
    fn two_data_pods_bootstrap_and_the_witness_only_joins() {
        let record = record(2, None);
        assert_eq!(start_empty(Data(0), TWO_SITES, Some("v0"), &record, &[]), Start::Seal(2));
        let start =
            |size, quorums: &[Quorum<'_>]| start_empty(Witness, size, None, &record, quorums);
        assert_eq!(start(TWO_SITES, &[]), Start::Wait(NO_CLUSTER));
        assert_eq!(start(TWO_SITES, &[quorum(&voters(2))]), Start::Change(0, Change::Add));
        assert_eq!(start(TWO_SITES, &[quorum(&two_sites())]), Start::Change(0, Change::Replace(2)));
        let three = Size { replicas: 3, ..TWO_SITES };
        assert_eq!(start(three, &[quorum(&voters(3))]), Start::Wait(NOT_TWO));
        assert!(surplus(TWO_SITES, &two_sites()).is_empty());
    }

    #[test]
    fn a_witness_counts_towards_the_quorum_of_a_terminating_pod() {
        let stop =
            |me, healthy: [u64; 2]| stop(me, Some(TWO_SITES), Some(&two_sites()), &healthy.into());
        assert_eq!((stop(Data(0), [1, 2]), stop(Witness, [0, 1])), (Stop::Now, Stop::Now));
        assert_eq!(stop(Data(0), [0, 1]), Stop::AfterRecovery);
        assert_eq!(stop(Witness, [0, 2]), Stop::AfterRecovery);
        assert!(!may_stop_without_members(Data(0), Some(TWO_SITES), &[Data(0), Data(1)].into()));
    }
}
