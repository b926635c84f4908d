//! The `archive` command, which reads a continuous backup without a cluster.

use std::{
    fs, io,
    path::{self, Path, PathBuf},
    time::SystemTime,
};

use chrono::{DateTime, SecondsFormat, Utc};
use clap::{Args, Subcommand};
use kontiki_server::archive::{
    Archive, ArchiveError, Point, RestorePoint, Selection, Target, Timeline,
};
use serde_json::{Value, json};

use super::{
    restore::{NewCluster, print_next_steps},
    snapshot::{create_exclusive, output_paths, to_failure},
};
use crate::{
    client::migration::copy::Progress,
    failure::{Failure, with_causes},
    platform,
};

const EXAMPLES: &str = "\
Servers write an archive if they run with --archive-url. The AWS_* environment variables select the
endpoint and the credentials for S3.

Examples:
  export KONTIKI_ARCHIVE_URL=s3://backups/production
  kontiki archive list
  kontiki archive restore --time 2026-03-01T09:30:00Z --data-dir restored
  kontiki archive export backup.db --revision 4711";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ArchiveArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    source: Source,
}

/// The flags that select an archive.
#[derive(Args, Debug)]
pub(in crate::client) struct Source {
    /// Directory or `s3://BUCKET/PREFIX` of the archive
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

    /// Timeline to read; required if several contain the point
    #[arg(long, global = true, value_name = "NAME")]
    pub(in crate::client) timeline: Option<String>,
}

impl Source {
    /// As for the server, an empty setting is the same as none.
    pub(in crate::client) fn open(&self) -> Result<Option<Archive>, Failure> {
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

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// List the timelines and their restorable ranges
    List(Report),
    /// Read and check every object that a restorable point needs
    Verify(Report),
    /// Restore a point into the data directories of a new cluster
    Restore {
        #[command(flatten)]
        point: PointArgs,
        #[command(flatten)]
        cluster: Box<NewCluster>,
    },
    /// Write a point to a backup file in etcd's snapshot format
    Export {
        /// Path of the backup file to write
        file: PathBuf,
        #[command(flatten)]
        point: PointArgs,
    },
}

#[derive(Args, Debug)]
struct Report {
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
struct PointArgs {
    /// Last revision to include (default: the latest)
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,

    /// Include the changes up to this time, such as 2026-03-01T09:30:00Z
    #[arg(long, conflicts_with = "revision", value_parser = parse_time)]
    time: Option<SystemTime>,

