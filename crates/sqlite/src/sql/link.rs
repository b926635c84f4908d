//! The two ways in which a [`Db`](crate::Db) reaches its cluster.

use std::{fmt, sync::Arc, time::Duration};

use kontiki::{
    Raft,
    db::{Persistent, Rules},
    remote::{Client, Connection},
};

use super::{Error, Extension, Sql, SqlAnswer, SqlCommand, SqlQuery, SqlResponse, transaction};
use crate::Sqlite;

/// How long a write is retried.
const PATIENCE: Duration = Duration::from_secs(30);

/// [`Local`] or [`Remote`]. It cannot be implemented outside of this crate.
pub trait Link<E: Extension>: Send + Sync + Clone + Requests<E> {}

#[expect(unnameable_types, reason = "it seals `Link`")]
pub trait Requests<E: Extension> {
    fn execute(
        &self,
        command: SqlCommand<E::Command>,
    ) -> impl Future<Output = Result<SqlResponse<E::Response>, Error>> + Send;

    fn query(
        &self,
        query: SqlQuery<E::Query>,
    ) -> impl Future<Output = Result<SqlAnswer<E::Answer>, Error>> + Send;

    /// Whether a migration that is known to be pending may add a column of this name.
    fn expects_column(&self, _name: &str) -> bool {
        false
    }

    /// Whether the cluster is known to have rules under which a statement can be logged once for many rows.
    fn allows_repetitions(&self) -> bool {
        false
    }
}

/// A node in this process.
pub struct Local<E: Extension = ()> {
    pub(super) raft: Raft<Persistent<Sql<E>, Sqlite>>,
    pub(super) transactions: Arc<transaction::Queue>,
}

impl<E: Extension> Local<E> {
    pub(super) fn new(
        raft: Raft<Persistent<Sql<E>, Sqlite>>,
        transactions: transaction::Queue,
    ) -> Self {
        Self { raft, transactions: Arc::new(transactions) }
    }

    /// A write must have the time to be rehearsed and applied.
    pub(super) fn patience(&self) -> Duration {
        PATIENCE.max(3 * self.transactions.timeout())
    }
}

impl<E: Extension> Link<E> for Local<E> {}

impl<E: Extension> Requests<E> for Local<E> {
    async fn execute(
        &self,
        command: SqlCommand<E::Command>,
    ) -> Result<SqlResponse<E::Response>, Error> {
        Ok(self.raft.clone().with_timeout(self.patience()).execute(command).await?)
    }

    async fn query(&self, query: SqlQuery<E::Query>) -> Result<SqlAnswer<E::Answer>, Error> {
        Ok(self.raft.query(query).await?)
    }

    fn expects_column(&self, name: &str) -> bool {
        self.transactions.scripts.may_add(self.raft.database_status().version, name)
    }

    fn allows_repetitions(&self) -> bool {
        Rules::FOURTH <= self.raft.database_status().rules
    }
}

impl<E: Extension> Clone for Local<E> {
    fn clone(&self) -> Self {
        Self { raft: self.raft.clone(), transactions: Arc::clone(&self.transactions) }
    }
}

impl<E: Extension> fmt::Debug for Local<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Local").field(&self.raft.identity()).finish()
    }
}

/// Nodes in other processes, which are reached through connections of type `C`.
pub struct Remote<E, C>(pub(super) Arc<Client<Sql<E>, C>>);

impl<E: Extension, C: Connection<Sql<E>>> Link<E> for Remote<E, C> {}

impl<E: Extension, C: Connection<Sql<E>>> Requests<E> for Remote<E, C> {
    async fn execute(
        &self,
        command: SqlCommand<E::Command>,
    ) -> Result<SqlResponse<E::Response>, Error> {
        Ok(self.0.execute(command).await?)
    }

    async fn query(&self, query: SqlQuery<E::Query>) -> Result<SqlAnswer<E::Answer>, Error> {
        Ok(self.0.query(query).await?)
    }
}

impl<E, C> Clone for Remote<E, C> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<E, C> fmt::Debug for Remote<E, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
