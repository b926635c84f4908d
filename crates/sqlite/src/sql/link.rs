//! The two ways in which a [`Db`](crate::Db) reaches its cluster.

use std::{fmt, sync::Arc};

use kontiki::{
    Raft,
    db::{Database as _, ErrorClass, Persistent, QueryError},
    remote::{Client, Connection},
};

use super::{
    Error, Extension, Sql, SqlAnswer, SqlCommand, SqlQuery, SqlResponse, Statement,
    pending::{Names, Pending},
};
use crate::Sqlite;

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

    /// Returns the migration that `statements` must wait for, or 0. Fails if that migration has failed.
    fn required_version(
        &self,
        statements: &[Statement],
    ) -> impl Future<Output = Result<u32, Error>> + Send;
}

/// A node in this process.
pub struct Local<E: Extension = ()> {
    pub(super) raft: Raft<Persistent<Sql<E>, Sqlite>>,
    /// The number of its migrations, without those that it holds back.
    pub(super) release: u32,
    /// The names in each of its migrations.
    pub(super) names: Arc<[Names]>,
}

impl<E: Extension> Local<E> {
    /// If the cluster has not run the migrations that this node offers, their version or their failure.
    pub(super) fn pending_version(&self) -> Option<Result<u32, Error>> {
        let status = self.raft.database_status();
        // Without a member, the attempt was only interrupted.
        let failure = status.migration_failure.filter(|failure| failure.node.is_some());
        let failure = failure
            .map(|failure| Error::Migration { version: failure.version, reason: failure.reason });
        (status.version < self.release).then(|| failure.map_or(Ok(self.release), Err))
    }

    /// Whether any migration has not run, including those that this node holds back.
    pub(super) fn has_pending(&self) -> bool {
        !after(&self.names, self.raft.database_status().version).0.is_empty()
    }

    /// Returns a function that fails if `statements` may need a migration that a copy lacks.
    pub(super) fn schema_check(
        &self,
        statements: &[Statement],
    ) -> impl FnOnce(&Persistent<Sql<E>, Sqlite>) -> Result<(), Error> + Send + use<E> {
        let names = Arc::clone(&self.names);
        let statements = statements.to_vec();
        move |machine| {
            let pending = after(&names, machine.cluster_version());
            if pending.0.is_empty() {
                return Ok(());
            }
            let view = machine.view().map_err(|error| QueryError::Database(Arc::new(error)))?;
            let checked = Sqlite::read(&view, |db| pending.check(db, &statements));
            checked.map_err(|error| match Sqlite::classify_query(error) {
                ErrorClass::Node(error) => QueryError::Database(Arc::new(error)).into(),
                ErrorClass::Command(reason) => Error::Aborted(reason),
                _ => Error::Unexpected,
            })
        }
    }

    /// During a rolling upgrade, only the statements that do not compile on the old schema wait.
    async fn check_schema(&self, statements: &[Statement]) -> Result<u32, Error> {
        let last = self.names.len().try_into().unwrap_or(u32::MAX);
        loop {
            let pending = self.pending_version();
            // A stale copy may lack a table that another statement has created.
            if matches!(self.raft.read_stale(self.schema_check(statements)).await, Ok(Ok(())))
                || matches!(self.raft.read(self.schema_check(statements)).await, Ok(Ok(())))
            {
                return Ok(0);
            }
            let Some(version) = pending.transpose()?.filter(|version| *version < last) else {
                return Ok(last);
            };
            // The migrations that are not held may suffice.
            let statement = Statement::new("SELECT 1", &())?;
            self.raft.query(SqlQuery::Sql { statement, version, unless: None }).await?;
        }
    }
}

fn after(names: &[Names], version: u32) -> Pending<'_> {
    Pending(names.get(version as usize..).unwrap_or_default())
}

impl<E: Extension> Link<E> for Local<E> {}

impl<E: Extension> Requests<E> for Local<E> {
    async fn execute(
        &self,
        command: SqlCommand<E::Command>,
    ) -> Result<SqlResponse<E::Response>, Error> {
        Ok(self.raft.execute(command).await?)
    }

    async fn query(&self, query: SqlQuery<E::Query>) -> Result<SqlAnswer<E::Answer>, Error> {
        Ok(self.raft.query(query).await?)
    }

    async fn required_version(&self, statements: &[Statement]) -> Result<u32, Error> {
        if self.has_pending() { Box::pin(self.check_schema(statements)).await } else { Ok(0) }
    }
}

impl<E: Extension> Clone for Local<E> {
    fn clone(&self) -> Self {
        Self { raft: self.raft.clone(), release: self.release, names: Arc::clone(&self.names) }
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

    async fn required_version(&self, _: &[Statement]) -> Result<u32, Error> {
        Ok(0)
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
