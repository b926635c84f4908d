//! The entries of a data directory that releases up to 0.1.5 created readable by every local user.
//!
//! Files that later releases have added are private from the start, so these lists do not grow.

use std::path::Path;

use kontiki_disk::Disk;

const NODE: [&str; 9] = [
    "LOCK",
    "identity",
    "damaged",
    "lineage",
    "peers",
    "removed-peers",
    "reserved",
    "restored",
    "snapshot",
];

const HOST: [&str; 8] = [
    "LOCK",
    "identity",
    "registry-1",
    "registry-2",
    "registry-reserve",
    "clean-shutdown",
    "shared-wal",
    "snapshots",
];

pub(crate) fn restrict_node(disk: &dyn Disk, dir: &Path) {
    disk.make_private(dir, &[&NODE[..], &["wal"]].concat());
}

/// With a custom log, a directory named `wal` may be the application's.
pub(crate) fn restrict_without_log(disk: &dyn Disk, dir: &Path) {
    disk.make_private(dir, &NODE);
}

pub(crate) fn restrict_host(disk: &dyn Disk, dir: &Path) {
    disk.make_private(dir, &HOST);
}
