//! The `Maintenance` service: status, hashes, alarms and leadership transfer.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kontiki::{Index, Role};
use kontiki_store::{HashKv, Store, StoreError};

use crate::{
    api::{access::Admitted, kv, raft_status},
    archive::format::millis,
    memory::clients::Share,
    proto::{
        API_VERSION,
        etcdserverpb::{self as pb, alarm_request::AlarmAction},
        kontikipb::{
            ArchiveHealth, ArchiveSnapshotRequest, HealthResponse, RedundancyResponse,
            TimelineResponse, TopRequest, TopResponse,
        },
    },
    state::{
        alarms,
        archive::{ArchiveTracker, Intent, Intents, Lineage},
        lanes::{Lane, NO_CONNECTION},
        machine::{command, restrictions},
        service::Service,
    },
    status::{self, Failure, Refusal},
};

/// How long a snapshot request waits for a new leader to start uploading. This covers a comparison
/// of the clocks, and is below the default timeout of clients.
const UPLOADER_TIMEOUT: Duration = Duration::from_secs(4);

/// How often that request checks the uploader.
const UPLOADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// etcd's hash of an empty store. JSON omits a hash of 0.
const EMPTY_HASH: u32 = 1_084_519_789;

/// How many election timeouts `Status` waits for a joining member to catch up.
const JOINING_TIMEOUTS: u32 = 2;

/// `Maintenance.Status`.
pub(crate) async fn status(
    service: &Service,
    _: Admitted<pb::StatusRequest>,
) -> Result<pb::StatusResponse, Failure> {
    wait_until_joined(service).await?;
    let status = service.raft.status().await?;
    let mut response = raft_status::status(&service.registry, &status);
    let errors = &mut response.errors;
    let is_blocked = service.readiness.is_out_of_memory();
    if is_blocked {
        let what = "out of memory; this member has stopped applying entries until the data fits";
        errors.push(format!("kontiki: {what}"));
    } else if service.memory.is_full() {
        let what = "memory is full; delete keys and compact, or raise the memory limit";
        errors.push(format!("kontiki: {what}"));
    }
    if status.needs_snapshot.is_some() && !is_blocked {
        errors.push("kontiki: the store was lost; waiting for a snapshot from a peer".to_owned());
    }
    if service.is_disk_full(&status) {
        // Released clients recognize the first words.
        let what = if service.is_at_quota() {
            service.space_shortage()
        } else {
            "delete keys and compact, or free disk space"
        };
        errors.push(format!("kontiki: disk full or quota exceeded; {what}"));
    }
    if service.restrictions.borrow().is_importing() {
        errors.push(
            "kontiki: an import is in progress, so reads, writes and watches are rejected"
                .to_owned(),
        );
    }
    errors.extend(service.alarms().iter().map(alarms::text));
    let size_in_use = service.store.size_needed_bytes();
    let downgrade_target = service.registry.downgrade_target();
    Ok(pb::StatusResponse {
        header: Some(service.header(service.store.revision())),
        // The size in use includes unflushed data, and must not exceed the total.
        db_size: signed(service.store.size_bytes().max(size_in_use)),
        db_size_in_use: signed(size_in_use),
        is_learner: service.registry.is_shown_as_learner(&service.registry.me()),
        storage_version: API_VERSION.to_owned(),
        db_size_quota: signed(quota_bytes(service)),
        downgrade_info: Some(pb::DowngradeInfo {
            enabled: !downgrade_target.is_empty(),
            target_version: downgrade_target,
        }),
        ..response
    })
}

/// `kontikipb.Maintenance.Timeline`.
pub(crate) async fn timeline(
    service: &Service,
    _: Admitted<pb::StatusRequest>,
) -> Result<TimelineResponse, Failure> {
    position_in_archive(service).await
}

/// `kontikipb.Maintenance.ArchiveSnapshot`.
pub(crate) async fn archive_snapshot(
    service: &Service,
    _: Admitted<ArchiveSnapshotRequest>,
) -> Result<TimelineResponse, Failure> {
    let tracker = service.archive.as_ref().ok_or_else(status::no_archive)?;
    let deadline = service.env.now() + UPLOADER_TIMEOUT;
    let position = loop {
        let position = position_in_archive(service).await?;
        // A new timeline has no position until its first intent is committed.
        if tracker.is_uploading.load(Ordering::Relaxed)
            && position.timeline == tracker.health.borrow().timeline
        {
            break position;
        }
        if service.soft_state().role != Role::Leader || deadline <= service.env.now() {
            return Err(status::not_uploading().into());
        }
        service.env.sleep(UPLOADER_POLL_INTERVAL).await;
    };
    tracker.wants_snapshot.store(true, Ordering::Relaxed);
    tracker.flush.notify_one();
    Ok(position)
}