    /// Directory for the downloaded data (default: that of the output)
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

fn parse_time(text: &str) -> Result<SystemTime, &'static str> {
    text.parse::<DateTime<Utc>>().map(Into::into).map_err(|_| "expected a time with a zone, such as 2026-03-01T09:30:00Z or 2026-03-01T10:30:00+01:00")
}

impl ArchiveArgs {
    pub(crate) async fn run(&self, stdout: &mut dyn io::Write) -> Result<(), Failure> {
        let archive = self
            .source
            .open()?
            .ok_or_else(|| Failure::usage("pass --archive-url, or set KONTIKI_ARCHIVE_URL"))?;
        let timeline = self.source.timeline.as_deref();
        match &self.action {
            Action::List(report) => {
                let timelines = archive.timelines(timeline).await?;
                report.print(&timelines, stdout)?;
                let is_unusable = |it: &Timeline| it.ranges.is_empty() && !it.damage.is_empty();
                if timelines.iter().all(is_unusable) {
                    return Err(Failure::new("no timeline is usable"));
                }
                Ok(())
            }
            Action::Verify(report) => {
                let mut timelines = archive.timelines(timeline).await?;
                for timeline in &mut timelines {
                    archive.verify(timeline, &mut Progress::percent("Verifying")).await?;
                }
                report.print(&timelines, stdout)?;
                if timelines.iter().any(|it| !it.damage.is_empty()) {
                    return Err(Failure::new(
                        "some objects are unusable; only the listed ranges can be restored; after a key change, verify each timeline with --timeline and its key",
                    ));
                }
                if !timelines.last().is_some_and(Timeline::has_latest) {
                    return Err(Failure::new("the latest changes have no complete snapshot yet"));
                }
                if !report.json {
                    writeln!(stdout, "All listed ranges are intact.")?;
                }
                Ok(())
            }
            Action::Restore { point, cluster } => {
                let (restore, servers) = cluster.prepare("the downloaded data".into())?;
                restore.check(&servers).map_err(|error| to_failure(&error))?;
                let point = point.fetch(&archive, timeline, &restore.config.data_dir).await?;
                writeln!(stdout, "Restoring {}.", describe(&point))?;
                let restored = restore
                    .run_from(&point, &servers, &mut Progress::percent("Restoring"))
                    .map_err(|error| to_failure(&error))?;
                print_next_steps(cluster, &servers, &restored, "timeline and point", stdout)
            }
            Action::Export { file, point } => {
                let point = point.export(&archive, timeline, file).await?;
                Ok(writeln!(stdout, "Exported {} to {}.", describe(&point), file.display())?)
            }
        }
    }
}

fn describe(point: &RestorePoint) -> String {
    format!("{} of timeline {}", point.point(), point.timeline())
}

impl PointArgs {
    /// The download goes near the `output`, because the system's temporary directory may be in memory.
    async fn fetch(
        &self,
        archive: &Archive,
        timeline: Option<&str>,
        output: &Path,
    ) -> Result<RestorePoint, Failure> {
        let output = path::absolute(output)?;
        let mut selection = Selection::default();
        selection.timeline = timeline.map(str::to_owned);
        selection.target =
            self.revision.map(Target::Revision).or(self.time.map(Target::Time)).unwrap_or_default();
        selection.temp_dir = self
            .temp_dir
            .as_deref()
            .or_else(|| output.ancestors().find(|it| it.is_dir()))
            .map(Path::to_owned);
        let point = archive.fetch(&selection, &mut Progress::percent("Downloading")).await?;
        if let Some(revision) = point.stale_since() {
            Progress::new().print_line(&format!("Warning: this point may lack changes to leases, users and roles since revision {revision}; check them after the restore"));
        }
        Ok(point)
    }

    async fn export(
        &self,
        archive: &Archive,
        timeline: Option<&str>,
        path: &Path,
    ) -> Result<RestorePoint, Failure> {
        let failed = |error| Failure::new(format!("{}: {error}", path.display()));
        let (complete, part) = output_paths(path)?;
        let file = create_exclusive(&part).map_err(failed)?;
        let exported = self.fetch(archive, timeline, &part).await.and_then(|point| {
            point.export(&file, &mut Progress::percent("Exporting")).map_err(failed)?;
            platform::sync_file(&file)
                .and_then(|()| fs::rename(&part, complete))
                .map_err(failed)?;
            Ok(point)
        });
        exported.inspect_err(|_| drop(fs::remove_file(&part)))
    }
}

impl Report {
    fn print(&self, timelines: &[Timeline], stdout: &mut dyn io::Write) -> io::Result<()> {
        if self.json {
            return writeln!(stdout, "{}", timelines.iter().map(to_json).collect::<Value>());
        }
        for timeline in timelines {
            writeln!(stdout, "Timeline {}", timeline.name)?;
            for (at, range) in timeline.ranges.iter().enumerate() {
                if 0 < at {
                    writeln!(stdout, "  gap")?;
                }
                writeln!(stdout, "  {} to {}", range.first, range.last)?;
            }
            if !timeline.has_latest() && timeline.damage.is_empty() {
                writeln!(
                    stdout,
                    "  the latest changes are not restorable until a snapshot is complete"
                )?;
            }
            timeline
                .damage
                .iter()
                .try_for_each(|damage| writeln!(stdout, "  unusable: {damage}"))?;
        }
        Ok(())
    }
}

fn to_json(timeline: &Timeline) -> Value {
    let point = |point: Point| {
        let time = DateTime::<Utc>::from(point.time).to_rfc3339_opts(SecondsFormat::Millis, true);
        json!({ "revision": point.revision, "time": time })
    };
    let ranges = timeline
        .ranges
        .iter()
        .map(|it| json!({ "first": point(it.first), "last": point(it.last) }));
    json!({
        "timeline": timeline.name,
        "ranges": ranges.collect::<Value>(),
        "has_latest": timeline.has_latest(),
        "unusable": timeline.damage.iter().map(ToString::to_string).collect::<Value>(),
    })
}
