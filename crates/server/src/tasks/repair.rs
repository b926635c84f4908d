//! Decides when a corrupt store may be quarantined.
//!
//! One bad bit leaves most of a store usable, and it may be the only copy. The store is therefore
//! kept until the log or another member is known to have the data. Meanwhile, the member serves the
//! intact keys. If the corruption has closed the store, it only votes and replicates its log.

use std::{sync::Arc, time::Duration};

use kontiki::{
    Index, ReadError, Status,
    health::{Health, MemberHealth, Problem},
    with_causes,
};
use kontiki_store::Fatal;

use super::resume::Resumption;
use crate::{
    state::service::Service,
    storage::repair::{self, Repair, Source},
};

/// The interval between checks for corruption, and then for a copy of the data.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a search for another copy of the data.
pub(super) enum Search {
    Found(Source),
    /// There is none now, for this reason.
    Missing(String),
}

/// Signals a [`Repair`] once the store is corrupt or out of memory, and can be rebuilt.
pub(crate) async fn run(service: Arc<Service>) {
    let mut faults = service.signals.store_fault.subscribe();
    let mut is_announced = false;
    let mut logged = None;
    let mut resumption = None;
    loop {
        let damage = known_damage(&service);
        let is_blocked = service.readiness.is_out_of_memory();
        let is_unusable = damage.is_some() || is_blocked;
        // The announcement precedes the search, so that two corrupt members cannot rely on each
        // other. It is withdrawn if a snapshot replaces the store.
        if is_unusable != is_announced {
            if service.raft.set_state_corrupt(is_unusable).is_err() {
                service.env.sleep(CHECK_INTERVAL).await;
                continue;
            }
            is_announced = is_unusable;
        }
        let Some(damage) = damage else {
            logged = None;
            if !is_blocked {
                resumption = None;
            } else if let Ok(Some(repair)) =
                resumption.get_or_insert_with(Resumption::default).step(&service).await
            {
                service.signals.repair.send_replace(Some(repair));
                return;
            }
            service.env.timeout(CHECK_INTERVAL, faults.changed()).await;
            continue;
        };
        let is_serving = stop_serving_if_closed(&service);
        match search(&service).await {
            Ok(Search::Found(source)) => {
                service.signals.repair.send_replace(Some(Repair { damage, source }));
                return;
            }
            Ok(Search::Missing(reason)) => {
                let state = Some((reason.clone(), is_serving));
                if std::mem::replace(&mut logged, state.clone()) != state {
                    log_wait(&damage, &reason, is_serving);
                }
            }
            Err(ReadError::Stopped(_)) => return,
            Err(_) => {} // the node is overloaded
        }
        service.env.sleep(CHECK_INTERVAL).await;
    }
}

fn known_damage(service: &Service) -> Option<Fatal> {
    let reported = service.signals.store_fault.borrow().as_ref().and_then(repair::damage);
    reported.or_else(|| service.store.corruption())
}

/// Returns whether the member still serves. It raises the CORRUPT alarm only if not, because that
/// alarm fails its probes and would take the last usable copy out of service.
fn stop_serving_if_closed(service: &Service) -> bool {
    if service.store.check().is_ok() && !service.readiness.has_failed() {
        return true;
    }
    service.readiness.fail();
    if service.registry.change_own_alarms(|alarms| alarms.corrupt = true) {
        service.signals.announce.notify_one();
    }
    false
}

fn log_wait(damage: &Fatal, reason: &str, is_serving: bool) {
    tracing::error!(
        damage = with_causes(damage),
        reason,
        is_serving,
        "keeping the corrupt store, because no other member is known to have the data; it is \
         repaired as soon as another data voter serves. Start the members that are down, or export \
         the readable keys",
    );
}

async fn search(service: &Service) -> Result<Search, ReadError> {
    let status = service.raft.status().await?;
    let me = status.identity.id;
    if status.log_start.index == Index::ZERO && status.damaged.is_none() {
        return Ok(Search::Found(Source::Log));
    }
    if !repair::has_data_peer(&status.membership, me) {
        // A member that can neither serve nor be repaired exits, with advice for the operator.
        return Ok(if service.readiness.has_failed() {
            Search::Found(Source::Nowhere)
        } else {
            Search::Missing("the cluster has no other data node".to_owned())
        });
    }
    search_other_members(service).await
}

/// Searches for a serving data voter. The peers must know that they cannot rely on this member.
pub(super) async fn search_other_members(service: &Service) -> Result<Search, ReadError> {
    let health = service.raft.health().await?;
    // The log may have been purged in the meantime.
    let status = service.raft.status().await?;
    Ok(search_peers(service, &status, &health))
}

fn search_peers(service: &Service, status: &Status, health: &Health) -> Search {
    let is_data_peer =
        |it: &&MemberHealth| it.id != status.identity.id && !status.membership.is_witness(it.id);
    let mut reasons = Vec::new();
    for peer in health.members.iter().filter(is_data_peer) {
        let Some(objection) = objection(status, peer) else {
            return Search::Found(Source::Peer);
        };
        reasons.push(format!("{} {objection}", service.registry.name_of(peer.id)));
    }
    Search::Missing(reasons.join(", "))
}

/// Returns why the repair cannot rely on `peer`.
fn objection(status: &Status, peer: &MemberHealth) -> Option<String> {
    if !peer.is_voter {
        return Some("is not a voter".to_owned());
    }
    if peer.is_serving {
        // It would need a snapshot, which the corrupt store cannot supply.
        let is_behind = peer.applied.is_some_and(|applied| applied < status.log_start.index);
        return is_behind.then(|| Problem::LogBehind.to_string());
    }
    Some(peer.problems.first().map_or_else(|| "does not serve".to_owned(), Problem::to_string))
}