fn archive_health(tracker: &ArchiveTracker) -> ArchiveHealth {
    let (lag, verified_age) = tracker.ages();
    let verified = tracker.health.borrow().verified;
    ArchiveHealth {
        is_uploading: tracker.is_uploading.load(Ordering::Relaxed),
        lag_millis: lag.map(millis),
        verified_age_millis: verified_age.map(millis),
        verified_revision: verified.revision,
        verified_snapshot: verified.snapshot,
        lacks_access: tracker.lacks_access.load(Ordering::Relaxed),
    }
}

async fn position_in_archive(service: &Service) -> Result<TimelineResponse, Failure> {
    service.read_barrier().await?;
    let lineage = Lineage::of(&service.store, service.raft.status().await?.identity.cluster);
    let intents = Intents::load(&service.store);
    let own = intents.latest().filter(|it| Some(it.lineage) == lineage);
    let Intent { timeline, sequence, .. } = own.cloned().unwrap_or_default();
    Ok(TimelineResponse {
        timeline,
        sequence,
        health: service.archive.as_deref().map(archive_health),
    })
}

/// `kontikipb.Maintenance.Redundancy`.
pub(crate) async fn redundancy(
    service: &Service,
    _: Admitted<pb::StatusRequest>,
) -> Result<RedundancyResponse, Failure> {
    Ok(raft_status::redundancy(
        &service.registry,
        &service.raft.status().await?,
        &service.settings.timing,
    ))
}

/// `kontikipb.Maintenance.Health`. It needs no quorum, and takes at most one election timeout.
pub(crate) async fn health(
    service: &Service,
    _: Admitted<pb::StatusRequest>,
) -> Result<HealthResponse, Failure> {
    let health = service.raft.health().await?;
    Ok(raft_status::health(&service.registry, &service.raft.status().await?, &health))
}

/// Fails while a new member replays the cluster's history. If it replaces another member at the same
/// address, the revision of that endpoint would otherwise decrease.
///
/// A member that is being repaired, or that waits for the first quorum of a new cluster, responds
/// and lists its condition in `errors`, because the operator may have to act.
async fn wait_until_joined(service: &Service) -> Result<(), Failure> {
    if !service.readiness.is_joining() {
        return Ok(());
    }
    let status = service.raft.status().await?;
    if status.commit_index == Index::ZERO && status.membership.is_voter(service.registry.me().node)
    {
        return Ok(());
    }
    let wait = JOINING_TIMEOUTS * service.settings.timing.election_timeout;
    service.env.timeout(wait, service.readiness.wait_until_ready()).await;
    if service.readiness.is_joining() { Err(status::joining().into()) } else { Ok(()) }
}

/// The effective quota: the lower of the configured quota and the size at which the disk is full. etcd
/// dashboards and alerts divide by it, so an unset quota is not reported as 0.
pub(crate) fn quota_bytes(service: &Service) -> u64 {
    let capacity = service.reserve.capacity_bytes(&service.store);
    capacity.min(service.settings.limits.quota_bytes.unwrap_or(u64::MAX))
}

/// `Maintenance.HashKV`. Hashes are comparable between Kontiki members, but not with etcd's.
///
/// Compacting at a revision must not change its hash. etcd hashes the history during each compaction
/// and caches the result. We hash only the keys that are live at the revision, which needs no scan
/// during compaction and survives a restart.
pub(crate) async fn hash_kv(
    service: &Arc<Service>,
    call: Admitted<pb::HashKvRequest>,
) -> Result<pb::HashKvResponse, Failure> {
    let revision = call.message.revision;
    let found = run_hash(service, &call.share, move |store| store.hash_keys(revision)).await?;
    Ok(pb::HashKvResponse {
        header: Some(service.header(found.revision)),
        hash: found.hash,
        compact_revision: found.compact_revision,
        hash_revision: found.hash_revision,
    })
}

/// `Maintenance.Hash`: covers all retained history.
pub(crate) async fn hash(
    service: &Arc<Service>,
    call: Admitted<pb::HashRequest>,
) -> Result<pb::HashResponse, Failure> {
    let found = run_hash(service, &call.share, |store| store.hash_kv(0)).await?;
    Ok(pb::HashResponse { header: Some(service.header(found.revision)), hash: found.hash })
}

