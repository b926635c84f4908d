//! Lets an adapter rehearse a command that takes shape only while it runs, such as a transaction.

use std::{fmt, io, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{AnyRehearser, Rehearser};
use crate::{
    Context, ExecuteError, Raft, Rejection, SessionError,
    db::{Database, Interrupt, Persistent, Transactional},
    typed::stamp::Stamp,
};

/// A state machine that applies nothing for now.
#[doc(hidden)] // public for `kontiki-sqlite`
pub struct Stage<'a, A, D>(&'a Persistent<A, D>);

impl<A: Transactional<D>, D: Database> Stage<'_, A, D> {
    /// Returns the database.
    ///
    /// # Errors
    ///
    /// Fails if this node's copy is unreadable or outvoted.
    pub fn database(&self) -> Result<&D, ExecuteError> {
        let usable = self.0.can_rehearse().then_some(&self.0.database);
        Ok(usable.ok_or(SessionError::Rejected(Rejection::NoState))?)
    }

    /// Returns the context of the next entry, with the current time and a new seed.
    ///
    /// # Errors
    ///
    /// Fails if the operating system has no random source.
    pub fn context(&self) -> io::Result<Context> {
        let context = Context::new(self.0.next_entry(), self.0.cluster_version());
        Ok(context.with_rules(self.0.state.rules).with_stamp(Some(Stamp::now()?)))
    }

    /// Returns whether this node has a migration that the cluster has not run.
    #[must_use]
    pub fn has_pending_migration(&self) -> bool {
        self.0.has_pending_migration(false)
    }

    /// Returns an interrupt that protects the disk's reserve.
    #[must_use]
    pub fn interrupt(&self) -> Interrupt {
        self.0.interrupt.clone().with_space_limit(&self.0.shared.space, self.0.free_min())
    }

    /// Describes the local `error` of a command that has run with `interrupt`, and a limit of `timeout`.
    #[must_use]
    pub fn refusal(
        &self,
        error: io::Error,
        interrupt: &Interrupt,
        timeout: Duration,
    ) -> ExecuteError {
        self.0.verdict_of(error, interrupt).into_error(timeout)
    }
}

impl<A, D> fmt::Debug for Stage<'_, A, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    /// Replaces [`Transactional::trial_timeout`].
    #[doc(hidden)] // public for `kontiki-sqlite`
    #[must_use]
    pub fn with_rehearser(mut self, rehearser: Arc<dyn Rehearser<A, D>>) -> Self {
        self.rehearser = AnyRehearser::new(rehearser);
        self
    }
}

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    /// Runs `work` after a read barrier. It must leave the database unchanged, and end within twice
    /// `timeout`.
    #[doc(hidden)] // public for `kontiki-sqlite`
    pub async fn on_stage<T: Send + 'static>(
        &self,
        timeout: Duration,
        deadline: Instant,
        work: impl FnOnce(&Stage<'_, A, D>) -> T + Send + 'static,
    ) -> Result<T, ExecuteError> {
        self.catch_up(deadline).await?;
        self.occupy(timeout, |machine| work(&Stage(machine))).await
    }

    /// Applies a command that was rehearsed with the time and the seed of `context`, exactly once.
    #[doc(hidden)] // public for `kontiki-sqlite`
    pub async fn execute_rehearsed(
        &self,
        command: A::Command,
        context: &Context,
        deadline: Instant,
    ) -> Result<A::Response, ExecuteError> {
        let (encoded, version) = self.encode_entry(&command)?;
        drop(command);
        let stamped = context.stamp().map(|stamp| stamp.attach(&encoded).into());
        let entry = stamped.unwrap_or(encoded);
        self.wait_until_admitted(deadline, |current| current.admits(version)).await?;
        self.execute_entry(entry, deadline).await
    }
}
