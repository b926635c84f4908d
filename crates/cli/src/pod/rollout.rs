//! Unblocks a rolling update that pods of an old revision hold up.
//!
//! The StatefulSet controller replaces one pod at a time, and waits until it is ready. Readiness
//! needs a quorum, so the controller never reaches the other pods of a cluster that is down.
//!
//! A deleted pod returns with the new revision, which may be the faulty one. A pod that could recover
//! on its own revision is therefore deleted only with evidence that this does no harm.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    Pod,
    kubernetes::{PodState, Rollout},
    plan::Slot,
};
use crate::failure::Failure;

/// How long a rollout must stand still before a pod is replaced on weaker evidence. It covers an
/// election, and the first restarts of a container.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

/// The state of a container, as the kubelet reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    /// The pod is not scheduled, or its container cannot be created or keeps exiting.
    Stuck,
    /// It has not passed its startup probe, or has just exited.
    Starting,
    Started,
}

/// A data pod during a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Observed {
    ordinal: u32,
    is_updated: bool,
    is_terminating: bool,
    is_ready: bool,
    server: Server,
}

/// What else is known about the release.
#[derive(Clone, Copy, Debug, Default)]
struct Situation {
    /// Pods below this ordinal are meant to keep their revision.
    partition: u32,
    /// No cluster has been bootstrapped, and no pod has found data.
    is_new: bool,
    /// No pod has been replaced or has become ready for [`STALL_TIMEOUT`].
    is_stalled: bool,
}

/// Measures for how long a rollout has stood still.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The target revision with each pod's UID and readiness, and when they last changed.
    last: Option<(Snapshot, Instant)>,
}

type Snapshot = (String, Vec<(String, bool)>);

impl Progress {
    fn is_stalled(&mut self, snapshot: Snapshot) -> bool {
        self.last.take_if(|(last, _)| *last != snapshot);
        let (_, since) = self.last.get_or_insert_with(|| (snapshot, Instant::now()));
        STALL_TIMEOUT < since.elapsed()
    }
}

impl Pod {
    /// Deletes at most one pod, and only if it has not changed since it was read.
    pub(super) async fn unblock_rollout(&mut self, progress: &mut Progress) -> Result<(), Failure> {
        let Some(Rollout { revision, replicas, partition }) = self.api.rollout().await? else {
            *progress = Progress::default();
            return Ok(());
        };
        let mut pods: Vec<(u32, PodState)> = Vec::new();
        for ordinal in 0..replicas {
            let found = self.api.pod(&self.cluster.names.pod(Slot::Data(ordinal))).await?;
            pods.extend(found.map(|pod| (ordinal, pod)));
        }
        let observe = |(ordinal, pod): &(u32, PodState)| Observed {
            ordinal: *ordinal,
            is_updated: pod.revision() == Some(&*revision),
            is_terminating: pod.is_terminating(),
            is_ready: pod.is_ready(),
            server: pod.server(),
        };
        let observed: Vec<_> = pods.iter().map(observe).collect();
        let states = pods.iter().map(|(_, pod)| (pod.uid().to_owned(), pod.is_ready())).collect();
        let situation = Situation {
            partition,
            is_new: self.api.record().await?.0.founders.is_none(),
            is_stalled: progress.is_stalled((revision, states)),
        };
        let chosen = choose(&observed, situation);
        if let Some((ordinal, pod)) = pods.iter().find(|(ordinal, _)| Some(*ordinal) == chosen) {
            let name = self.cluster.names.pod(Slot::Data(*ordinal));
            self.api.delete_pod(&name, pod).await?;
            self.log(format!("deleted {name}, which has an old revision and blocks the rollout"));
        }
        Ok(())
    }
}

