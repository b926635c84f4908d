//! The `snapshot restore` command: creates a new cluster from a backup.

use std::{
    env, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use kontiki_server::{Restore, Restored, ServerConfig, archive::DEFAULT_BUMP};

use super::{archive::highest_archived_revision, snapshot::to_failure};
use crate::{archive_source::warn, failure::Failure, program::Program, progress::Progress, shell};

#[derive(Args, Debug)]
pub(super) struct RestoreArgs {
    /// Path of the backup file
    file: PathBuf,

    /// Revision to restore from a backup with history (default: the latest)
    #[arg(long)]
    revision: Option<i64>,

    #[command(flatten)]
    cluster: NewCluster,

    /// Always in effect, because history is never restored
    #[arg(long, hide = true)]
    mark_compacted: bool,

    /// Has no effect, because the store is not memory-mapped
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,

    /// Skip the checksum verification, for a file copied from an etcd data directory
    #[arg(long)]
    skip_hash_check: bool,
}

/// The flags that describe the cluster to create.
#[derive(Args, Debug)]
pub(super) struct NewCluster {
    /// Restore every member of --initial-cluster, each into a subdirectory of --data-dir
    #[arg(long, requires = "initial_cluster")]
    #[arg(conflicts_with_all = ["name", "initial_advertise_peer_urls"])]
    all: bool,

    /// Name of the member to restore; must appear in --initial-cluster
    #[arg(long, default_value = "default")]
    name: String,

    /// Data directory to create (default: NAME.kontiki, NAME.etcd as etcdutl or etcdctl, or the current
    /// directory with --all)
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Separate directory for the Raft log; must be empty
    #[arg(long, value_name = "DIR", conflicts_with = "all")]
    wal_dir: Option<PathBuf>,

    /// Peer URLs of this member
    #[arg(
        long,
        value_name = "URLS",
        value_delimiter = ',',
        default_value = "http://localhost:2380"
    )]
    initial_advertise_peer_urls: Vec<String>,

    /// Members of the new cluster, as NAME=URL pairs (default: only this member)
    #[arg(long, value_name = "NAME=URL,…", default_value = "", hide_default_value = true)]
    initial_cluster: String,

    /// Token from which the cluster and member IDs derive; choose a new one for each restore
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,

    /// Amount to add to the revision, so that it exceeds any revision that clients saw after the
    /// backup (default: 1000000000, or a multiple that exceeds every timeline of the archive; 0 as
    /// etcdutl or etcdctl)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..=1 << 60))]
    pub(super) bump_revision: Option<i64>,

    /// Compress large values; restore all members with this flag and the same version of Kontiki
    #[arg(long)]
    compress_values: bool,
}

/// etcd's tools keep the revision.
fn default_bump() -> i64 {
    if Program::current() == Program::Kontiki { DEFAULT_BUMP } else { 0 }
}

/// What is known about the cluster that a backup comes from, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sizes {
    pub(super) source: Option<u64>,
    pub(super) quota: Option<u64>,
}

/// The source's size is measured slightly before or after the restored point.
const GROWTH_BYTES_MIN: u64 = 256 << 10;

impl NewCluster {
    /// Whether members are restored by separate commands.
    pub(super) fn has_other_members(&self) -> bool {
        !self.all && self.initial_cluster.contains(',')
    }

    /// Warns if the restored store exceeds the source's size or a quota.
    pub(super) fn check_size(&self, restored: &Restored, sizes: Sizes) {
        // The documented procedures export the server's settings.
        let variables = ["KONTIKI_QUOTA_BACKEND_BYTES", "ETCD_QUOTA_BACKEND_BYTES"];
        let configured = variables.iter().find_map(|name| env::var(name).ok()?.parse::<u64>().ok());
        let bytes = restored.bytes;
        let quota = configured.or(sizes.quota).filter(|it| (1..=bytes).contains(it));
        let has_grown = |it: &u64| it.saturating_add(GROWTH_BYTES_MIN.max(it / 10)) < bytes;
        let problem = match (quota, sizes.source.filter(has_grown)) {
            (Some(quota), _) => format!("so a quota of {quota} bytes rejects all writes"),
            (None, Some(source)) if !self.compress_values => {
                format!("but the source took {source} bytes")
            }
            (None, _) => return,
        };
        let advice = if self.compress_values {
            "raise --quota-backend-bytes"
        } else {
            "restore all members with --compress-values, or check the disks and --quota-backend-bytes"
        };
        warn(&format!("the restored store takes {bytes} bytes, {problem}; {advice}"));
    }

    /// The configurations of the members to restore.
    fn servers(&self) -> Result<Vec<ServerConfig>, Failure> {
        if !self.all {
            let dir =
                self.data_dir.clone().unwrap_or_else(|| Program::current().data_dir(&self.name));
            return Ok(vec![self.server(&self.name, &self.initial_advertise_peer_urls, dir)]);
        }
        let dir = self.data_dir.clone().unwrap_or_default();
        let members = self.initial_cluster.split(',').map(|member| {
            let (name, url) = member.split_once('=').ok_or_else(|| {
                Failure::usage(format!("--initial-cluster: `{member}` is not NAME=URL"))
            })?;
            if name.is_empty() || name.contains('/') || [".", ".."].contains(&name) {
                return Err(Failure::usage(format!(
                    "--all: `{name}` is not a valid directory name; restore each member \
                     separately with --name"
                )));
            }
            Ok(self.server(name, &[url.to_owned()], dir.join(name)))
        });
        members.collect()
    }

