//! Disk fault injection, through a shim between a server and the C library. The test compiles the
//! shim.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{servers::Servers, shim};

/// The disk of one server.
pub(crate) struct FailingDisk {
    control: PathBuf,
}

impl FailingDisk {
    /// Installs the shim for a server that has not started yet.
    pub(crate) fn below(servers: &mut Servers, index: usize) -> Self {
        let dir = servers.dir.path().to_owned();
        let shim = shim::build("failing_disk", &dir);
        let control = dir.join(format!("disk-{index}"));
        fs::write(&control, "").unwrap();
        let data = servers.data_dir(index);
        let path = |path: &Path| path.display().to_string();
        servers.set_env(index, "LD_PRELOAD", path(&shim));
        servers.set_env(index, "KONTIKI_DISK", path(&control));
        servers.set_env(index, "KONTIKI_DATA", format!("{}/", path(&data)));
        Self { control }
    }

    /// Makes every fsync fail.
    pub(crate) fn fail(&self) {
        fs::write(&self.control, "eio").unwrap();
    }

    /// Makes syncs of the log slow.
    pub(crate) fn slow_down(&self) {
        fs::write(&self.control, "slow").unwrap();
    }

    /// Blocks every sync of the log until [`heal`](Self::heal).
    pub(crate) fn stall(&self) {
        fs::write(&self.control, "stall").unwrap();
    }

    /// Prevents the log's files from growing.
    pub(crate) fn fill(&self) {
        fs::write(&self.control, "full").unwrap();
    }

    /// Clears all faults.
    pub(crate) fn heal(&self) {
        fs::write(&self.control, "").unwrap();
    }
}
