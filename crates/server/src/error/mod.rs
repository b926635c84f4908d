//! Errors from starting, running, repairing and stopping a server.

mod etcd_data;

use std::{io, path::PathBuf, time::Duration};

use kontiki_store::OpenError;

pub use self::etcd_data::EtcdDataError;
use crate::config::{ConfigError, features::Outgrown};

/// The period over which repeated repairs of the store are counted.
pub(crate) const REPAIRS_SPAN: Duration = Duration::from_secs(600);

/// An error that prevents a server from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be created or used.
    #[error("cannot use --data-dir {}{}", path.display(), ownership_advice(source))]
    DataDir {
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// `--force-new-cluster` failed.
    #[error("--force-new-cluster failed; `kontiki rebuild` has more options")]
    Rebuild(#[source] io::Error),
    /// An address in `--listen-client-urls` cannot be bound.
    #[error("--listen-client-urls: cannot listen on {address}")]
    Listen {
        /// The address.
        address: String,
        /// The underlying I/O error, usually because the address is in use.
        source: io::Error,
    },
    /// An address in `--listen-metrics-urls` cannot be bound.
    #[error("--listen-metrics-urls: cannot listen on {address}")]
    ListenMetrics {
        /// The address.
        address: String,
        /// The underlying I/O error, usually because the address is in use.
        source: io::Error,
    },
    /// An address in `--listen-client-http-urls` cannot be bound.
    #[error("--listen-client-http-urls: cannot listen on {address}")]
    ListenHttp {
        /// The address.
        address: String,
        /// The underlying I/O error, usually because the address is in use.
        source: io::Error,
    },
    /// The client TLS configuration is invalid.
    #[error("cannot configure client TLS")]
    ClientTls(#[source] kontiki_tls::TlsError),
    /// The peer TLS configuration is invalid.
    #[error("cannot configure peer TLS")]
    PeerTls(#[source] kontiki_tls::TlsError),
    /// The directory is not a usable Kontiki data directory. For example, it belongs to etcd or
    /// contains an incomplete restore.
    #[error("--data-dir {dir} is {whose}", dir = dir.display())]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// A description of the directory's contents, and the remedy.
        whose: &'static str,
    },
    /// The data directory belongs to another member.
    #[error(
        "--data-dir {dir} belongs to member {owner:?}, but --name is {name:?}; start each member \
         with its own data directory. Only if the directory of {name:?} is lost, run: kontiki \
         members replace {name}", dir = dir.display()
    )]
    OtherServer {
        /// The directory.
        dir: PathBuf,
        /// The name of the member that owns the directory.
        owner: String,
        /// The name that this server was started with.
        name: String,
    },
    /// The file system does not support a required system call.
    #[error(
        "the file system of {path} does not support {call}, which is required to lock the data \
         directory; move --data-dir to another file system, preferably a local one",
        path = path.display()
    )]
    FileSystem {
        /// The system call.
        call: &'static str,
        /// The directory.
        path: PathBuf,
        /// The error that the system call returned.
        source: io::Error,
    },
    /// A server without data failed to join the cluster.
    #[error("this server has no data and cannot join the cluster{advice}")]
    Join {
        /// The discovery error.
        source: kontiki::transport::DiscoverError,
        /// A troubleshooting hint, appended to the message. May be empty.
        advice: &'static str,
    },
    /// The store cannot be opened.
    #[error("cannot open the store")]
    Store(#[source] OpenError),
    /// The Raft node failed to start.
    #[error("{}cannot start the Raft node{}", crate::config::flag_at_fault(.0), advice(.0))]
    Raft(#[source] kontiki::StartError),
    /// The store is corrupt and cannot be repaired.
    #[doc(alias = "corrupt")]
    #[error("{damage}")]
    Damaged {
        /// A description of the corruption.
        damage: String,
        /// The reason that the repair failed.
        source: RepairError,
    },
    /// The cluster's feature level is higher than this server supports.
    #[error(transparent)]
    Outgrown(Outgrown),
    /// The directory has data of etcd that cannot be adopted.
    #[error("cannot adopt etcd's data in {}", dir.display())]
    Adoption {
        /// The data directory.
        dir: PathBuf,
        /// The reason, and its remedy.
        source: EtcdDataError,
    },
    /// The link to the log or the store cannot be followed.
    #[error(
        "cannot follow the link {} to {}; check that its disk is mounted. If the log has moved, pass \
         its new location as --wal-dir", link.display(), target.display()
    )]
    BrokenLink {
        /// The link.
        link: PathBuf,
        /// Its content.
        target: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The data directory is a copy that still links to the log or the store of its original.
    #[error(
        "{} links to {}, which belongs to the data directory {}. If this directory replaces that \
         one or has already run, keep the link and rename that one's `member` directory. An unused \
         copy needs its own files: pass a copy of the log from the same time as --wal-dir",
        link.display(), target.display(), owner.display()
    )]
    SharedFiles {
        /// The link.
        link: PathBuf,
        /// The directory of the log or the store.
        target: PathBuf,
        /// The other data directory.
        owner: PathBuf,
    },
}

