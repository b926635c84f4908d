//! The `snapshot` command.

use std::{
    fs::{self, File, TryLockError},
    io::{self, IsTerminal as _, Read as _},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use kontiki::backup;
use kontiki_server::{BackupError, BackupHash, BackupSummary, EtcdDirectory};

use super::{
    backup_file::{BackupFile, Checksum},
    download::{Download, DownloadArgs},
    restore::{RestoreArgs, restore},
};
use crate::{
    client::ClientArgs,
    failure::{Failure, with_causes},
    output::Output,
    program::Program,
};

const EXAMPLES: &str = "\
A backup contains the current version of every key, and all leases, users and roles. The format is
compatible with etcd: etcdutl can read Kontiki backups, and `restore` can read etcd snapshots.

Examples:
  kontiki snapshot save backup.db
  kontiki snapshot status backup.db -w table
  kontiki snapshot restore backup.db --all --data-dir restored \\
    --initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// Write a backup with all acknowledged writes of a running cluster to a file
    Save {
        /// Path of the backup file to write, or - for standard output
        file: PathBuf,

        #[command(flatten)]
        download: DownloadArgs,
    },
    #[command(flatten)]
    Offline(Offline),
}

/// The commands that need no cluster.
#[derive(Debug, Subcommand)]
pub(super) enum Offline {
    /// Verify a backup and summarize its contents
    Status {
        /// Path of the backup file
        file: PathBuf,

        /// Accept a file without a checksum, such as one copied from an etcd data directory
        #[arg(long)]
        skip_hash_check: bool,
    },
    /// Restore a backup into the data directories of a new cluster
    Restore(Box<RestoreArgs>),
    /// Print the hash of the key history in a backup, as computed by etcd
    Hashkv(HashArgs),
    /// Prove that a stopped etcd member has no write after a backup; run it for every member
    Verify(VerifyArgs),
}

#[derive(Args, Debug)]
pub(super) struct VerifyArgs {
    /// Path of the backup file
    file: PathBuf,

    /// Data directory of the etcd member, which contains `member`
    #[arg(long, value_name = "DIR")]
    etcd_data_dir: PathBuf,

    /// Its --wal-dir (default: member/wal in the data directory)
    #[arg(long, value_name = "DIR")]
    etcd_wal_dir: Option<PathBuf>,

    /// Accept leases that expired or were revoked after the backup; a restore revives them and their
    /// keys for one TTL
    #[arg(long)]
    allow_ended_leases: bool,
}

impl VerifyArgs {
    fn run(&self, stdout: &mut dyn io::Write) -> Result<(), Failure> {
        let member = EtcdDirectory::new(&self.etcd_data_dir, self.etcd_wal_dir.as_deref());
        let verified = member.verify_backup(&self.file);
        // The errors name the server's flag.
        let describe = |error| with_causes(&error).replace("--wal-dir", "--etcd-wal-dir");
        let ended = verified.map_err(|error| Failure::new(describe(error)))?;
        if ended != 0 {
            let finding = format!("leases that expired or were revoked after the backup: {ended}");
            if !self.allow_ended_leases {
                return Err(Failure::new(format!(
                    "{finding}; take a new backup, or pass --allow-ended-leases to revive them and \
                     their keys for one TTL"
                )));
            }
            writeln!(stdout, "Ignoring {finding}.")?;
        }
        Ok(writeln!(stdout, "No write has followed the backup on this member.")?)
    }
}

#[derive(Args, Debug)]
pub(super) struct HashArgs {
    /// Path of the backup file
    file: PathBuf,

    /// Last revision to include (default: the latest)
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    rev: i64,
}

pub(super) async fn snapshot(
    args: SnapshotArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    match args.action {
        Action::Save { file, download } if file.as_os_str() == "-" => {
            save_to_stdout(download, client, stdout).await
        }
        Action::Save { file, download } => save(&file, download, client, stdout).await,
        Action::Offline(command) => command.run(client.output(stdout)),
    }
}

impl Offline {
    pub(super) fn run(self, mut output: Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Status { file, skip_hash_check } => {
                // etcd's tools do not require a checksum here.
                let read = if skip_hash_check || Program::current() != Program::Kontiki {
                    BackupSummary::allowing_no_checksum
                } else {
                    BackupSummary::of
                };
                Ok(output.backup(&read(&file).map_err(|error| to_failure(&error))?)?)
            }
            Self::Restore(args) => restore(&args, output.stdout),
            Self::Verify(args) => args.run(output.stdout),
            Self::Hashkv(HashArgs { file, rev }) => Ok(output
                .backup_hash(&BackupHash::of(&file, rev).map_err(|error| to_failure(&error))?)?),
        }
    }
}

