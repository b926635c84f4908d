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

/// How long a new server has to crash, or to join a cluster that has a quorum. It exceeds the time
/// that a pod without a quorum takes to fail its readiness probe.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(20);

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
    has_restarted: bool,
    server: Server,
}

impl Observed {
    /// The controller creates a missing pod with the new revision, which admission may reject.
    const fn missing(ordinal: u32) -> Self {
        Self {
            ordinal,
            is_updated: true,
            is_terminating: false,
            is_ready: false,
            has_restarted: false,
            server: Server::Stuck,
        }
    }

    /// Between its back-offs, a server that keeps exiting appears to be starting.
    fn is_failing(&self) -> bool {
        self.server == Server::Stuck || (self.server == Server::Starting && self.has_restarted)
    }
}

/// What else is known about the release.
#[derive(Clone, Copy, Debug, Default)]
struct Situation {
    /// Pods below this ordinal are meant to keep their revision.
    partition: u32,
    /// No cluster has been bootstrapped, and no pod has found data.
    is_new: bool,
    /// The time since a pod was replaced, or its readiness changed.
    stalled_for: Duration,
    /// The new revision has failed to join a cluster that had a quorum.
    is_suspect: bool,
}

/// Measures for how long a rollout has stood still.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The target revision with each pod's UID and readiness, and when they last changed.
    last: Option<(Snapshot, Instant)>,
}

type Snapshot = (String, Vec<(String, bool)>);

impl Progress {
    fn stalled_for(&mut self, snapshot: Snapshot) -> Duration {
        self.last.take_if(|(last, _)| *last != snapshot);
        let (_, since) = self.last.get_or_insert_with(|| (snapshot, Instant::now()));
        since.elapsed()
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
        let observe = |ordinal: u32| match pods.iter().find(|it| it.0 == ordinal) {
            Some((_, pod)) => Observed {
                ordinal,
                is_updated: pod.revision() == Some(&*revision),
                is_terminating: pod.is_terminating(),
                is_ready: pod.is_ready(),
                has_restarted: pod.has_restarted(),
                server: pod.server(),
            },
            None => Observed::missing(ordinal),
        };
        let observed: Vec<_> = (0..replicas).map(observe).collect();
        let states = pods.iter().map(|(_, pod)| (pod.uid().to_owned(), pod.is_ready())).collect();
        let was_suspect = self.api.suspect_revision().await?.as_ref() == Some(&revision);
        let situation = Situation {
            partition,
            is_new: self.api.record().await?.0.founders.is_none(),
            stalled_for: progress.stalled_for((revision.clone(), states)),
            is_suspect: was_suspect,
        };
        // After a later outage, the pods no longer show that the new revision was the faulty one.
        let is_suspect = is_suspect(&observed, situation);
        if is_suspect != was_suspect {
            self.api.set_suspect_revision(is_suspect.then_some(&*revision)).await?;
        }
        if is_suspect {
            return Err(Failure::new(format!(
                "revision {revision} has not joined the running cluster, so it replaces no more pods"
            )));
        }
        let chosen = choose(&observed, situation);
        if let Some((ordinal, pod)) = pods.iter().find(|(ordinal, _)| Some(*ordinal) == chosen) {
            let name = self.cluster.names.pod(Slot::Data(*ordinal));
            self.api.delete_pod(&name, pod).await?;
            self.log(format!("deleted {name}, which has an old revision and blocks the rollout"));
        }
        Ok(())
    }
}

/// Whether the new revision starts but cannot join, for example because the members reject it.
fn is_suspect(pods: &[Observed], situation: Situation) -> bool {
    let updated = || pods.iter().filter(|it| it.is_updated);
    let fails_to_join = TRIAL_TIMEOUT < situation.stalled_for
        && pods.iter().any(|it| it.is_ready)
        && updated().any(|it| it.server == Server::Started);
    (situation.is_suspect || fails_to_join) && !updated().any(|it| it.is_ready)
}

