//! The `archive` command. Except for `snapshot`, it needs no cluster.

mod delete;
mod report;
mod snapshot;

use std::{
    fs, io,
    path::{self, Path, PathBuf},
    thread,
};

use clap::{Args, Subcommand};
use kontiki_server::archive::{Archive, RestorePoint, Selection, Target, Timeline, bump_above};
use tokio::runtime::Builder;

use super::{
    restore::{NewCluster, Sizes, print_next_steps},
    snapshot::{create_exclusive, output_paths, to_failure},
};
use crate::{
    archive_source::{Location, Source, warn, warn_of_unreadable},
    failure::Failure,
    platform,
    progress::Progress,
    time::{self, Time},
};

pub(super) use snapshot::describe_health;

const EXAMPLES: &str = "\
Servers write an archive if they run with --archive-url. The AWS_*, GOOGLE_* or AZURE_* environment
variables select the endpoint and the credentials for a bucket.

Examples:
  export KONTIKI_ARCHIVE_URL=s3://backups/production
  kontiki archive list
  kontiki archive verify --max-age 10m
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

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// List the timelines and their restorable ranges
    List(report::Report),
    /// Read and check every object that a restorable point needs
    Verify(report::VerifyArgs),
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
    /// Make the leader upload a snapshot to its own archive, and wait until it has been read back
    Snapshot(Box<snapshot::SnapshotArgs>),
    /// Delete the timeline that --timeline names
    Delete(delete::DeleteArgs),
}

#[derive(Args, Debug)]
struct PointArgs {
    /// Last revision to include (default: the latest)
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,

    /// Include the changes up to this time, such as 2026-03-01T09:30:00Z, Unix seconds or `10m ago`
    #[arg(long, conflicts_with = "revision", allow_hyphen_values = true, value_parser = time::parse)]
    time: Option<Time>,

    /// Directory for the downloaded data (default: that of the output)
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

impl ArchiveArgs {
    pub(crate) async fn run(&self, stdout: &mut dyn io::Write) -> Result<(), Failure> {
        let open = || {
            let archive = self.source.location.open()?;
            archive.ok_or_else(|| Failure::usage("pass --archive-url, or set KONTIKI_ARCHIVE_URL"))
        };
        let timeline = self.source.timeline.as_deref();
        match &self.action {
            Action::List(report) => report.list(&open()?, timeline, stdout).await,
            Action::Verify(args) => args.verify(&open()?, timeline, stdout).await,
            Action::Snapshot(args) => args.run(stdout).await,
            Action::Delete(args) => args.run(&open()?, timeline, stdout).await,
            Action::Restore { point, cluster } => {
                restore(&open()?, timeline, point, cluster, stdout).await
            }
            Action::Export { file, point } => {
                let point = point.export(&open()?, timeline, file).await?;
                Ok(writeln!(stdout, "Exported {} to {}.", describe(&point), file.display())?)
            }
        }
    }
}

/// Returns the highest revision in the archive that the environment names, if that can be read.
pub(super) fn highest_archived_revision() -> Option<i64> {
    let archive = Location::from_environment().open().ok()??;
    // The caller may or may not be within a runtime.
    let list =
        move || Builder::new_current_thread().build().ok()?.block_on(archive.timelines(None)).ok();
    let timelines = thread::Builder::new().spawn(list).ok()?.join().ok()??;
    timelines.iter().filter_map(Timeline::highest_revision).max()
}

async fn restore(
    archive: &Archive,
    timeline: Option<&str>,
    args: &PointArgs,
    cluster: &NewCluster,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let (mut restore, servers) = cluster.prepare("the downloaded data".into())?;
    restore.check(&servers).map_err(|error| to_failure(&error))?;
    let point = args.fetch(archive, timeline, &restore.config.data_dir).await?;
    let revision = point.point().revision;
    let timelines = archive.timelines(None).await?;
    if cluster.bump_revision.is_none() {
        let bump = restore.bump_for(&point, &timelines, &servers);
        restore.bump_revision = bump.map_err(|error| to_failure(&error))?;
        warn_of_unreadable(&timelines);
        if restore.bump_revision != bump_above(&timelines, revision) {
            warn(
                "this member joins the cluster that an earlier restore with these arguments has founded; if you are restoring all members again, use a new --initial-cluster-token",
            );
        }
    } else if let Some(highest) = timelines.iter().filter_map(Timeline::highest_revision).max()
        && revision + restore.bump_revision < highest
    {
        warn(&format!(
            "the new cluster reuses revisions up to {highest}, so watchers can miss events; omit --bump-revision to prevent that"
        ));
    }
    if args.time.is_some_and(|it| it.is_relative) && cluster.has_other_members() {
        warn(&format!(
            "a relative time differs for each member; members form a cluster only if they restore the same point, so use --revision {revision} for all of them"
        ));
    }
    writeln!(stdout, "Restoring {}.", describe(&point))?;
    let restored = restore
        .run_from(&point, &servers, &mut Progress::percent("Restoring"))
        .map_err(|error| to_failure(&error))?;
    cluster.check_size(
        &restored,
        Sizes { source: point.source_bytes(), quota: point.source_quota_bytes() },
    );
    print_next_steps(cluster, &servers, &restored, "timeline and point", stdout)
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
        selection.target = self
            .revision
            .map(Target::Revision)
            .or(self.time.map(|it| Target::Time(it.at)))
            .unwrap_or_default();
        selection.temp_dir = self
            .temp_dir
            .as_deref()
            .or_else(|| output.ancestors().find(|it| it.is_dir()))
            .map(Path::to_owned);
        let point = archive.fetch(&selection, &mut Progress::percent("Downloading")).await?;
        if let Some(revision) = point.stale_since() {
            warn(&format!(
                "this point may lack changes to leases, users and roles since revision {revision}; check them after the restore"
            ));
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
