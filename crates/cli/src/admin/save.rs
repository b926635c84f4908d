//! Saves a download so that its file is complete or absent.

use std::{
    fs::{self, File},
    io::{self, Seek as _, Write as _},
    path::{Path, PathBuf},
};

use kontiki::{Disk as _, RealDisk};
use kontiki_http::operator::Download;

use super::nodes::{describe, failure};
use crate::{
    commands::snapshot::{create_exclusive, output_paths},
    failure::Failure,
    platform,
};

/// A private temporary file, which is removed unless it is [published](Self::publish).
pub(super) struct PartialFile {
    file: File,
    target: PathBuf,
    /// `None` once the file is published, after which another process may use this path.
    part: Option<PathBuf>,
}

impl PartialFile {
    /// Call this before the request, so that a wrong path costs the cluster nothing.
    pub(super) fn create(path: &Path) -> Result<Self, Failure> {
        if path.as_os_str() == "-" {
            return Err(Failure::usage("cannot write to standard output; name a file"));
        }
        let (target, part) = output_paths(path)?;
        let file = create_exclusive(&part).map_err(|error| of_file(path, &error))?;
        Ok(Self { file, target, part: Some(part) })
    }

    /// Returns the file, positioned at its start.
    pub(super) async fn receive(&mut self, download: &mut Download) -> Result<&File, Failure> {
        let aborted = |error| {
            let advice = "the node's log may have the cause".to_owned();
            failure("receive the whole file", [describe(&error), advice])
        };
        while let Some(bytes) = download.chunk().await.map_err(aborted)? {
            self.file.write_all(&bytes).map_err(|error| of_file(&self.target, &error))?;
        }
        self.file.rewind().map_err(|error| of_file(&self.target, &error))?;
        Ok(&self.file)
    }

    /// Durably gives the file its name.
    pub(super) fn publish(mut self) -> Result<(), Failure> {
        let mut rename = || {
            platform::sync_file(&self.file)?;
            self.part.iter().try_for_each(|part| fs::rename(part, &self.target))?;
            self.part = None;
            let target = std::path::absolute(&self.target)?;
            target.parent().map_or(Ok(()), |dir| RealDisk.sync_dir(dir))
        };
        rename().map_err(|error| of_file(&self.target, &error))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // The next attempt reuses a file that remains.
        drop(self.part.as_ref().map(fs::remove_file));
    }
}

pub(super) fn of_file(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {error}", path.display()))
}
