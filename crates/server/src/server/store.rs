//! Opens the store, or quarantines a corrupt one.

use super::{raft_node::queue_sizing, run_blocking};
use std::{path::Path, sync::Arc};

use kontiki::{Disk, RealDisk, with_causes};

use kontiki_store::{OpenError, Store, StoreOptions, Torn};

use crate::{
    config::{ServerConfig, settings::Settings},
    error::{RepairError, StartError},
    memory::detection::warn_if_throttled,
    state::readiness::Readiness,
    storage::{
        data_dir::{self, store_dir},
        repair::{self},
        sizing::Sizing,
        snapshots,
    },
};

/// Opens the store on a blocking thread, because it scans all keys. Also returns whether a corrupt
/// store was quarantined.
pub(super) async fn open_store(
    config: &ServerConfig,
    settings: &Settings,
    disk: Arc<dyn Disk>,
) -> Result<(Arc<Store>, bool), StartError> {
    let data_dir = config.data_dir.clone();
    let path = store_dir(&data_dir);
    let value_cache_bytes = settings.memory.cache_bytes;
    let memory_limit_bytes = settings.memory.limit_bytes;
    settings.memory.log("opening the store");
    if let Some(available_bytes) = crate::detected_hard_limit()
        && Some(available_bytes) < memory_limit_bytes
    {
        tracing::warn!(
            memory_limit_bytes,
            available_bytes,
            "--memory-limit-bytes exceeds the memory of the cgroup or the machine, so this member \
             can be killed before it rejects writes; lower or remove the flag",
        );
    }
    warn_if_throttled(memory_limit_bytes);
    let options =
        queue_sizing(settings).limit_store(Sizing::of_store(&*disk, config).store_options());
    let options = StoreOptions { value_cache_bytes, ..options };
    run_blocking(move || match Store::open_on(Arc::clone(&disk), &path, options.clone()) {
        Ok(store) => {
            if let Some(Torn { path, offset, bytes }) = store.torn() {
                tracing::warn!(
                    file = %path.display(),
                    offset,
                    bytes,
                    "truncated a torn write at the end of the store; the data will be replayed \
                     from the Raft log",
                );
            }
            snapshots::remove_superseded(&*disk, &data_dir, store.durable_applied());
            Ok((Arc::new(store), false))
        }
        Err(error @ OpenError::Damaged { .. }) => {
            let damage = with_causes(&error);
            move_aside(&data_dir, &damage)
                .map_err(|source| StartError::Damaged { damage, source })?;
            let store = Store::open_on(disk, &path, options).map_err(StartError::Store)?;
            Ok((Arc::new(store), true))
        }
        Err(error) => Err(StartError::Store(error)),
    })
    .await
}

pub(super) async fn open_readiness(
    config: &ServerConfig,
    store: &Arc<Store>,
) -> Result<Readiness, StartError> {
    let (path, store) = (data_dir::member_dir(&config.data_dir), Arc::clone(store));
    run_blocking(move || {
        Readiness::open(Arc::new(RealDisk), path.clone(), &store)
            .map_err(|source| StartError::DataDir { path, source })
    })
    .await
}

/// Quarantines a corrupt store and logs its new location.
pub(super) fn move_aside(data_dir: &Path, damage: &str) -> Result<(), RepairError> {
    tracing::error!(damage, "store corruption detected");
    let moved_to = repair::move_aside(data_dir)?;
    tracing::error!(
        moved_to = %moved_to.display(),
        "quarantined the corrupt store; resynchronizing from the Raft log or from peers",
    );
    Ok(())
}
