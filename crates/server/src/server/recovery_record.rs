//! Passes the facts of an offline restore or rebuild to the next server that starts.

use std::{io, path::Path};

use crate::{
    AuditLog,
    archive::origin::{Kind, Origin},
    storage::data_dir::Marker,
};

pub(super) fn write(data_dir: &Path, origin: &Origin) -> io::Result<()> {
    origin.save(data_dir)?;
    Marker::unaudited(data_dir).set()
}

/// Returns the last recovery. At the first start after it, also adds it to the audit log.
pub(super) fn read(data_dir: &Path, audit_log: Option<&AuditLog>) -> Option<Origin> {
    let origin = Origin::load(data_dir)?;
    let marker = Marker::unaudited(data_dir);
    if let Some(log) = audit_log
        && marker.is_set().unwrap_or(true)
    {
        let event = if origin.kind() == Kind::Rebuild { "Rebuild" } else { "Restore" };
        log.record(event, |line| {
            if !origin.parent.is_empty() {
                line.text("timeline", &origin.parent);
            }
            line.number("bump_revision", origin.bump);
            line.text("result", "ok");
            line.number("prior_revision", origin.revision);
        });
    }
    // If this fails, the next start repeats the record.
    drop(marker.clear());
    Some(origin)
}
