//! `--force-new-cluster`: a [`Rebuild`] at startup that runs only once.
//!
//! If the flag is left in a unit file, every restart of etcd splits the cluster again. Here a
//! marker file disables the flag until the server has been started without it.

use std::path::Path;

use crate::{Rebuild, ServerOptions, StartError, storage::data_dir::Marker};

/// Rebuilds the cluster if the flag is new since the last start. Performs blocking I/O.
pub(super) fn apply(
    data_dir: &Path,
    options: &ServerOptions,
    has_data: bool,
) -> Result<(), StartError> {
    let marker = Marker::force_disabled(data_dir);
    let failed = |source| StartError::DataDir { path: marker.path().to_owned(), source };
    if !options.forces_new_cluster {
        return Ok(());
    }
    if marker.is_set().map_err(failed)? {
        tracing::warn!(
            "ignoring --force-new-cluster, because it was also set at the previous start or the \
             data was just restored; remove the flag. To force a new cluster again, start the \
             server once without the flag, or run `kontiki rebuild`"
        );
        return Ok(());
    }
    if has_data {
        // If the process ends before the marker is set, the next start repeats this, which only
        // raises the revision further.
        let report = Rebuild::new(data_dir.to_owned()).run();
        let report = report.map_err(|error| StartError::Rebuild(error.into()))?;
        tracing::warn!(
            %report,
            "forced a new single-member cluster; remove --force-new-cluster, and add the other \
             servers as new members with empty data directories. If the cluster had a witness, \
             acknowledged writes that only another data node stored are discarded. The revision has \
             risen and the history is compacted, so that watchers reload their state"
        );
    } else {
        tracing::warn!("ignoring --force-new-cluster, because the server has no data");
    }
    marker.set().map_err(failed)
}

/// Enables the flag again, after a start without it. The data directory must be locked: a second
/// process that fails to start must not enable the flag of the running server.
pub(super) fn enable(data_dir: &Path) {
    let marker = Marker::force_disabled(data_dir);
    if let Err(error) = marker.clear() {
        let file = marker.path().display();
        tracing::warn!(%file, %error, "cannot remove the file that disables --force-new-cluster");
    }
}