/// The images and packages of etcd and Kontiki run as different users.
fn ownership_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            " (run as the owner of the files, or change their owner)"
        }
        _ => "",
    }
}

/// Recovery advice for a log error that prevents startup.
fn advice(error: &kontiki::StartError) -> &'static str {
    use kontiki::protocol::RestoreError::{AppliedBeyondLog, CommitBeyondLog, DamagedAlone};
    let why = match error {
        kontiki::StartError::Restore(why) => why,
        kontiki::StartError::Scope { .. } => return " (see --scope and --previous-scope)",
        kontiki::StartError::ForeignState { .. } => {
            return " (member/store does not belong to member/raft)";
        }
        // Recoverable corruption was already quarantined, so the whole log or its identity is lost.
        kontiki::StartError::Log(why)
            if why.downcast_ref().is_some_and(kontiki::LogError::is_damage) =>
        {
            return " (check that the log's disk is mounted. If the log is lost, replace this \
                    member; if no other member has the data, run kontiki rebuild to recover from \
                    the store)";
        }
        _ => return "",
    };
    match why {
        DamagedAlone { .. } | AppliedBeyondLog { .. } | CommitBeyondLog { .. } => {
            " (if other members have the missing entries, replace this member, starting with an \
             empty data directory; otherwise run kontiki rebuild to keep the store's data and \
             discard the missing entries)"
        }
        _ => "",
    }
}

/// The reason that a running server stopped serving.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerFault {
    /// The Raft node failed.
    #[error(transparent)]
    Raft(kontiki::Fault),
    /// The store failed, usually because of a disk write error.
    #[error("the store failed; check the disk and restart the server")]
    Store(#[source] kontiki_store::Fatal),
    /// The member was removed from the cluster.
    #[error(
        "this member was removed from the cluster and has stopped serving; its data directory \
         cannot be reused"
    )]
    Removed,
}

/// An error returned by [`RunningServer::recover`](crate::RunningServer::recover).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The fault cannot be repaired automatically.
    #[error(transparent)]
    Fault(ServerFault),
    /// The server failed to restart.
    #[error(transparent)]
    Start(StartError),
}

/// A failure reported during shutdown.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShutdownError {
    /// The Raft node had already failed.
    #[error("the Raft node failed before shutdown")]
    Raft(#[source] kontiki::Fault),
    /// The store cannot be flushed. No data is lost, because it is also in the Raft log.
    #[error("cannot flush the store")]
    Store(#[source] kontiki_store::Fatal),
}

/// The reason that a corrupt store cannot be repaired automatically.
///
/// The store is left in place, unless the variant states otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The store was corrupted repeatedly within a short period.
    #[error(
        "the store was corrupted {count} times within {} minutes; the disk holding {dir} is \
         probably failing. Copy the data directory to another disk, then replace this member",
        REPAIRS_SPAN.as_secs() / 60, dir = dir.display()
    )]
    TooOften {
        /// The number of occurrences.
        count: usize,
        /// The store directory.
        dir: PathBuf,
    },
    /// The state repeatedly diverged from the peers, even after it was rebuilt from the log.
    #[doc(alias = "divergence")]
    #[error(
        "this member's state diverged from its peers {count} times within {} minutes. Either its \
         RAM is faulty, or the peers lost writes that only this member has. Keep it stopped and \
         back up {dir} first. If the peers were rolled back to older copies of their data, \
         `kontiki rebuild` keeps this member's data and discards their later writes (compare \
         raftIndex in `kontiki status -w json`). Replacing this member discards the writes that \
         only it has",
        REPAIRS_SPAN.as_secs() / 60, dir = dir.display()
    )]
    Differs {
        /// The number of occurrences.
        count: usize,
        /// The data directory.
        dir: PathBuf,
    },
    /// The cluster has no other member, and the log has been compacted.
    #[error(
        "cannot repair the corrupt store: there are no other members, and the log is compacted \
         through index {log_start}; restore a backup, or recover {dir} manually",
        dir = dir.display()
    )]
    Alone {
        /// The index of the last compacted entry.
        log_start: u64,
        /// The store directory.
        dir: PathBuf,
    },
    /// The log cannot be read, so the membership is unknown.
    #[error("cannot repair the corrupt store: failed to read the Raft log")]
    Log(#[source] kontiki::LogFailure),
    /// The store cannot be quarantined. Some of its files may have been moved.
    #[doc(alias = "quarantine")]
    #[error("cannot quarantine the corrupt store {dir}", dir = dir.display())]
    Move {
        /// The store directory.
        dir: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}
