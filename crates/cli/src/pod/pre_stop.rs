//! The hook that delays the termination of a pod while the cluster depends on its member.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use tokio::time::{self, Instant};

use super::{
    DENIED, Pod, RETRY_BACKOFF,
    cluster::Session,
    kubernetes::{PodState, StopLock},
    plan::{self, Member, Size, Slot, Stop},
    responder::{self, TIMEOUT},
};
use crate::{
    client::is_denial,
    failure::Failure,
    stop_check::{self, Verdict},
};

/// How long a terminating pod waits for a quorum. It exceeds the duration of an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a Service takes to route to a pod that has become ready. The endpoint controller and
/// kube-proxy each delay a change by up to a second.
const ENDPOINT_DELAY: Duration = Duration::from_secs(3);

/// What the hook's earlier attempts have seen.
#[derive(Debug)]
struct Seen {
    /// When the cluster last had a quorum.
    quorum: Instant,
    /// Since when another data pod has been ready.
    ready_peer: Option<Instant>,
}

impl Seen {
    /// Records whether another data pod is ready, and returns whether the Service routes to it.
    fn is_peer_routed(&mut self, is_ready: bool, now: Instant) -> bool {
        self.ready_peer = is_ready.then(|| self.ready_peer.unwrap_or(now));
        self.ready_peer.is_some_and(|since| since + ENDPOINT_DELAY <= now)
    }
}

impl Pod {
    pub(super) async fn pre_stop(&mut self) {
        let mut seen = Seen { quorum: Instant::now(), ready_peer: None };
        while self.volume.has_data()
            && let Err(reason) = self.try_stop(&mut seen).await
        {
            self.log(reason.to_string());
            time::sleep(RETRY_BACKOFF).await;
        }
    }

    /// Fails with the reason to wait.
    async fn try_stop(&mut self, seen: &mut Seen) -> Result<(), Failure> {
        let size = match self.size().await {
            Ok(size) if size.is_shutdown() => return Ok(()),
            Err(error) if error.is_gone() => return Ok(()),
            size => size.ok(),
        };
        if !size.is_some_and(|size| size.has_witness) {
            return self.check_cluster(size, seen).await;
        }
        // An upgrade terminates a pod of each StatefulSet at once, and each would find the other
        // healthy. The acquisition fails if another pod has acquired the lock during the check.
        let me = self.cluster.names.pod(self.me);
        match self.api.stop_lock(&me).await? {
            StopLock::HeldBy(pod) => {
                seen.quorum = Instant::now();
                Err(Failure::new(format!("{pod} is stopping first")))
            }
            StopLock::Free(version) => {
                self.check_cluster(size, seen).await?;
                Ok(self.api.acquire_stop_lock(&version, &me).await?)
            }
        }
    }

    /// Fails while the cluster needs this member.
    async fn check_cluster(&mut self, size: Option<Size>, seen: &mut Seen) -> Result<(), Failure> {
        let mut sessions = if size.is_none_or(|size| size.includes(self.me)) {
            self.cluster.survey().await
        } else {
            // For a removal, the leader checks the health of the other members.
            self.cluster.session().await.into_iter().collect()
        };
        if !sessions.is_empty() {
            seen.quorum = Instant::now();
        } else if self.cluster.session().await.is_err_and(|failure| is_denial(&failure)) {
            // An upgrade that enables authentication gives the password only to the new pods.
            let healthy = self.cluster.survey_anonymously().await;
            let may_stop = plan::may_stop_without_members(self.me, size, &healthy);
            return if may_stop { Ok(()) } else { Err(Failure::new(DENIED)) };
        }
        let mut healthy: BTreeSet<u64> = sessions.iter().map(|it| it.served_by.member).collect();
        if let Some(session) = sessions.first() {
            healthy.extend(self.cluster.healthy_witness(session).await);
            healthy.extend(self.ready_behind_other_tls(&session.members, &healthy).await);
        }
        // A degraded leader commits without the other data pod, even if that pod serves reads.
        let mut is_only_copy = false;
        if self.cluster.has_witness {
            for session in &mut sessions {
                is_only_copy |= session.holds_only_copy().await?;
            }
        }
        let members = sessions.first().map(|it| &*it.members);
        let reason = match plan::stop(self.me, size, members, &healthy) {
            Stop::Now | Stop::AfterRecovery if is_only_copy => {
                "only one data pod has the latest writes"
            }
            Stop::Now if self.is_last_endpoint(size, seen).await => {
                "the Service may not route to another data pod yet"
            }
            Stop::Now => return check_health(self.me, &sessions).await,
            Stop::Alone => return Ok(()),
            // Requests also time out in a busy cluster that has a quorum. An isolated pod is unready.
            Stop::NoQuorum if self.may_be_ready().await && self.has_ready_peer(size).await => {
                seen.quorum = Instant::now();
                "no member responds, although another pod is ready"
            }
            Stop::NoQuorum if QUORUM_TIMEOUT < seen.quorum.elapsed() => return Ok(()),
            Stop::NoQuorum if self.is_cluster_down(size).await => return Ok(()),
            Stop::NoQuorum => "no quorum is reachable",
            Stop::AfterRecovery => "the quorum depends on this member",
            Stop::AfterRemoval => {
                if let Some(session) = sessions.first_mut() {
                    self.remove_surplus(session).await?;
                }
                "this member has not been removed yet"
            }
        };
        Err(Failure::new(reason))
    }

