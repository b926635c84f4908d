//! Removes snapshot files that the store has superseded.
//!
//! While its disk has space, the Raft node keeps and sends its latest snapshot file for as long as
//! its log continues from it. That snapshot may be far larger than the current data, so a restart
//! removes it, together with any partly received one.

use std::path::Path;

use kontiki::{Disk, Index, unstable::lifecycle::retention::is_superseded_at_startup};

use crate::storage::data_dir::log_dir;

/// Removes the snapshots that end before the store's durable index `applied`. The Raft node must
/// not be running. A failure only wastes space, so it is logged.
pub(crate) fn remove_superseded(disk: &dyn Disk, data_dir: &Path, applied: u64) {
    let dir = log_dir(data_dir).join("snapshot");
    for name in disk.list(&dir).unwrap_or_default() {
        if last_index(&name)
            .is_some_and(|last| is_superseded_at_startup(Index(last), Index(applied)))
        {
            let path = dir.join(name);
            let file = path.display();
            match disk.remove(&path) {
                Ok(()) => tracing::info!(%file, "removed a superseded snapshot"),
                Err(error) => tracing::warn!(%file, %error, "cannot remove a superseded snapshot"),
            }
        }
    }
}

/// Parses the name of a complete or partly received snapshot. See `docs/internals/log-format.md`.
fn last_index(name: &Path) -> Option<u64> {
    let (stem, extension) = name.to_str()?.rsplit_once('.')?;
    let (index, _) = stem.split_once('-').filter(|_| ["snap", "part"].contains(&extension))?;
    u64::from_str_radix(index, 16).ok()
}