/// The ordinal of the pod to replace. `pods` are in ascending order.
fn choose(pods: &[Observed], situation: Situation) -> Option<u32> {
    let updated = || pods.iter().filter(|it| it.is_updated);
    let outdated = || pods.iter().filter(|it| !it.is_updated);
    let is_stalled = STALL_TIMEOUT < situation.stalled_for;
    // Without a quorum, a new server can only show that it starts.
    let is_proven = if pods.iter().any(|it| it.is_ready) {
        updated().any(|it| it.is_ready)
    } else {
        updated().any(|it| it.server == Server::Started)
    };
    let is_untried = updated().next().is_none();
    let has_nothing_to_lose = outdated().all(|it| it.server == Server::Stuck)
        && !updated().any(Observed::is_failing)
        && (is_untried || TRIAL_TIMEOUT < situation.stalled_for);
    // The servers run but form no cluster, for example because they reject each other.
    let is_down = pods.iter().all(|it| !it.is_ready && !it.is_terminating)
        && updated().all(|it| it.server == Server::Started);
    let may_replace = |pod: &&Observed| match pod.server {
        // A pod that has stayed down is the cheapest place to try a revision.
        Server::Stuck => {
            is_proven || has_nothing_to_lose || situation.is_new || (is_untried && is_stalled)
        }
        Server::Starting if situation.is_new => true,
        Server::Starting | Server::Started => is_proven && is_down && is_stalled,
    };
    let candidates =
        outdated().filter(|it| !it.is_terminating && situation.partition <= it.ordinal);
    let best = candidates.filter(may_replace).max_by_key(|it| it.server == Server::Stuck);
    best.map(|it| it.ordinal)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECENT: Situation =
        Situation { partition: 0, is_new: false, stalled_for: Duration::ZERO, is_suspect: false };
    const STALLED: Situation = Situation { stalled_for: Duration::from_mins(2), ..RECENT };

    /// Each pod is a word such as `old-stuck`.
    fn observe(pods: &str) -> Vec<Observed> {
        let pod = |(ordinal, word): (u32, &str)| {
            let Some((revision, state)) = word.split_once('-') else {
                return Observed::missing(ordinal);
            };
            Observed {
                ordinal,
                is_updated: revision == "new",
                is_terminating: state == "terminating",
                is_ready: state == "ready",
                has_restarted: state == "restarting",
                server: match state {
                    "stuck" => Server::Stuck,
                    "starting" | "restarting" => Server::Starting,
                    _ => Server::Started,
                },
            }
        };
        (0..).zip(pods.split(' ')).map(pod).collect()
    }

    fn replaced(pods: &str, situation: Situation) -> Option<u32> {
        choose(&observe(pods), situation)
    }

    #[test]
    fn stuck_pods_are_replaced_once_the_new_revision_starts() {
        assert_eq!(replaced("old-stuck old-stuck new-started", RECENT), Some(1));
        assert_eq!(replaced("old-stuck old-ready new-ready", RECENT), Some(0));
        let pods = "old-stuck old-stuck new-starting";
        assert_eq!([RECENT, STALLED].map(|it| replaced(pods, it)), [None, Some(1)]);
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
            "old-ready old-stuck new-started",
            "old-stuck new-restarting",
            "old-stuck old-ready missing",
        ] {
            assert_eq!(replaced(pods, STALLED), None, "{pods}");
        }
    }

    #[test]
    fn a_revision_that_does_not_join_is_suspect_until_it_is_ready() {
        let pods = observe("old-ready old-ready new-started");
        assert_eq!([RECENT, STALLED].map(|it| is_suspect(&pods, it)), [false, true]);
        let suspect = Situation { is_suspect: true, ..STALLED };
        let pods = observe("old-started old-stuck new-started");
        assert_eq!([STALLED, suspect].map(|it| is_suspect(&pods, it)), [false, true]);
        assert!(!is_suspect(&observe("old-ready old-stuck new-ready"), suspect));
    }

    #[test]
    fn a_running_server_is_replaced_only_if_no_pod_is_ready() {
        let states = ["stuck", "starting", "restarting", "started", "ready", "terminating"];
        let mut words = Vec::from(
            states.map(|it| ["old", "new"].map(|age| format!("{age}-{it}"))).as_flattened(),
        );
        words.push("missing".to_owned());
        let count = words.len();
        for number in 0..count.pow(3) {
            let line =
                [1, count, count * count].map(|place| &*words[number / place % count]).join(" ");
            let pods = observe(&line);
            for chosen in [RECENT, STALLED].into_iter().filter_map(|it| choose(&pods, it)) {
                let victim = pods.iter().find(|it| it.ordinal == chosen).unwrap();
                assert!(!victim.is_updated && !victim.is_terminating, "{line}");
                assert!(victim.server == Server::Stuck || !line.contains("ready"), "{line}");
            }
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
