//! Reads the whole store again, about once a day: damage that no client meets is found while other
//! servers still have the data.

use std::{sync::Arc, time::Duration};

use kontiki::{Index, with_causes};
use kontiki_store::Fatal;
use tokio::{task::spawn_blocking, time};

use crate::{
    proto::etcdserverpb::{AlarmMember, AlarmType},
    state::service::Service,
};

/// What is read at once.
const PIECE_BYTES: u64 = 1 << 20;

/// How long it takes to read everything, about …
const PASS: Duration = Duration::from_secs(24 * 60 * 60);

/// … unless the store is so large that more than 4 MiB would have to be read in a second.
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// A small store may grow quickly.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// How often it is looked whether a damaged store can be fetched anew.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

/// Reads on for as long as the server runs.
pub(crate) async fn run(service: Arc<Service>) {
    service.readiness.wait_until_ready().await;
    let mut cursor = service.store.scrub_anywhere();
    loop {
        let store = Arc::clone(&service.store);
        let piece = spawn_blocking(move || {
            let read = store.scrub(&mut cursor, PIECE_BYTES);
            (cursor, read)
        });
        let Ok((next, read)) = piece.await else { return };
        cursor = next;
        match read {
            Ok(bytes) => service.telemetry.meters.scrubbed(bytes),
            Err(damage) => {
                service.telemetry.meters.scrub_failed();
                report(&service, damage).await;
            }
        }
        time::sleep(pause(service.store.size_bytes())).await;
    }
}

/// The pause after a piece of a store of this size.
fn pause(store_bytes: u64) -> Duration {
    let pieces = u32::try_from(store_bytes / PIECE_BYTES).unwrap_or(u32::MAX);
    (PASS / pieces.max(1)).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Where the data of a damaged store is.
enum Source {
    /// In the log, or at the others.
    Available,
    /// At others, who may not be able to give it now.
    Later,
    Nowhere,
}

/// Has a damaged store fetched anew, as if a client had met the damage; but no client has, so that
/// waits for the others, and a server that has nobody goes on with what is intact.
async fn report(service: &Service, damage: Fatal) {
    let told = with_causes(&damage);
    let mut is_told = false;
    loop {
        match source(service).await {
            Some(Source::Available) => {
                // The server is started anew for it.
                service.signals.store_fault.send_replace(Some(damage));
                return;
            }
            Some(Source::Nowhere) => {
                tracing::error!(
                    damage = told,
                    "a part of the store is damaged that nobody has read lately, and no other server \
                     has its data: this server goes on until a client reads it. Save what can be \
                     read, and replace the disk",
                );
                return;
            }
            Some(Source::Later) if !is_told => {
                is_told = true;
                tracing::error!(
                    damage = told,
                    "a part of the store is damaged that nobody has read lately; it is fetched anew \
                     as soon as the others can give it",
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
    if status.membership.is_lone_voter(me.node) {
        return Some(Source::Nowhere);
    }
    // Servers of one age rot together, and not all may give up their stores at once.
    let is_corrupt =
        |alarm: &AlarmMember| alarm.member_id != me.id && alarm.alarm() == AlarmType::Corrupt;
    let is_in_need = service.registry.alarms().iter().any(is_corrupt);
    let has_leader = status.soft_state.leader.is_some();
    Some(if has_leader && !is_in_need { Source::Available } else { Source::Later })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_takes_a_day_and_never_much_of_the_disk() {
        let hours = |bytes: u64| {
            let pass = pause(bytes) * u32::try_from(bytes / PIECE_BYTES).unwrap();
            pass.as_secs() / 3600
        };
        assert_eq!((hours(1 << 30), hours(100 << 30), hours(1 << 40)), (24, 24, 72));
        assert_eq!((pause(0), pause(u64::MAX)), (PAUSE_MAX, PAUSE_MIN));
    }
}
