//! What a server does beside answering its clients, for as long as it runs: it finds out when it
//! can serve, keeps its alarms true, and tells the cluster who it is.

pub(crate) mod auto_compaction;
pub(crate) mod scrub;
pub(crate) mod warnings;

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kontiki::with_causes;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{self, Instant, MissedTickBehavior},
};

use crate::{
    ServerOptions,
    api::{cluster, leases},
    config::features,
    environment::Replication,
    state::{
        machine::{Reply, announcement},
        members::MemberRegistry,
        service::Service,
    },
    status::{Failure, Refusal},
    storage::{data_dir::Card, reserve::Reserve},
    tasks::warnings::{Moment, News, Troubles},
};

/// How long to wait before something that failed at once is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How often a server looks whether its alarms are still true.
const ALARM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often it is looked for what has to be warned of.
const TROUBLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a server looks how much space its disk has.
/// Whoever writes as fast as a disk can does not get past the reserve in between.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Starts all of it. `set_ready` is told once that the server can serve.
pub(crate) fn start(
    service: &Arc<Service>,
    (options, reserve): (&ServerOptions, Arc<Reserve>),
    card: (PathBuf, Card),
    set_ready: watch::Sender<bool>,
    is_ready: &watch::Receiver<bool>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(become_ready(service.raft.clone(), set_ready));
    tasks.spawn(count_leaders(Arc::clone(service)));
    tasks.spawn(announce(Arc::clone(service)));
    tasks.spawn(follow_alarms(Arc::clone(service), is_ready.clone()));
    tasks.spawn(leases::renew(Arc::clone(service)));
    tasks.spawn(leases::expire(Arc::clone(service)));
    tasks.spawn(Arc::clone(&service.wakeups).dispatch(Arc::clone(&service.env)));
    tasks.spawn(warn(Arc::clone(service)));
    tasks.spawn(scrub::run(Arc::clone(service), is_ready.clone()));
    tasks.spawn(follow_free_space(Arc::clone(service), reserve));
    if let Some(policy) = options.auto_compaction {
        tasks.spawn(auto_compaction::run(Arc::clone(service), policy));
    }
    tasks.spawn(publish(Arc::clone(service), Some(card), is_ready.clone()));
    tasks
}

/// Keeps the alarms of this server true, and the others told.
async fn follow_alarms(service: Arc<Service>, mut is_ready: watch::Receiver<bool>) {
    let mut ticks = time::interval(ALARM_CHECK_INTERVAL);
    let mut disarmed = None;
    loop {
        // An alarm that is over is no reason to refuse anything a moment longer.
        tokio::select! {
            _ = ticks.tick() => {}
            Ok(()) = is_ready.changed() => {}
        }
        let Ok(status) = service.raft.status().await else { continue };
        let is_whole = *is_ready.borrow();
        if service.signals.is_disarmed.swap(false, Ordering::Relaxed) {
            disarmed = status.conflict;
        }
        let is_news = service.registry.change_own_alarms(|alarms| {
            alarms.no_space = status.is_storage_full;
            alarms.corrupt &= !is_whole;
            alarms.conflict = disarmed < status.conflict; // one that is found later comes back
        });
        if is_news {
            let alarms = service.registry.own_alarms();
            tracing::info!(?alarms, "the alarms of this server have changed");
            service.signals.announce.notify_one();
        }
    }
}

/// Keeps it known how much the store can grow, and whether the reserve is touched.
async fn follow_free_space(service: Arc<Service>, reserve: Arc<Reserve>) {
    let mut ticks = time::interval(SPACE_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let (reserve, held) = (Arc::clone(&reserve), service.store.size_in_use_bytes());
        // A file system that hangs holds no one up but this.
        if let Ok(Some(free)) = tokio::task::spawn_blocking(move || reserve.look(held)).await {
            service.telemetry.meters.set_free_bytes(free);
        }
    }
}

/// Warns of what an operator has to look after, and says when it is over.
async fn warn(service: Arc<Service>) {
    let mut troubles = Troubles::new(service.settings.timing.election_timeout);
    let mut ticks = time::interval(TROUBLE_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let Ok(status) = service.raft.status().await else { continue };
        let news = troubles.look(&Moment::from(&status), |peer| service.registry.name_of(peer));
        news.iter().for_each(News::tell);
    }
}

/// Waits for a first read to be possible, and says so.
async fn become_ready(raft: Arc<dyn Replication<Reply>>, set_ready: watch::Sender<bool>) {
    while let Err(error) = raft.read_barrier().await {
        if matches!(error, kontiki::ReadError::Stopped(_)) {
            return;
        }
        time::sleep(RETRY_INTERVAL).await;
    }
    tracing::info!("ready to serve client requests");
    set_ready.send_replace(true);
    // Kept until the server goes, so that whoever waits does not hear of an end.
    std::future::pending::<()>().await;
}

/// Names and counts the leaders that this server comes to know.
async fn count_leaders(service: Arc<Service>) {
    let mut soft_state = service.raft.watch();
    let mut last = None;
    loop {
        let leader = soft_state.borrow_and_update().leader;
        if let Some(leader) = leader.filter(|_| leader != last) {
            service.telemetry.meters.leader_seen();
            tracing::info!(leader = service.registry.name_of(leader), "knows a leader");
        }
        last = leader;
        if soft_state.changed().await.is_err() {
            return;
        }
    }
}