/// The ordinal of the pod to replace. `pods` are in ascending order.
fn choose(pods: &[Observed], situation: Situation) -> Option<u32> {
    let updated = || pods.iter().filter(|it| it.is_updated);
    let outdated = || pods.iter().filter(|it| !it.is_updated);
    let is_proven = updated().any(|it| it.server == Server::Started);
    let is_untried = updated().next().is_none();
    let has_nothing_to_lose = outdated().all(|it| it.server == Server::Stuck)
        && updated().all(|it| it.server != Server::Stuck);
    // The servers run but form no cluster, for example because they reject each other.
    let is_down = pods.iter().all(|it| !it.is_ready && !it.is_terminating)
        && updated().all(|it| it.server == Server::Started);
    let may_replace = |pod: &&Observed| match pod.server {
        // A pod that has stayed down is the cheapest place to try a revision.
        Server::Stuck => {
            is_proven
                || has_nothing_to_lose
                || situation.is_new
                || (is_untried && situation.is_stalled)
        }
        Server::Starting if situation.is_new => true,
        Server::Starting | Server::Started => is_proven && is_down && situation.is_stalled,
    };
    let candidates =
        outdated().filter(|it| !it.is_terminating && situation.partition <= it.ordinal);
    let best = candidates.filter(may_replace).max_by_key(|it| it.server == Server::Stuck);
    best.map(|it| it.ordinal)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECENT: Situation = Situation { partition: 0, is_new: false, is_stalled: false };
    const STALLED: Situation = Situation { is_stalled: true, ..RECENT };

    /// Each pod is a word such as `old-stuck`.
    fn replaced(pods: &str, situation: Situation) -> Option<u32> {
        let pod = |(ordinal, word): (u32, &str)| {
            let (revision, state) = word.split_once('-').unwrap();
            Observed {
                ordinal,
                is_updated: revision == "new",
                is_terminating: state == "terminating",
                is_ready: state == "ready",
                server: match state {
                    "stuck" => Server::Stuck,
                    "starting" => Server::Starting,
                    _ => Server::Started,
                },
            }
        };
        choose(&Vec::from_iter((0..).zip(pods.split(' ')).map(pod)), situation)
    }

    #[test]
    fn stuck_pods_are_replaced_once_the_new_revision_starts() {
        assert_eq!(replaced("old-stuck old-stuck new-started", RECENT), Some(1));
        assert_eq!(replaced("old-stuck old-ready new-ready", RECENT), Some(0));
        assert_eq!(replaced("old-stuck old-stuck new-starting", RECENT), Some(1));
        let partitioned = Situation { partition: 2, ..STALLED };
        assert_eq!(replaced("old-stuck old-stuck new-started", partitioned), None);
    }

    #[test]
    fn a_faulty_revision_does_not_spread() {
        for pods in [
            "old-stuck old-ready new-stuck",
            "old-stuck old-started new-starting",
            "old-stuck old-stuck new-stuck",
            "old-starting old-starting new-stuck",
            "old-started old-started new-stuck",
            "old-ready old-ready new-started",
        ] {
            assert_eq!(replaced(pods, STALLED), None, "{pods}");
        }
    }

    #[test]
    fn an_untried_revision_replaces_only_a_pod_that_stays_down() {
        let pods = "old-stuck old-ready old-terminating";
        assert_eq!([RECENT, STALLED].map(|it| replaced(pods, it)), [None, Some(0)]);
        assert_eq!(replaced("old-starting old-ready old-terminating", STALLED), None);
    }

    #[test]
    fn running_servers_are_replaced_one_at_a_time_and_only_without_a_ready_pod() {
        let pods = "old-started old-started new-started";
        assert_eq!([RECENT, STALLED].map(|it| replaced(pods, it)), [None, Some(1)]);
        assert_eq!(replaced("old-started old-terminating new-started", STALLED), None);
        assert_eq!(replaced("old-started new-starting new-started", STALLED), None);
        assert_eq!(replaced("old-started old-ready new-started", STALLED), None);
    }

    #[test]
    fn pods_that_wait_for_the_bootstrap_are_replaced() {
        let pods = "old-starting new-stuck new-stuck";
        let new = Situation { is_new: true, ..RECENT };
        assert_eq!([STALLED, new].map(|it| replaced(pods, it)), [None, Some(0)]);
    }
}