pub(super) fn to_failure(error: &BackupError) -> Failure {
    match error {
        BackupError::Config(_) => Failure::usage(error),
        BackupError::Sum { path }
        | BackupError::Length { path }
        | BackupError::NoSum { path }
        | BackupError::Read { path, .. }
            if is_something_else(path) =>
        {
            let finding = if is_of_application(path) {
                "is the backup of an application that embeds Kontiki; check it with `kontiki admin verify`"
            } else {
                "is not a backup file; create one with `kontiki snapshot save`"
            };
            Failure::new(format!("{} {finding}", path.display()))
        }
        // Scripts for etcd's tools match the first words.
        BackupError::Sum { .. } | BackupError::Length { .. }
            if Program::current() != Program::Kontiki =>
        {
            Failure::new(format!("expected sha256 not found: {}", with_causes(error)))
        }
        _ => Failure::new(with_causes(error)),
    }
}

/// Whether a file lacks the bbolt magic that starts the first two pages of every backup.
fn is_something_else(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let is_there = |page: u64| {
        let mut sign = [0; 4];
        file.read_exact_at(&mut sign, page + 16).map(|()| sign == 0xed0c_daed_u32.to_le_bytes())
    };
    let is_readable = file.metadata().is_ok_and(|found| found.is_file());
    is_readable && ![0, 4096].into_iter().any(|page| is_there(page).unwrap_or(false))
}

/// Whether a file starts like a backup of the library, even if the rest is corrupt.
fn is_of_application(path: &Path) -> bool {
    const SAMPLE_BYTES: u64 = 64;
    let Ok(file) = File::open(path) else { return false };
    let has_sample = file.metadata().is_ok_and(|found| SAMPLE_BYTES <= found.len());
    has_sample
        && matches!(
            backup::verify(file.take(SAMPLE_BYTES)),
            Ok(_) | Err(backup::BackupError::Truncated)
        )
}

/// Resolves the output path through symbolic links. Rejects special files such as devices, which
/// the rename would replace.
fn file_behind(path: &Path) -> Result<PathBuf, Failure> {
    match fs::metadata(path) {
        Ok(found) if !found.is_file() => {
            return Err(Failure::new(format!(
                "cannot save the backup: {} is not a regular file; choose another path",
                path.display()
            )));
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(Failure::new(format!("{}: {error}", path.display())));
        }
        _ => {}
    }
    let mut path = path.to_owned();
    // This terminates: a symlink loop is an error above.
    while let Ok(next) = fs::read_link(&path) {
        path = path.parent().unwrap_or(Path::new("")).join(next);
    }
    Ok(path)
}

/// Returns the file that `path` names, and the temporary file to write first.
pub(crate) fn output_paths(path: &Path) -> Result<(PathBuf, PathBuf), Failure> {
    let file = file_behind(path)?;
    let mut part = file.clone().into_os_string();
    part.push(".part");
    Ok((file, part.into()))
}

/// Creates or truncates a private file, unless another process is writing it.
pub(crate) fn create_exclusive(path: &Path) -> io::Result<File> {
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    // A file system without locks is still a valid destination.
    let is_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    // The other process may have just renamed the file, which is now its finished backup.
    let inode = file.metadata()?.ino();
    if is_locked || !fs::metadata(path).is_ok_and(|found| found.ino() == inode) {
        return Err(io::Error::other("another backup is being saved to this file"));
    }
    file.set_len(0)?;
    Ok(file)
}

/// Writes only the backup. Its checksum comes last, so only the exit code can report a mismatch.
async fn save_to_stdout(
    args: DownloadArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    // A terminal also translates line endings, which would corrupt the backup.
    if io::stdout().is_terminal() {
        return Err(Failure::usage(
            "cannot save the backup: standard output is a terminal; redirect it, and do not pass \
             -t to kubectl or docker",
        ));
    }
    let mut download = Download::start(args, client).await?;
    let mut checksum = Checksum::new();
    let received = download.receive(|bytes| {
        checksum.update(bytes);
        Ok(stdout.write_all(bytes)?)
    });
    received.await?;
    checksum.verify()?;
    Ok(download.warn_if_stale()?)
}

/// Writes a temporary file, and renames it once it is complete and verified.
async fn save(
    path: &Path,
    args: DownloadArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::new(format!("{}: {error}", path.display()));
    let (file, part) = output_paths(path)?;
    let mut download = Download::start(args, client).await?;
    let locked = create_exclusive(&part).map_err(failed)?;
    let received = async {
        let mut out = BackupFile::new(&locked).map_err(failed)?;
        let version = download.receive(|bytes| out.write(bytes).map_err(failed)).await?;
        out.finish().map_err(failed)?;
        fs::rename(&part, &file).map_err(failed)?;
        Ok::<_, Failure>(version)
    };
    // A partial file must not be mistaken for a backup.
    let version = received.await.inspect_err(|_| drop(fs::remove_file(&part)))?;
    download.warn_if_stale()?;
    writeln!(stdout, "Snapshot saved at {}", path.display())?;
    if !version.is_empty() {
        writeln!(stdout, "Server version {version}")?;
    }
    Ok(())
}
