//! The continuous backup flags of `kontiki serve`.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use kontiki_server::ArchiveOptions;

use crate::duration;

#[derive(Args, Debug)]
#[command(next_help_heading = "Continuous backup")]
pub(super) struct ArchiveArgs {
    /// Upload snapshots and changes to `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`,
    /// `az://CONTAINER/PREFIX`, or a directory that all members share
    #[arg(long, value_name = "URL")]
    archive_url: Option<String>,

    /// File with the secret that encrypts and authenticates the archive
    #[arg(long, value_name = "FILE", requires = "archive_url")]
    archive_key_file: Option<PathBuf>,

    /// Interval between uploads of changes
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = duration::parse)]
    archive_interval: Duration,

    /// Maximum interval between full snapshots
    #[arg(long, value_name = "TIME", default_value = "6h", value_parser = duration::parse)]
    archive_snapshot_interval: Duration,

    /// How long a point stays restorable; 0 keeps all points
    #[arg(long, value_name = "TIME", default_value = "168h", value_parser = parse_retention)]
    archive_retention: Duration,
}

/// Requires a unit. A number of days that is read as seconds would delete almost everything.
fn parse_retention(text: &str) -> Result<Duration, String> {
    let retention =
        duration::parse(text).ok().filter(|it| it.is_zero() || text.ends_with(char::is_alphabetic));
    retention
        .ok_or_else(|| "expected a duration in h, m or s, such as 168h for seven days".to_owned())
}

impl ArchiveArgs {
    pub(super) fn options(&self) -> Option<ArchiveOptions> {
        let mut options = ArchiveOptions::new(self.archive_url.as_ref()?);
        options.key_file.clone_from(&self.archive_key_file);
        options.interval = self.archive_interval;
        options.snapshot_interval = self.archive_snapshot_interval;
        options.retention = self.archive_retention;
        Some(options)
    }
}
