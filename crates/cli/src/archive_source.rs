//! The flags that select an archive to read, and the warnings about its contents.

use std::{env, path::Path};

use clap::Args;
use kontiki_server::archive::{Archive, ArchiveError, Timeline};

use crate::{
    failure::{Failure, with_causes},
    progress::Progress,
};

/// The flags that select a timeline.
#[derive(Args, Debug)]
pub(crate) struct Source {
    #[command(flatten)]
    pub(crate) location: Location,

    /// Timeline to use; required if several contain the point
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) timeline: Option<String>,
}

/// The flags that select an archive.
#[derive(Args, Debug)]
pub(crate) struct Location {
    /// Directory or bucket of the archive, such as `s3://BUCKET/PREFIX`
    #[arg(
        long,
        global = true,
        value_name = "URL",
        env = "KONTIKI_ARCHIVE_URL",
        hide_env_values = true
    )]
    archive_url: Option<String>,

    /// Key file of an encrypted archive
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "KONTIKI_ARCHIVE_KEY_FILE",
        hide_env_values = true
    )]
    archive_key_file: Option<std::ffi::OsString>,
}

impl Location {
    pub(crate) fn from_environment() -> Self {
        Self {
            archive_url: env::var("KONTIKI_ARCHIVE_URL").ok(),
            archive_key_file: env::var_os("KONTIKI_ARCHIVE_KEY_FILE"),
        }
    }

    /// As for the server, an empty setting is the same as none.
    pub(crate) fn open(&self) -> Result<Option<Archive>, Failure> {
        let key_file = self.archive_key_file.as_ref().filter(|it| !it.is_empty()).map(Path::new);
        let archive = self
            .archive_url
            .as_ref()
            .filter(|it| !it.is_empty())
            .map(|url| Archive::open(url, key_file));
        Ok(archive.transpose()?)
    }
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::Url(_) | ArchiveError::Key { .. } => Self::usage(with_causes(&error)),
            _ => Self::new(with_causes(&error)),
        }
    }
}

pub(crate) fn warn(text: &str) {
    Progress::new().print_line(&format!("Warning: {text}"));
}

/// Warns about the timelines that a revision bump cannot take into account.
pub(crate) fn warn_of_unreadable(timelines: &[Timeline]) {
    for timeline in timelines.iter().filter(|it| it.highest_revision().is_none()) {
        if let Some(damage) = timeline.damage.first() {
            warn(&format!(
                "timeline {} is unreadable, so its revisions are unknown and may be reused: {damage}",
                timeline.name
            ));
        }
    }
}