    fn server(&self, name: &str, urls: &[String], data_dir: PathBuf) -> ServerConfig {
        ServerConfig {
            name: name.to_owned(),
            data_dir,
            listen_peer_urls: urls.to_vec(),
            initial_advertise_peer_urls: urls.to_vec(),
            initial_cluster: self.initial_cluster.clone(),
            initial_cluster_token: self.initial_cluster_token.clone(),
            listen_client_urls: vec!["http://localhost:0".to_owned()],
            election_timeout: Duration::from_secs(1),
            ..ServerConfig::default()
        }
    }

    /// Returns the request for the backup at `path`, and the members to restore.
    pub(super) fn prepare(&self, path: PathBuf) -> Result<(Restore, Vec<ServerConfig>), Failure> {
        let servers = self.servers()?;
        let mut restore = Restore::new(path, servers.first().cloned().unwrap_or_default());
        restore.bump_revision = self.bump_revision.unwrap_or_else(default_bump);
        restore.wal_dir.clone_from(&self.wal_dir);
        restore.compresses_values = self.compress_values;
        Ok((restore, servers))
    }
}

pub(super) fn restore(args: &RestoreArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let (mut restore, servers) = args.cluster.prepare(args.file.clone())?;
    (restore.skip_hash_check, restore.revision) = (args.skip_hash_check, args.revision);
    let restored = restore
        .run_for(&servers, &mut Progress::percent("Restoring"))
        .map_err(|error| to_failure(&error))?;
    args.cluster.check_size(&restored, Sizes::default());
    if let Some(highest) = highest_archived_revision().filter(|it| restored.revision < *it) {
        warn(&format!(
            "the archive reaches revision {highest}; unless that is from the other members of this restore, the new cluster reuses revisions, and needs a larger --bump-revision"
        ));
    }
    print_next_steps(&args.cluster, &servers, &restored, "file", stdout)
}

/// `source` is what the other members must be restored from.
pub(super) fn print_next_steps(
    args: &NewCluster,
    servers: &[ServerConfig],
    restored: &Restored,
    source: &str,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    if Program::current() != Program::Kontiki {
        // Scripts wait for these words in the log of etcdutl.
        let members =
            if args.initial_cluster.is_empty() { &args.name } else { &args.initial_cluster };
        for member in members.split(',') {
            writeln!(io::stderr(), "added member {member}")?;
        }
    }
    let dirs: Vec<String> = servers.iter().map(|one| one.data_dir.display().to_string()).collect();
    let (keys, revision) = (restored.keys, restored.revision);
    let noun = if keys == 1 { "key" } else { "keys" };
    writeln!(stdout, "Restored {keys} {noun} at revision {revision} into {}.", dirs.join(", "))?;
    let configured = configured_data_dir().filter(|configured| {
        !args.all && servers.iter().any(|server| is_staged_in(configured, &server.data_dir))
    });
    if let Some(dir) = &configured {
        writeln!(
            stdout,
            "Move its `member` directory into the data directory, {}.",
            dir.display()
        )?;
    }
    let is_alone = !args.initial_cluster.contains(',');
    if is_alone {
        writeln!(stdout, "Start the server:")?;
    } else if args.all {
        writeln!(stdout, "Move each directory to its member's machine, then start all members:")?;
    } else {
        writeln!(
            stdout,
            "Restore the same {source} for every other member of --initial-cluster, then start them all:"
        )?;
    }
    for server in servers {
        let dir = configured.as_ref().unwrap_or(&server.data_dir);
        writeln!(stdout, "  {}", start_command(&server.name, dir, args.wal_dir.as_deref()))?;
    }
    Ok(())
}

/// The data directory of this machine's server, which the documented procedures export.
fn configured_data_dir() -> Option<PathBuf> {
    let values = ["KONTIKI_DATA_DIR", "ETCD_DATA_DIR"].into_iter().filter_map(env::var_os);
    values.map(PathBuf::from).find(|dir| !dir.as_os_str().is_empty())
}

/// Whether `restored` is a staging directory inside `data_dir`. A restore to any other place, as in
/// a drill, is not meant to replace the server's data.
fn is_staged_in(data_dir: &Path, restored: &Path) -> bool {
    let resolved = fs::canonicalize(data_dir).ok().zip(fs::canonicalize(restored).ok());
    resolved.is_some_and(|(data_dir, restored)| restored.parent() == Some(&data_dir))
}

fn start_command(name: &str, data_dir: &Path, wal_dir: Option<&Path>) -> String {
    let serve = if Program::current() == Program::Kontiki { "kontiki serve" } else { "etcd" };
    let flag =
        |flag: &str, dir: &Path| format!(" --{flag} {}", shell::quote(&dir.to_string_lossy()));
    let data_dir = flag("data-dir", data_dir);
    let wal_dir = wal_dir.map(|dir| flag("wal-dir", dir)).unwrap_or_default();
    format!("{serve} --name {}{data_dir}{wal_dir} \u{2026}", shell::quote(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_command_is_quoted_and_has_the_log_directory() {
        assert_eq!(
            start_command("n 1", Path::new("my data"), Some(Path::new("/wal"))),
            "kontiki serve --name 'n 1' --data-dir 'my data' --wal-dir /wal \u{2026}"
        );
    }
}
