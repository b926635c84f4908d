//! The handle through which an application uses its replicated database.

use std::{fmt, marker::PhantomData, path::PathBuf, sync::Arc};

use kontiki::{
    Raft,
    db::Persistent,
    remote::{Client, Connection},
};
use serde::de::DeserializeOwned;

use super::{
    Batch, CommandOf, DecodeError, Error, Extension, Link, Local, Output, Params, QueryOf, Remote,
    Sql, SqlAnswer, SqlCommand, SqlQuery, SqlResponse, Statement,
    batch::{Repetition, merge},
    checks, fields,
};
use crate::{ExportError, Sqlite};

/// A replicated SQLite database. Clones are cheap, and share the node or the client.
///
/// [`Db::builder`] starts a node, and [`Db::remote`] uses nodes in other processes. `E` stands for the
/// [commands and queries in Rust](crate::extension), if there are any.
///
/// Requests work on any node, and are retried across leader changes for up to 30 seconds. If the future of
/// a write is dropped, it is applied at most once. Queries are cancel safe.
pub struct Db<E = (), L = Local<E>> {
    pub(super) link: L,
    /// The migration that statements wait for.
    pub(super) version: u32,
    extension: PhantomData<fn() -> E>,
}

impl<E: Extension, L: Link<E>> Db<E, L> {
    pub(super) const fn new(link: L) -> Self {
        Self { link, version: 0, extension: PhantomData }
    }

    /// Applies one statement exactly once, and returns when a majority has synced it to disk. The result
    /// has the rows of a `RETURNING` clause.
    ///
    /// The statement and its parameters must fit in one log entry. The
    /// result may take 1 MiB, counting 16 more bytes for each value. Beyond that, the write is
    /// rolled back.
    ///
    /// The accepting node first rehearses the write, unless its cost is provably small. It is refused if it
    /// exceeds the [timeout](super::Builder::write_timeout), or would not fit on the disk.
    ///
    /// # Errors
    ///
    /// [`Error::Aborted`] had no effect. For other errors, see [`Error::retry`].
    pub async fn execute(&self, sql: &str, params: impl Params) -> Result<Output, Error> {
        let batch = Batch(vec![Statement::new(sql, &params)]);
        self.batch(batch).await?.pop().ok_or(Error::Unexpected)
    }

    /// Like [`execute`](Self::execute), for several statements in one transaction.
    ///
    /// A statement can call `last_insert_rowid()` after an earlier one of the batch has inserted a row. A
    /// batch has at most 65,536 statements.
    ///
    /// # Errors
    ///
    /// If one statement is aborted, none has any effect.
    pub async fn batch(&self, batch: Batch) -> Result<Vec<Output>, Error> {
        let statements = batch.0.into_iter().collect::<Result<Vec<_>, _>>()?;
        checks::check_batch(&statements).map_err(Error::Aborted)?;
        self.apply(SqlCommand::Sql { statements, version: self.version }).await
    }

    /// Like a [`batch`](Self::batch) that repeats one statement for each row of parameters, but faster. The
    /// result has the sum of the changes, and all returned rows. Without rows, it does nothing.
    ///
    /// On a node whose cluster has [`Rules::FOURTH`](kontiki::db::Rules::FOURTH), the text is logged once.
    /// Otherwise, and from a remote client, each row's copy of it counts toward the size of the entry.
    ///
    /// # Errors
    ///
    /// If one row is aborted, none has any effect.
    #[doc(alias("executemany", "bulk_insert"))]
    pub fn execute_many(
        &self,
        sql: &str,
        rows: impl IntoIterator<Item = impl Params>,
    ) -> impl Future<Output = Result<Output, Error>> {
        // The future must not hold the iterator, which may not be `Send`.
        self.repeat(Repetition::new(sql, rows, self.version))
    }

    /// Runs a linearizable query, which sees every write that was acknowledged before this call. The rows
    /// are converted as in [`Output::all`].
    ///
    /// The result may take 16 MiB, counting 16 more bytes for each value.
    ///
    /// # Errors
    ///
    /// Fails if no quorum is reachable, the statement is invalid or writes, or a row does not match `T`.
    pub async fn query<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Vec<T>, Error> {
        self.select::<T, _>(Statement::new(sql, &params)?, None, Output::all).await?.0
    }