    /// The members that are not in `healthy` only because an upgrade has given them another CA or
    /// other rules for client certificates. [`check_health`] still has to confirm their health.
    async fn ready_behind_other_tls(
        &self,
        members: &[Member],
        healthy: &BTreeSet<u64>,
    ) -> Vec<u64> {
        let names = &self.cluster.names;
        let mut found = Vec::new();
        for member in members.iter().filter(|it| !healthy.contains(&it.id)) {
            if let Some(slot) = member.slot
                && let Ok(Some(pod)) = self.api.pod(&names.pod(slot)).await
                && pod.is_ready()
                && !pod.is_terminating()
                && responder::fails_handshake(names, slot, &self.cluster.tls).await
            {
                found.push(member.id);
            }
        }
        found
    }

    /// Whether the Service would have no pod left. A member votes some seconds before the kubelet
    /// reports it as ready.
    async fn is_last_endpoint(&self, size: Option<Size>, seen: &mut Seen) -> bool {
        let Some(pods) = self.data_pods(size).await else { return false };
        let ready = || pods.iter().filter(|(_, pod)| pod.is_ready()).map(|(slot, _)| *slot);
        let is_routed = seen.is_peer_routed(ready().any(|slot| slot != self.me), Instant::now());
        !is_routed && ready().any(|slot| slot == self.me)
    }

    async fn may_be_ready(&self) -> bool {
        let found = self.api.pod(&self.cluster.names.pod(self.me)).await;
        !matches!(found, Ok(Some(pod)) if !pod.is_ready())
    }

    /// Whether another data pod is ready, which requires a quorum. One that rejects this pod's TLS
    /// settings does not count, because it would never respond.
    async fn has_ready_peer(&self, size: Option<Size>) -> bool {
        for (slot, pod) in self.data_pods(size).await.unwrap_or_default() {
            if slot != self.me
                && pod.is_ready()
                && !pod.is_terminating()
                && !responder::fails_handshake(&self.cluster.names, slot, &self.cluster.tls).await
            {
                return true;
            }
        }
        false
    }

    /// Whether the readiness probes have failed on all pods, which takes longer than an election.
    async fn is_cluster_down(&self, size: Option<Size>) -> bool {
        self.data_pods(size).await.is_some_and(|pods| pods.iter().all(|(_, pod)| !pod.is_ready()))
    }

    /// Returns `None` unless the API server reports on all desired data pods.
    async fn data_pods(&self, size: Option<Size>) -> Option<Vec<(Slot, PodState)>> {
        let mut pods = Vec::new();
        for slot in size?.slots().filter(|slot| *slot != Slot::Witness) {
            let pod = self.api.pod(&self.cluster.names.pod(slot)).await.ok()?;
            pods.extend(pod.map(|pod| (slot, pod)));
        }
        Some(pods)
    }
}

/// Fails unless `kontiki safe-to-stop` would succeed. A member that serves reads may still be unable
/// to take over, for example because it cannot reach the witness.
async fn check_health(me: Slot, sessions: &[Session]) -> Result<(), Failure> {
    let mut members = sessions.iter().take(1).flat_map(|session| &session.members);
    // A pod without a voter, such as one whose member was removed, cannot affect the quorum.
    let Some(voter) = members.find(|it| it.slot == Some(me) && !it.is_learner) else {
        return Ok(());
    };
    let servers = join_all(sessions.iter().map(Session::server)).await;
    let servers: Vec<_> = servers.into_iter().flatten().collect();
    match stop_check::assess(&servers, TIMEOUT).await?.verdict(voter.id) {
        Verdict::Safe => Ok(()),
        Verdict::Unsafe(why) => {
            Err(Failure::new(format!("the quorum depends on this member: {why}")))
        }
        Verdict::Unknown(why) => {
            Err(Failure::new(format!("the quorum may depend on this member: {why}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_routed_only_after_it_has_stayed_ready() {
        let start = Instant::now();
        let mut seen = Seen { quorum: start, ready_peer: None };
        let probes = [(0, true), (2, true), (3, true), (4, false), (5, true), (8, true)];
        let routed = probes
            .map(|(at, is_ready)| seen.is_peer_routed(is_ready, start + Duration::from_secs(at)));
        assert_eq!(routed, [false, false, true, false, false, true]);
    }
}
