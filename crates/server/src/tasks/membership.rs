//! Publishes this member's name, URLs and feature level to the cluster.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use kontiki::{NodeId, with_causes};

use super::RETRY_INTERVAL;
use crate::{
    api::cluster,
    config::features,
    state::{members::MemberRegistry, service::Service},
    status::{Failure, Refusal},
    storage::data_dir::PublishedIdentity,
};

/// Announces this server's client URLs at startup, after a snapshot is installed, and whenever a
/// peer queries them. The first two cases also query the peers.
pub(super) async fn announce(service: Arc<Service>) {
    let (signals, mut is_question) = (Arc::clone(&service.signals), true);
    loop {
        match service.announce(is_question).await {
            Ok(_) => {
                is_question = tokio::select! {
                    biased;
                    () = signals.restored.notified() => true,
                    () = signals.announce.notified() => false,
                };
            }
            Err(kontiki::ProposeError::Stopped(_)) => return,
            Err(_) => service.env.sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Keeps the member records and the feature level in the log up to date.
pub(super) async fn publish(
    service: Arc<Service>,
    mut published: Option<(PathBuf, PublishedIdentity)>,
) {
    service.readiness.wait_until_ready().await;
    wait_for_reports(&service).await;
    let mut reporter = LevelReporter::default();
    loop {
        match cluster::publish(&service).await {
            Ok(()) => {
                remember_address(&service, &mut published).await;
                let now = service.env.now();
                let due = log_level(&service.registry, &mut reporter, now);
                tokio::select! {
                    biased;
                    () = service.signals.unpublished.notified() => {}
                    () = service.env.sleep(due.unwrap_or(now) - now), if due.is_some() => {}
                }
            }
            Err(Failure(status)) => {
                let is_stopped = status.message() == Refusal::Stopped.message();
                if service.registry.is_removed() || is_stopped {
                    return;
                }
                let error = status.message();
                tracing::debug!(error, "cannot update member records; retrying");
                service.env.sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Gives the running members time to report their levels, before silent ones are assumed to support
/// the lowest level. No request waits for this.
async fn wait_for_reports(service: &Service) {
    let reported = async {
        while service.registry.awaits_reports() {
            service.signals.unpublished.notified().await;
        }
    };
    service.env.timeout(service.settings.timing.election_timeout, reported).await;
}

/// Persists this server's peer address once the cluster has recorded it. Later starts then publish
/// the address only if it has changed.
async fn remember_address(service: &Service, published: &mut Option<(PathBuf, PublishedIdentity)>) {
    if let Some(urls) = service.registry.settle() {
        tracing::warn!(
            urls = urls.join(","),
            "cannot announce the new peer URLs: another member already uses one of them",
        );
        return;
    }
    let Some((data_dir, published)) = published.take() else { return };
    let written = service.env.run_blocking(move || published.write(&data_dir)).await;
    if let Some(Err(error)) = written {
        let error = with_causes(&error);
        tracing::warn!(error, "cannot save the advertised peer URL");
    }
}

/// Logs changes of the cluster's feature level, and the members that persistently hold it back.
/// Returns when to check again.
fn log_level(
    registry: &MemberRegistry,
    reporter: &mut LevelReporter,
    now: Duration,
) -> Option<Duration> {
    let (level, members) = registry.levels();
    let held_back = registry.require(features::LEVEL).err();
    let held_back = held_back.map(|Failure(status)| status.message().to_owned());
    if let Some(held_back) = reporter.take(level, held_back, now) {
        tracing::info!(feature_level = level, held_back, "cluster feature level");
    }
    for node in reporter.take_pinned(registry.pinned_nodes()) {
        tracing::warn!(
            name = registry.name_of(node),
            "member holds back the feature level with a --feature-level-max below {}; restart it \
             with 0.1.5 and without that flag before you upgrade it",
            features::LEVEL_MIN,
        );
    }
    for (member, known) in members {
        if let Some(known) = known.filter(|known| *known < level) {
            let name = registry.name_of(member.node);
            tracing::error!(
                name,
                known,
                feature_level = level,
                "member does not support the cluster's feature level; stop it"
            );
        }
    }
    reporter.due(now)
}

/// How long members may hold back the feature level before this is logged. They do so briefly at
/// bootstrap and during a restart.
const LEVEL_REPORT_DELAY: Duration = Duration::from_secs(60);

/// Decides when to log the feature level.
#[derive(Debug, Default)]
struct LevelReporter {
    level: u64,
    /// Since when the level has been lower than this server's.
    low_since: Option<Duration>,
    /// The last logged description of the members that hold the level back.
    told: Option<String>,
    /// The pinned members that have been logged.
    pinned: BTreeSet<NodeId>,
}

impl LevelReporter {
    /// Returns those of the `pinned` members that have not been logged yet.
    fn take_pinned(&mut self, mut pinned: Vec<NodeId>) -> Vec<NodeId> {
        pinned.retain(|node| self.pinned.insert(*node));
        pinned
    }

    /// Returns `None` if there is nothing to log. The inner value describes the members that have
    /// persistently held the level back, if any.
    fn take(
        &mut self,
        level: u64,
        held_back: Option<String>,
        now: Duration,
    ) -> Option<Option<String>> {
        let is_new = std::mem::replace(&mut self.level, level) != level;
        let Some(held_back) = held_back else {
            (self.low_since, self.told) = (None, None);
            return is_new.then_some(None);
        };
        let since = *self.low_since.get_or_insert(now);
        let lasts = LEVEL_REPORT_DELAY <= now - since && self.told.as_ref() != Some(&held_back);
        if lasts {
            self.told = Some(held_back);
        }
        (is_new || lasts).then(|| self.told.clone())
    }

    /// When the level will have been held back for long enough to be logged.
    fn due(&self, now: Duration) -> Option<Duration> {
        self.low_since.map(|since| since + LEVEL_REPORT_DELAY).filter(|due| now < *due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pinned_member_is_reported_once() {
        let mut reporter = LevelReporter::default();
        assert_eq!(reporter.take_pinned(vec![NodeId(2)]), [NodeId(2)]);
        assert_eq!(reporter.take_pinned(vec![NodeId(2), NodeId(3)]), [NodeId(3)]);
        assert_eq!(reporter.take_pinned(vec![NodeId(2), NodeId(3)]), []);
    }

    #[test]
    fn members_that_persistently_limit_the_feature_level_are_reported() {
        let mut reporter = LevelReporter::default();
        let start = Duration::ZERO;
        let mut take = |level, held_back: Option<&str>, seconds| {
            let now = start + Duration::from_secs(seconds);
            let told = reporter.take(level, held_back.map(str::to_owned), now);
            (told, reporter.due(now).map(|due| (due - start).as_secs()))
        };
        // In a new cluster, the peers have not reported yet.
        assert_eq!(take(0, Some("n2, n3"), 0), (None, Some(60)));
        assert_eq!(take(0, Some("n3"), 1), (None, Some(60)));
        assert_eq!(take(5, None, 2), (Some(None), None));
        assert_eq!(take(5, None, 3), (None, None));
        // A member with an older version joins and stays.
        assert_eq!(take(5, Some("n4"), 100), (None, Some(160)));
        assert_eq!(take(5, Some("n4"), 160), (Some(Some("n4".to_owned())), None));
        assert_eq!(take(5, Some("n4"), 161), (None, None));
        assert_eq!(take(5, Some("n4, n5"), 162), (Some(Some("n4, n5".to_owned())), None));
        assert_eq!(take(6, None, 200), (Some(None), None));
    }
}