    /// Like [`query`](Self::query), for exactly one row.
    ///
    /// # Errors
    ///
    /// Also fails with [`Error::RowCount`].
    pub async fn query_one<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<T, Error> {
        self.select::<T, _>(Statement::new(sql, &params)?, None, Output::one).await?.0
    }

    /// Like [`query`](Self::query), for at most one row.
    ///
    /// # Errors
    ///
    /// Also fails with [`Error::RowCount`].
    pub async fn query_optional<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.select::<T, _>(Statement::new(sql, &params)?, None, Output::optional).await?.0
    }

    /// Returns a query that yields its result, and again whenever that has changed.
    ///
    /// # Errors
    ///
    /// Fails if a parameter cannot be converted.
    #[doc(alias("subscribe", "listen"))]
    pub fn watch(&self, sql: &str, params: impl Params) -> Result<Watch<E, L>, Error> {
        Ok(Watch { db: self.clone(), statement: Statement::new(sql, &params)?, tag: None })
    }

    /// Applies a [command in Rust](super::Command) exactly once.
    ///
    /// # Errors
    ///
    /// See [`execute`](Self::execute).
    pub async fn call<C: CommandOf<E>>(&self, command: C) -> Result<C::Response, Error> {
        match self.link.execute(SqlCommand::Rust(command.wrap())).await? {
            SqlResponse::Rust(response) => C::response(response).ok_or(Error::Unexpected),
            _ => Err(Error::Unexpected),
        }
    }

    /// Runs a linearizable [query in Rust](super::Query), and waits until it has an answer.
    ///
    /// # Errors
    ///
    /// Fails if no quorum is reachable, or the query is aborted.
    pub async fn ask<Q: QueryOf<E>>(&self, query: Q) -> Result<Q::Answer, Error> {
        answer_of::<E, Q>(self.link.query(SqlQuery::Rust(query.wrap())).await?)
    }

    /// Returns a handle whose statements wait until the cluster has run `version` migrations. Use it if
    /// they would succeed on an earlier schema, but with a wrong result.
    #[must_use]
    pub fn after_migration(&self, version: u32) -> Self {
        Self { version, ..self.clone() }
    }

    async fn repeat(&self, repetition: Result<Repetition, Error>) -> Result<Output, Error> {
        let repetition = repetition?;
        let command = match repetition.count {
            0 => return Ok(Output::default()),
            _ if self.link.allows_repetitions() => {
                SqlCommand::Repetition(Repetition { is_allowed: true, ..repetition })
            }
            _ => SqlCommand::Sql { statements: repetition.to_statements(), version: self.version },
        };
        self.apply(command).await.map(merge)
    }

    async fn apply(&self, command: SqlCommand<E::Command>) -> Result<Vec<Output>, Error> {
        match self.link.execute(command).await? {
            SqlResponse::Sql(outputs) => Ok(outputs),
            _ => Err(Error::Unexpected),
        }
    }

    /// Returns the decoded result, and its tag if it is for a `watch`.
    async fn select<R: DeserializeOwned, T>(
        &self,
        statement: Statement,
        watch: Option<&Watch<E, L>>,
        decode: fn(&Output) -> Result<T, Error>,
    ) -> Result<(Result<T, Error>, String), Error> {
        let unless = watch.and_then(|watch| watch.tag.clone());
        let skips_tag = watch.is_none();
        let run = async |statement, unless| {
            let query = SqlQuery::Sql { statement, version: self.version, unless, skips_tag };
            output_of(self.link.query(query).await?)
        };
        let repeated = statement.sql.contains('*').then(|| statement.clone());
        let (output, tag) = run(statement, unless).await?;
        let Some(statement) = repeated else { return Ok((decode(&output), tag)) };
        // A result may not be `Send`, so none is kept across a request.
        let expected = fields::missing::<R>(&statement.sql, &output)
            .find(|field| self.link.expects_column(field));
        let column = match (expected, decode(&output)) {
            (Some(column), _) => column,
            (None, Err(Error::Decode(DecodeError { missing_field: Some(column), .. }))) => column,
            (None, decoded) => return Ok((decoded, tag)),
        };
        // Naming the column makes the server wait for a pending migration.
        match run(statement.selecting(column), None).await {
            Ok(_) => run(statement, None).await.map(|(output, tag)| (decode(&output), tag)),
            Err(Error::Aborted(_)) => Ok((decode(&output), tag)),
            Err(error) => Err(error),
        }
    }
}