/// Scans the store.
async fn run_hash(
    service: &Arc<Service>,
    share: &Share,
    hash: impl FnOnce(&Store) -> Result<HashKv, StoreError> + Send + 'static,
) -> Result<HashKv, Failure> {
    let slot = Arc::clone(&service.hash_slot).acquire_owned().await;
    service
        .run_on(Lane::Bulk, share.connection_id(), move |service, _| {
            let _slot = slot; // held even if the client cancels
            let mut found = service.report_corruption(hash(&service.store))?;
            found.hash ^= EMPTY_HASH;
            Ok(found)
        })
        .await
}

/// `Maintenance.Defragment`: waits for the last compaction, and then reclaims the space that it has
/// left in place. The member keeps serving. As in etcd 3.7, the response has no header.
pub(crate) async fn defragment(
    service: &Arc<Service>,
    _: Admitted<pb::DefragmentRequest>,
) -> Result<pb::DefragmentResponse, Failure> {
    kv::until_compacted(service, service.store.compact_revision()).await?;
    let start = |service: &Service, _: &dyn Fn() -> bool| {
        service.store.defragment();
        Ok(())
    };
    service.run_on(Lane::Bulk, NO_CONNECTION, start).await?;
    kv::until_store(service, |store| !store.is_defragmenting()).await?;
    service.wait_for_freed_space().await;
    Ok(pb::DefragmentResponse { header: None })
}

/// `Maintenance.MoveLeader`. As in etcd, the response has no header.
pub(crate) async fn move_leader(
    service: &Service,
    call: Admitted<pb::MoveLeaderRequest>,
) -> Result<pb::MoveLeaderResponse, Failure> {
    let target = call.message.target_id;
    if service.soft_state().role != Role::Leader {
        return Err(Refusal::NotLeader.into());
    }
    if target != service.registry.me().id {
        let member = service.registry.member(target).filter(|member| !member.is_learner);
        let member = member.ok_or(Refusal::BadLeaderTransferee)?;
        if member.is_witness {
            return Err(status::transferee_is_witness(target).into());
        }
        // Raft never transfers leadership to a full server, so the request would time out.
        let full = pb::AlarmMember { member_id: target, alarm: pb::AlarmType::Nospace.into() };
        if service.registry.alarms().contains(&full) {
            return Err(status::transferee_is_full(target).into());
        }
        let transferred = service.raft.transfer_leadership(Some(member.node)).await;
        transferred.map_err(|error| status::of_transfer(&error))?;
    }
    Ok(pb::MoveLeaderResponse { header: None })
}

/// `Maintenance.Alarm`. A manual alarm lasts until it is disarmed. An automatic one is
/// [raised again](alarms) if its condition persists.
pub(crate) async fn alarm(
    service: &Service,
    call: Admitted<pb::AlarmRequest>,
) -> Result<pb::AlarmResponse, Failure> {
    let pb::AlarmRequest { action, member_id, alarm: kind } = call.message;
    let is_of_kind = |alarm: &pb::AlarmMember| kind == 0 || alarm.alarm == kind;
    service.sync_alarms().await;
    let mut alarms = service.alarms();
    match AlarmAction::try_from(action) {
        // `etcdctl endpoint health` lists the alarms. In etcd, that also needs the member's disk.
        Ok(AlarmAction::Get) if service.is_disk_hung().await => {
            return Err(status::disk_hung().into());
        }
        Ok(AlarmAction::Get) => alarms.retain(is_of_kind), // for all members, as in etcd
        Ok(AlarmAction::Activate) if kind != 0 && pb::AlarmType::try_from(kind).is_ok() => {
            let alarm = pb::AlarmMember { member_id, alarm: kind };
            call.permit.propose(service, &restrictions::set_alarm(&alarm, true)).await?;
            tracing::warn!(alarm = alarms::text(&alarm), "a client raised an alarm");
            alarms = vec![alarm];
        }
        Ok(AlarmAction::Deactivate) => {
            alarms.retain(|alarm| is_of_kind(alarm) && alarm.member_id == member_id);
            for alarm in &alarms {
                if service.restrictions.borrow().alarms.contains(alarm) {
                    call.permit.propose(service, &restrictions::set_alarm(alarm, false)).await?;
                }
                if service.registry.alarms().contains(alarm) {
                    service.raft.propose(service.make_unique(command::disarm(alarm))).await?;
                }
            }
        }
        _ => alarms.clear(),
    }
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AlarmResponse { header, alarms })
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// `kontikipb.Maintenance.Top`: the load of the last few seconds.
pub(crate) async fn top(
    service: &Service,
    call: Admitted<TopRequest>,
) -> Result<TopResponse, Failure> {
    let report = service.telemetry.top.report(call.message.depth);
    Ok(TopResponse { header: Some(service.header(0)), ..report })
}
