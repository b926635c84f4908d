//! Scrubs the whole store about once a day, to find latent corruption while peers still have intact
//! data.

use std::{sync::Arc, time::Duration};

use kontiki::{Index, with_causes};
use kontiki_store::Fatal;
use tokio::{task::spawn_blocking, time};

use crate::{
    proto::etcdserverpb::{AlarmMember, AlarmType},
    state::service::Service,
};

/// The number of bytes verified per step.
const CHUNK_BYTES: u64 = 1 << 20;

/// The target duration of a full pass.
const PASS: Duration = Duration::from_secs(24 * 60 * 60);

/// Limits scrubbing to 4 MiB/s, so a pass over a very large store takes longer.
const DELAY_MIN: Duration = Duration::from_millis(250);

/// Caps the delay, because a small store may grow quickly.
const DELAY_MAX: Duration = Duration::from_secs(600);

/// The interval between checks of whether a repair can start.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

/// Scrubs until the server stops.
pub(crate) async fn run(service: Arc<Service>) {
    service.readiness.wait_until_ready().await;
    let mut cursor = service.store.scrub_anywhere();
    loop {
        let store = Arc::clone(&service.store);
        let chunk = spawn_blocking(move || {
            let read = store.scrub(&mut cursor, CHUNK_BYTES);
            (cursor, read)
        });
        let Ok((next, read)) = chunk.await else { return };
        cursor = next;
        match read {
            Ok(bytes) => service.telemetry.meters.scrubbed(bytes),
            Err(damage) => {
                service.telemetry.meters.scrub_failed();
                report(&service, damage).await;
            }
        }
        time::sleep(delay(service.store.size_bytes())).await;
    }
}

/// The delay between chunks for a store of the given size.
fn delay(store_bytes: u64) -> Duration {
    let chunks = u32::try_from(store_bytes / CHUNK_BYTES).unwrap_or(u32::MAX);
    (PASS / chunks.max(1)).clamp(DELAY_MIN, DELAY_MAX)
}

/// Whether the data of a corrupt store can be recovered.
enum Source {
    /// The log or a peer can supply it now.
    Available,
    /// Peers have it, but may be unable to supply it now.
    Later,
    Nowhere,
}

/// Triggers a repair once the data is recoverable. No client has read the corrupt data, so the
/// repair can wait for peers, and a server without peers keeps serving the intact data.
async fn report(service: &Service, damage: Fatal) {
    let description = with_causes(&damage);
    let mut is_logged = false;
    loop {
        match source(service).await {
            Some(Source::Available) => {
                // This restarts the server with an empty store.
                service.signals.store_fault.send_replace(Some(damage));
                return;
            }
            Some(Source::Nowhere) => {
                tracing::error!(
                    damage = description,
                    "scrub found corruption in the store, and no other member has the data; the \
                     server keeps running until a client reads the corrupt record. Export the \
                     readable data and replace the disk",
                );
                return;
            }
            Some(Source::Later) if !is_logged => {
                is_logged = true;
                tracing::error!(
                    damage = description,
                    "scrub found corruption in the store; it will be resynchronized as soon as \
                     peers are available",
                );
            }
            Some(Source::Later) => {}
            None => return,
        }
        time::sleep(REPAIR_INTERVAL).await;
    }
}

/// `None` if the server has stopped.
async fn source(service: &Service) -> Option<Source> {
    let status = service.raft.status().await.ok()?;
    let me = service.registry.me();
    if status.log_start.index == Index::ZERO {
        return Some(Source::Available);
    }
    if status.membership.data_voters().eq([me.node]) && !status.membership.is_joint() {
        return Some(Source::Nowhere);
    }
    // Disks of the same age tend to fail together. Avoid quarantining all stores at once.
    let is_corrupt =
        |alarm: &AlarmMember| alarm.member_id != me.id && alarm.alarm() == AlarmType::Corrupt;
    let is_peer_corrupt = service.registry.alarms().iter().any(is_corrupt);
    let is_copied = !status.redundancy.is_single_copy;
    let has_leader = status.soft_state.leader.is_some();
    Some(if has_leader && !is_peer_corrupt && is_copied {
        Source::Available
    } else {
        Source::Later
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_lasts_a_day_and_limits_its_disk_bandwidth() {
        let hours = |bytes: u64| {
            let pass = delay(bytes) * u32::try_from(bytes / CHUNK_BYTES).unwrap();
            pass.as_secs() / 3600
        };
        assert_eq!((hours(1 << 30), hours(100 << 30), hours(1 << 40)), (24, 24, 72));
        assert_eq!((delay(0), delay(u64::MAX)), (DELAY_MAX, DELAY_MIN));
    }
}