/// Tells the others where clients reach this server: at the start and after a snapshot, when it
/// asks the same of them, and whenever one of them asks.
async fn announce(service: Arc<Service>) {
    let (signals, mut is_question) = (Arc::clone(&service.signals), true);
    loop {
        match service.raft.propose(announcement(&service.registry, is_question).into()).await {
            Ok(_) => {
                is_question = tokio::select! {
                    () = signals.announce.notified() => false,
                    () = signals.restored.notified() => true,
                };
            }
            Err(kontiki::ProposeError::Stopped(_)) => return,
            Err(_) => time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Sees to it that the log knows who this server is, and all others, and at which feature level
/// they are.
async fn publish(
    service: Arc<Service>,
    mut card: Option<(PathBuf, Card)>,
    mut is_ready: watch::Receiver<bool>,
) {
    if is_ready.wait_for(|is_ready| *is_ready).await.is_err() {
        return;
    }
    let mut news = LevelNews::default();
    loop {
        match cluster::publish(&service).await {
            Ok(()) => {
                remember_address(&service, &mut card).await;
                let due = tell_level(&service.registry, &mut news);
                tokio::select! {
                    () = service.signals.unpublished.notified() => {}
                    () = time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                }
            }
            Err(Failure(status)) => {
                let is_stopped = status.message() == Refusal::Stopped.message();
                if service.registry.is_removed() || is_stopped {
                    return;
                }
                let error = status.message();
                tracing::debug!(error, "cannot write down who the members are yet");
                time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Once the cluster knows the address of this server, that is written down: from then on only
/// another one is told.
async fn remember_address(service: &Service, card: &mut Option<(PathBuf, Card)>) {
    if let Some(urls) = service.registry.settle() {
        tracing::warn!(?urls, "another member has this peer URL, so the cluster is not told of it");
        return;
    }
    let Some((data_dir, card)) = card.take() else { return };
    let written = tokio::task::spawn_blocking(move || card.write(&data_dir)).await;
    if let Ok(Err(error)) = written {
        let error = with_causes(&error);
        tracing::warn!(error, "cannot write down the address that the cluster knows");
    }
}

/// Says which feature level the cluster has when it has changed, and who keeps it low when that lasts.
/// Returns when to look again, if nothing else happens.
fn tell_level(registry: &MemberRegistry, news: &mut LevelNews) -> Option<Instant> {
    let (level, members) = registry.levels();
    let held_back = registry.require(features::LEVEL).err();
    let held_back = held_back.map(|Failure(status)| status.message().to_owned());
    let now = Instant::now();
    if let Some(held_back) = news.take(level, held_back, now) {
        tracing::info!(level, held_back, "feature level of the cluster");
    }
    for (member, known) in members {
        if let Some(known) = known.filter(|known| *known < level) {
            let name = registry.name_of(member.node);
            tracing::error!(name, known, level, "this member runs too old a version: stop it");
        }
    }
    news.due(now)
}

/// Members keep the feature level low for so long before the log says so. All do for a moment: at the first
/// start of a cluster, and while a server is started again.
const LEVEL_PATIENCE: Duration = Duration::from_secs(60);

/// What the log has to say of the feature level.
#[derive(Debug, Default)]
struct LevelNews {
    level: u64,
    /// Since when it is lower than this server's own.
    low_since: Option<Instant>,
    /// Who keeps it low, as the log has said last.
    told: Option<String>,
}

impl LevelNews {
    /// `None` if there is no news, otherwise who keeps the level low if that has lasted.
    fn take(
        &mut self,
        level: u64,
        held_back: Option<String>,
        now: Instant,
    ) -> Option<Option<String>> {
        let is_new = std::mem::replace(&mut self.level, level) != level;
        let Some(held_back) = held_back else {
            (self.low_since, self.told) = (None, None);
            return is_new.then_some(None);
        };
        let since = *self.low_since.get_or_insert(now);
        let lasts = LEVEL_PATIENCE <= now - since && self.told.as_ref() != Some(&held_back);
        if lasts {
            self.told = Some(held_back);
        }
        (is_new || lasts).then(|| self.told.clone())
    }

    /// When it will have lasted.
    fn due(&self, now: Instant) -> Option<Instant> {
        self.low_since.map(|since| since + LEVEL_PATIENCE).filter(|due| now < *due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_keeps_the_feature_level_low_is_told_when_it_lasts() {
        let mut news = LevelNews::default();
        let start = Instant::now();
        let mut take = |level, held_back: Option<&str>, seconds| {
            let now = start + Duration::from_secs(seconds);
            let told = news.take(level, held_back.map(str::to_owned), now);
            (told, news.due(now).map(|due| (due - start).as_secs()))
        };
        // A new cluster: all are silent for a moment.
        assert_eq!(take(0, Some("n2, n3"), 0), (None, Some(60)));
        assert_eq!(take(0, Some("n3"), 1), (None, Some(60)));
        assert_eq!(take(5, None, 2), (Some(None), None));
        assert_eq!(take(5, None, 3), (None, None));
        // An older member joins, and stays.
        assert_eq!(take(5, Some("n4"), 100), (None, Some(160)));
        assert_eq!(take(5, Some("n4"), 160), (Some(Some("n4".to_owned())), None));
        assert_eq!(take(5, Some("n4"), 161), (None, None));
        assert_eq!(take(5, Some("n4, n5"), 162), (Some(Some("n4, n5".to_owned())), None));
        assert_eq!(take(6, None, 200), (Some(None), None));
    }
}
