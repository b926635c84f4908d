//! Conformance suites for implementations of [`LogStore`], [`Transport`] and `Database`.
//!
//! Each of the first two checks the trait's contract directly. It then runs a cluster on the
//! implementation, through a restart, a snapshot transfer, a join and a restart of all nodes.
//!
//! ```
//! use kontiki::{ChannelTransport, testing::conformance};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), conformance::Violation> {
//! let network = ChannelTransport::new();
//! conformance::transport(|node| (network.clone(), format!("node-{node}"))).await
//! # }
//! ```

#[cfg(feature = "serde")]
mod database;
mod log;
mod scenario;
mod transport;

use std::{error::Error, fmt, path::Path, sync::Arc};

use kontiki_disk::{Disk, MemoryDisk};

#[cfg(feature = "serde")]
pub use self::database::DatabaseFixture;
use crate::{ChannelTransport, LogStore, storage::MemoryLog, transport::Transport, with_causes};

/// A requirement that an implementation does not meet.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("conformance check \"{check}\" failed: {detail}")]
#[non_exhaustive]
pub struct Violation {
    /// The name of the check.
    pub check: &'static str,
    /// What was observed.
    pub detail: String,
}

/// Prints the message, so that `unwrap` is readable.
impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

type Checked<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

fn named<T>(check: &'static str, result: Checked<T>) -> Result<T, Violation> {
    result.map_err(|error| Violation { check, detail: with_causes(&*error) })
}

fn ensure(holds: bool, detail: impl Into<String>) -> Checked {
    if holds { Ok(()) } else { Err(detail.into().into()) }
}

/// Checks a log that manages its own storage. `open` must return the log in the given directory,
/// which exists and is empty on first use.
///
/// The log is dropped after a sync and opened again, so this cannot detect a missing `fsync`. If the
/// log does its I/O through [`Disk`], use [`log_on_disk`] instead.
///
/// # Errors
///
/// Returns the first violation.
pub async fn log<L: LogStore>(
    open: impl Fn(&Path) -> L + Send + Sync + 'static,
) -> Result<(), Violation> {
    run_log_suite(Arc::new(move |_, dir| Box::new(open(dir))), false).await
}

/// Like [`log()`], and also checks power loss and failed syncs. `open` must return a log that keeps
/// all its files in the given directory of the given disk.
///
/// # Errors
///
/// Returns the first violation.
pub async fn log_on_disk<L: LogStore>(
    open: impl Fn(Arc<dyn Disk>, &Path) -> L + Send + Sync + 'static,
) -> Result<(), Violation> {
    run_log_suite(Arc::new(move |disk, dir| Box::new(open(Arc::new(disk.clone()), dir))), true)
        .await
}

async fn run_log_suite(open: log::Open, uses_disk: bool) -> Result<(), Violation> {
    let root = named("setup", tempfile::tempdir().map_err(Into::into))?;
    let dirs = ["contract", "faults", "1", "2", "3", "4"].map(|name| root.path().join(name));
    named("setup", dirs.iter().try_for_each(std::fs::create_dir).map_err(Into::into))?;
    let contract = {
        let (open, [contract, faults, ..]) = (Arc::clone(&open), dirs);
        move || {
            log::check_contract(&open, &contract)?;
            if uses_disk { log::check_failed_sync(&open, &faults) } else { Ok(()) }
        }
    };
    named("no panic", tokio::task::spawn_blocking(contract).await.map_err(Into::into))??;
    let (network, disk, snapshots) =
        (ChannelTransport::new(), MemoryDisk::default(), MemoryDisk::default());
    scenario::run(false, &mut |node, builder| {
        let mut builder = builder.transport(network.clone());
        builder.log_store = Some(open(&disk, &root.path().join(node.to_string())));
        (builder.disk(Arc::new(snapshots.clone())).data_dir(format!("/{node}")), format!("n{node}"))
    })
    .await
}

/// Checks a transport. `create` receives a node number from 1 to 4, and returns a transport and the
/// address that it will listen on. The address must be the same in every call with that number.
///
/// # Errors
///
/// Returns the first violation.
pub async fn transport<T: Transport>(
    mut create: impl FnMut(u64) -> (T, String) + Send,
) -> Result<(), Violation> {
    transport::check_contract(&mut |node| {
        let (transport, address) = create(node);
        (Box::new(transport), address)
    })
    .await?;
    let mut logs = std::collections::BTreeMap::<u64, MemoryLog>::new();
    scenario::run(true, &mut |node, builder| {
        let (transport, address) = create(node);
        (builder.transport(transport).log_store(logs.entry(node).or_default().clone()), address)
    })
    .await
}

/// Checks an adapter for a database: its commits, rollbacks, views, exports and imports. It then
/// applies commands, half of which are aborted, in batches of several sizes. Requires the `serde`
/// feature, and blocks.
///
/// The database is closed and opened again, so this cannot detect a missing `fsync`.
///
/// # Errors
///
/// Returns the first violation.
#[cfg(feature = "serde")]
pub fn database<F: DatabaseFixture>() -> Result<(), Violation> {
    database::run::<F>()
}
