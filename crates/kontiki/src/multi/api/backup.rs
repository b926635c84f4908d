//! Backs up a group, and creates a group from a backup.

use std::{
    any::Any,
    io::{self, Read, Write},
};

use kontiki_log::shared::{GroupId, HostId};
use tokio::sync::watch;

use crate::{
    Raft, StateMachine,
    backup::BackupInfo,
    multi::{GroupError, Host, engine::Command},
    runtime::handle_parts::Phase,
};

/// A writer of any type.
pub(crate) trait AnyWriter: Write + Any + Send {}

impl<W: Write + Any + Send> AnyWriter for W {}

/// A reader that fails once the host stops, so that a shutdown does not wait for a large backup.
struct Cancelable<R>(R, watch::Receiver<Phase>);

impl<R: Read> Read for Cancelable<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if !matches!(*self.1.borrow(), Phase::Running) {
            return Err(io::Error::other("the host has stopped"));
        }
        self.0.read(buf)
    }
}

impl Host {
    /// Streams a backup of a group to `to`, like [`Raft::backup`], whatever the type of its state
    /// machine. The backup's [application name](BackupInfo::application) is the group's kind.
    ///
    /// To restore it into a standalone cluster, pass that name to
    /// [`Builder::application_name`](crate::Builder::application_name).
    ///
    /// ```rust
    /// use std::{error::Error, fs};
    ///
    /// use kontiki::{GroupError, Host, backup};
    ///
    /// async fn back_up_all(host: &Host) -> Result<(), Box<dyn Error>> {
    ///     for group in host.groups() {
    ///         let file = match host.backup(group, backup::create_file("backup.tmp")?).await {
    ///             Ok((file, _info)) => file,
    ///             // A witness has no data. Back up its group on another host.
    ///             Err(GroupError::Witness(_)) => continue,
    ///             Err(error) => return Err(error.into()),
    ///         };
    ///         file.sync_all()?;
    ///         fs::rename("backup.tmp", format!("{}.backup", group.0))?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if this host has no running data replica of the group, or with [`GroupError::Backup`].
    ///
    /// # Cancel safety
    ///
    /// See [`Raft::backup`].
    #[expect(clippy::missing_panics_doc, reason = "the writer that returns is the one passed in")]
    pub async fn backup<W: Write + Send + 'static>(
        &self,
        group: impl Into<GroupId>,
        to: W,
    ) -> Result<(W, BackupInfo), GroupError> {
        let raft = self.data_replica(group.into())?;
        let (to, info) = raft.backup(Box::new(to)).await?;
        Ok((*(to as Box<dyn Any>).downcast().expect("the writer keeps its type"), info))
    }

    /// Creates a group from a backup of a group of the same `kind`. Call this on one host. Returns
    /// once the local replica is durable.
    ///
    /// The local replica starts as the only voter. The other `hosts` receive the state by snapshot,
    /// and become voters once they have caught up. `hosts` must include this host, and all of them
    /// must be reachable.
    ///
    /// The group gets a new cluster ID, so it rejects the replicas and the numbered commands of the
    /// original. Its ID must be unused, with one exception: a group can be replaced from a host that
    /// has [discarded](Self::force_discard) its replica, once no other host has one. All peers must
    /// then be reachable or [forgotten](Self::forget_host). Former replicas that return stop
    /// with [`GroupError::Superseded`].
    ///
    /// `backup` is read once, on one of the host's two threads for snapshot restores. It may block,
    /// but a [shutdown](Self::shutdown) waits for the current read.
    ///
    /// A persistent state machine must be empty. If you abandon a restore after a crash, delete the
    /// state that it may have received.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`create`](Self::create), and [`GroupError::Backup`] if the backup is
    /// corrupt, truncated or foreign, or does not fit on the disk. The group is not created then.
    ///
    /// If the host crashes during the call, repeat it with the same backup.
    /// [`GroupError::AlreadyExists`] then means that the first call has succeeded.
    ///
    /// # Cancel safety
    ///
    /// The group may still be created if the future is dropped.
    #[doc(alias("import", "create_from_backup"))]
    pub async fn restore<S: StateMachine>(
        &self,
        group: impl Into<GroupId>,
        kind: &str,
        hosts: impl IntoIterator<Item = impl Into<HostId>>,
        backup: impl Read + Send + 'static,
    ) -> Result<Raft<S>, GroupError> {
        let (group, hosts) = (group.into(), self.check_hosts(hosts.into_iter().map(Into::into))?);
        let kind = self.check_kind::<S>(group, kind)?;
        // A tombstone may come from a move, and the group may still run on a silent host.
        let is_replacement = matches!(self.any(group), Err(GroupError::Moved(_)));
        if is_replacement {
            self.wait_for_connections().await;
        }
        let peers = self.status().await?.peers.into_iter();
        let peers = peers.filter(|peer| peer.is_healthy || is_replacement);
        let unlisted = peers.map(|peer| peer.id).filter(|host| !hosts.contains(host));
        for host in hosts.iter().copied().chain(unlisted).collect::<Vec<_>>() {
            let kind = kind.clone();
            match self.request(|reply| Command::CheckVacancy { group, kind, host, reply }).await {
                Err(GroupError::UnknownKind { .. }) if !hosts.contains(&host) => {}
                result => result?,
            }
        }
        let backup = Box::new(Cancelable(backup, self.0.phase.clone()));
        self.request(|reply| Command::Restore { group, kind, hosts, backup, reply }).await?;
        self.group(group)
    }
}