impl<E: Extension> Db<E> {
    /// Like [`query`](Self::query), on this node's copy as it is. It needs no quorum, and **may miss
    /// acknowledged writes and migrations**.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or writes, a row does not match `T`, or the node has stopped.
    pub async fn query_stale<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Vec<T>, Error> {
        let statement = Statement::new(sql, &params)?;
        let query = SqlQuery::Sql { statement, version: 0, unless: None, skips_tag: true };
        output_of(self.raft().query_stale(query).await?)?.0.all()
    }

    /// Writes an ordinary SQLite file, and returns the number of its migrations. See [`export`](crate::export).
    ///
    /// `Db` does not maintain `PRAGMA user_version`. If another program counts its migrations
    /// there, set it to the returned number.
    ///
    /// # Errors
    ///
    /// Fails if no quorum is reachable, `path` exists, or a disk fails or is full.
    pub async fn export(&self, path: impl Into<PathBuf>) -> Result<u32, ExportError> {
        crate::export(self.raft(), path).await
    }

    /// Returns the node, for backups, membership changes, health and the routers of `kontiki-http`.
    #[must_use]
    pub fn raft(&self) -> &Raft<Persistent<Sql<E>, Sqlite>> {
        &self.link.raft
    }

    /// Keeps the node running until it fails or is shut down, and returns the cause.
    pub async fn stopped(&self) -> Error {
        self.raft().stopped().await.into()
    }

    /// Hands over the leadership, and stops the node for all clones.
    ///
    /// # Errors
    ///
    /// Fails if the node had already failed.
    pub async fn shutdown(self) -> Result<(), Error> {
        Ok(self.link.raft.shutdown().await?)
    }

    /// Removes this member from its cluster for good, and stops the node for all clones. See [`Raft::leave`].
    ///
    /// # Errors
    ///
    /// Fails if that would cost the quorum or the last copy of the data. The node then keeps running.
    pub async fn leave(&self) -> Result<(), Error> {
        Ok(self.link.raft.leave().await?)
    }
}

impl<E: Extension, C: Connection<Sql<E>>> Db<E, Remote<E, C>> {
    /// Uses nodes in other processes, as through the client of `kontiki-http`.
    pub fn remote(client: impl Into<Arc<Client<Sql<E>, C>>>) -> Self {
        Self::new(Remote(client.into()))
    }
}

fn output_of<A>(answer: SqlAnswer<A>) -> Result<(Output, String), Error> {
    let SqlAnswer::Sql { columns, rows, tag } = answer else { return Err(Error::Unexpected) };
    Ok((Output { columns, rows, ..Output::default() }, tag))
}

pub(super) fn answer_of<E: Extension, Q: QueryOf<E>>(
    answer: SqlAnswer<E::Answer>,
) -> Result<Q::Answer, Error> {
    let SqlAnswer::Rust(answer) = answer else { return Err(Error::Unexpected) };
    Q::response(answer).ok_or(Error::Unexpected)
}

impl<E, L: Clone> Clone for Db<E, L> {
    fn clone(&self) -> Self {
        Self { link: self.link.clone(), ..*self }
    }
}

impl<E, L: fmt::Debug> fmt::Debug for Db<E, L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Db").field(&self.link).finish()
    }
}

/// A query that yields again when its result changes. Created by [`Db::watch`].
#[derive(Debug)]
pub struct Watch<E = (), L = Local<E>> {
    db: Db<E, L>,
    statement: Statement,
    tag: Option<String>,
}

impl<E: Extension, L: Link<E>> Watch<E, L> {
    /// Returns the current rows at the first call. Later calls wait until the rows or columns differ, and
    /// can skip intermediate results.
    ///
    /// Meanwhile, the query runs again after each write to one of its tables, once for all equal watches on
    /// a node. A command in Rust counts as a write to every table. A query runs after every write if it
    /// uses a virtual table such as a full-text index, a date function, randomness, or a function that is
    /// not built into SQLite.
    ///
    /// # Errors
    ///
    /// See [`Db::query`]. The watch stays usable.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<Vec<T>, Error> {
        let (rows, tag) =
            self.db.select::<T, _>(self.statement.clone(), Some(self), Output::all).await?;
        self.tag = Some(tag);
        rows
    }
}
