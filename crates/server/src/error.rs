//! Errors from starting, running, repairing and stopping a server.

use std::{io, path::PathBuf, time::Duration};

use kontiki_store::OpenError;

use crate::config::{ConfigError, features::Outgrown};

/// The period over which repeated repairs of the store are counted.
pub(crate) const REPAIRS_SPAN: Duration = Duration::from_secs(600);

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be made or used.
    #[error("cannot use --data-dir {path}", path = path.display())]
    DataDir {
        /// The directory.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The address of a `--listen-client-urls` cannot be listened on.
    #[error("--listen-client-urls: cannot listen on {address}")]
    Listen {
        /// The address.
        address: String,
        /// Why; most often it is in use.
        source: io::Error,
    },
    /// The address of a `--listen-metrics-urls` cannot be listened on.
    #[error("--listen-metrics-urls: cannot listen on {address}")]
    ListenMetrics {
        /// The address.
        address: String,
        /// Why; most often it is in use.
        source: io::Error,
    },
    /// The address of a `--listen-client-http-urls` cannot be listened on.
    #[error("--listen-client-http-urls: cannot listen on {address}")]
    ListenHttp {
        /// The address.
        address: String,
        /// Why; most often it is in use.
        source: io::Error,
    },
    /// The certificates for clients cannot be used.
    #[error("TLS for clients")]
    ClientTls(#[source] kontiki_tls::TlsError),
    /// The certificates for the other servers cannot be used.
    #[error("TLS between the servers")]
    PeerTls(#[source] kontiki_tls::TlsError),
    /// The data directory has the files of another program.
    #[error("--data-dir {dir} is {whose}", dir = dir.display())]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// Whose it is, and what to do.
        whose: &'static str,
    },
    /// The data directory is that of another server of the cluster.
    #[error(
        "--data-dir {dir} is the data directory of {owner:?}, and --name is {name:?}: start each \
         server with the directory that it had. Only if that of {name:?} is lost, replace it: \
         kontiki members replace {name}", dir = dir.display()
    )]
    OtherServer {
        /// The directory.
        dir: PathBuf,
        /// Whose it is.
        owner: String,
        /// Who was to be started with it.
        name: String,
    },
    /// The file system cannot do what a server needs.
    #[error(
        "the file system of {path} has no {call}, without which two servers could write to one \
         directory: use another file system for --data-dir, a local one at best",
        path = path.display()
    )]
    FileSystem {
        /// The system call.
        call: &'static str,
        /// The directory.
        path: PathBuf,
        /// What it answered.
        source: io::Error,
    },
    /// The server is new, and the cluster does not take it in.
    #[error("this server has no data, and cannot join the cluster{advice}")]
    Join {
        /// Why.
        source: kontiki::DiscoverError,
        /// What else may be the reason.
        advice: &'static str,
    },
    /// The store cannot be opened.
    #[error("cannot open the store")]
    Store(#[source] OpenError),
    /// The replication cannot be started.
    #[error("{}cannot start the replication{}", crate::config::flag_at_fault(.0), advice(.0))]
    Raft(#[source] kontiki::StartError),
    /// The store is damaged, and cannot be fetched anew.
    #[error("{damage}")]
    Damaged {
        /// What is damaged.
        damage: String,
        /// Why it cannot.
        source: RepairError,
    },
    /// The cluster uses what this server does not know.
    #[error(transparent)]
    Outgrown(Outgrown),
}

/// Recovery advice for a log error that prevents startup.
fn advice(error: &kontiki::StartError) -> &'static str {
    use kontiki::RestoreError::{AppliedBeyondLog, CommitBeyondLog, DamagedAlone};
    let why = match error {
        kontiki::StartError::Restore(why) => why,
        // Recoverable corruption was already quarantined, so the whole log or its identity is lost.
        kontiki::StartError::Log(why)
            if why.downcast_ref().is_some_and(kontiki::LogError::is_damage) =>
        {
            return " (is the disk under it mounted? If not, mount it. If it is lost and others have its \
                    data, replace this server; if no other has, kontiki rebuild goes on with what the \
                    store has)";
        }
        _ => return "",
    };
    match why {
        DamagedAlone { .. } | AppliedBeyondLog { .. } | CommitBeyondLog { .. } => {
            " (if no other server has what is missing, kontiki rebuild goes on without it and keeps \
             what the store has; if others do, add this server anew with an empty data directory)"
        }
        _ => "",
    }
}

/// Why a server has stopped working by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerFault {
    /// Its replication failed.
    #[error(transparent)]
    Raft(kontiki::Fault),
    /// Its store failed: most often a disk that did not write out what it was given.
    #[error("the store has failed; check the disk and start this server anew")]
    Store(#[source] kontiki_store::Fatal),
    /// It was removed from the cluster.
    #[error(
        "this server was removed from its cluster and serves no more; its data directory is of \
         no use to any other server"
    )]
    Removed,
}

/// Why a server that has failed does not come up again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// What it failed of cannot be helped while it runs.
    #[error(transparent)]
    Fault(ServerFault),
    /// It could not be started anew.
    #[error(transparent)]
    Start(StartError),
}

/// What a server that is being stopped had suffered before.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShutdownError {
    /// Its replication had failed.
    #[error("the replication had failed")]
    Raft(#[source] kontiki::Fault),
    /// Its store cannot be written out. Nothing is lost: the log has it.
    #[error("the store cannot be written out")]
    Store(#[source] kontiki_store::Fatal),
}

/// Why a damaged store is not fetched anew. It is where it was, if nothing else is said.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// It was damaged again and again.
    #[error(
        "the store was damaged {count} times within {} minutes: the disk under {dir} is dying; copy \
         the data directory to another disk, then replace this server", REPAIRS_SPAN.as_secs() / 60,
        dir = dir.display()
    )]
    TooOften {
        /// How often.
        count: usize,
        /// The store.
        dir: PathBuf,
    },
    /// Its state was made anew of its log, and differed from that of the others again and again.
    #[error(
        "{count} times within {} minutes this server has made another state of its log than the \
         others: its memory is bad, or they have lost writes that only this one has. Leave it stopped, \
         and copy {dir} before anything else. Were older copies of their data put back? Then `kontiki \
         rebuild` keeps what this server has, and gives up what the others have written since (compare \
         raftIndex in `kontiki status -w json`); to replace this server gives up what only it has",
        REPAIRS_SPAN.as_secs() / 60, dir = dir.display()
    )]
    Differs {
        /// How often.
        count: usize,
        /// Its data directory.
        dir: PathBuf,
    },
    /// There is no other server, and the log does not reach back to its beginning.
    #[error(
        "the store is damaged, and there is nobody to fetch its data from: this server is alone, \
         and its log begins after index {log_start}; restore a backup, or look after {dir}",
        dir = dir.display()
    )]
    Alone {
        /// Where the log begins.
        log_start: u64,
        /// The store.
        dir: PathBuf,
    },
    /// The log cannot be read, so it is not known whether there is anybody else.
    #[error("the store is damaged, and so the log is needed, which cannot be read")]
    Log(#[source] kontiki::LogFailure),
    /// It cannot be moved. A part of it may have been.
    #[error("the damaged store {dir} cannot be moved aside", dir = dir.display())]
    Move {
        /// The store.
        dir: PathBuf,
        /// Why.
        source: io::Error,
    },
}
