//! Commands and queries in Rust, on the same data as SQL statements.

use std::task::Poll;

use kontiki::{Context, db::Never};
use rusqlite::Connection;
use serde::{Serialize, de::DeserializeOwned};

use crate::Abort;

/// A transaction in Rust. List it in [`extension!`](crate::extension), and run it with
/// [`Db::call`](crate::Db::call).
///
/// It stays in the log under the name of its type, so every later release must keep that name, decode its
/// fields and apply it in the same way.
///
/// This service has a command and a waiting query, which a client in another process uses. The
/// example `bank` is a complete program.
///
/// ```rust
/// use std::{error::Error, task::Poll};
///
/// use kontiki_http::{Access, admin_router, router};
/// use kontiki_sqlite::sql::{Builder, Command, Query, Sql};
/// use kontiki_sqlite::{Abort, Db, kontiki::Context, rusqlite::{Connection, OptionalExtension}};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Register(String);
///
/// impl Command for Register {
///     const SINCE: u32 = 2; // the number of migrations when this command was added
///     type Response = i64;
///
///     fn apply(self, tx: &Connection, _: &Context) -> Result<i64, Abort<i64>> {
///         tx.execute("INSERT INTO users (name) VALUES (?)", [self.0.trim()])?;
///         Ok(tx.last_insert_rowid())
///     }
/// }
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct UserAfter(i64);
///
/// impl Query for UserAfter {
///     type Answer = i64;
///
///     fn answer(&self, db: &Connection) -> Result<Poll<i64>, Abort> {
///         let sql = "SELECT id FROM users WHERE id > ? ORDER BY id LIMIT 1";
///         Ok(db.query_one(sql, [self.0], |row| row.get(0)).optional()?.map_or(Poll::Pending, Poll::Ready))
///     }
/// }
///
/// kontiki_sqlite::extension!(Users { commands: [Register], queries: [UserAfter] });
///
/// async fn server(node: Builder) -> Result<(), Box<dyn Error>> {
///     let db: Db<Users> = node.extension().start().await?;
///     let clients = router(db.raft().clone(), Access::bearer("secret"));
///     let operators = admin_router(db.raft().clone(), Access::bearer("other"));
///     tokio::select! {
///         result = kontiki_http::serve("127.0.0.1:8001", clients.merge(operators)) => Ok(result?),
///         error = db.stopped() => Err(error.into()),
///     }
/// }
///
/// async fn client(urls: &[&str]) -> Result<(), Box<dyn Error>> {
///     let db = Db::remote(kontiki_http::connect(urls).bearer("secret").build::<Sql<Users>>()?);
///     let mut id = db.call(Register("c".into())).await?;
///     let mut feed = db.feed(None);
///     loop {
///         id = feed.next(UserAfter(id)).await?;
///     }
/// }
/// ```
pub trait Command: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The number of migrations in the first release that has this command. It waits until the cluster
    /// has run them. **A release that adds a command must add a migration**, which can be empty.
    const SINCE: u32;

    /// Its result.
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// Runs on every node. It must be deterministic, must not panic, and must have no effects outside
    /// of `tx`. See [`Transactional::apply`](kontiki::db::Transactional::apply).
    ///
    /// # Errors
    ///
    /// An error rolls back all changes of this command. Return every error of the database.
    fn apply(
        self,
        tx: &Connection,
        context: &Context,
    ) -> Result<Self::Response, Abort<Self::Response>>;
}

/// A query in Rust. List it in [`extension!`](crate::extension), and run it with
/// [`Db::ask`](crate::Db::ask).
pub trait Query: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The migration that it waits for.
    const SINCE: u32 = 1;

    /// Its result.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// Reads a consistent view. After [`Poll::Pending`], it runs again when the data changes.
    ///
    /// # Errors
    ///
    /// An error fails only this query.
    fn answer(&self, db: &Connection) -> Result<Poll<Self::Answer>, Abort>;
}

/// A set of commands and queries. [`extension!`](crate::extension) implements it, and `()` is empty.
pub trait Extension: 'static {
    /// Any of its commands.
    type Command: Serialize + DeserializeOwned + Send + Sync + 'static;
    /// Any of their responses.
    type Response: Serialize + DeserializeOwned + Send + 'static;
    /// Any of its queries.
    type Query: Serialize + DeserializeOwned + Send + Sync + 'static;
    /// Any of their answers.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// Returns [`Command::SINCE`].
    fn version_of(command: &Self::Command) -> u32;

    /// Returns [`Query::SINCE`].
    fn version_of_query(query: &Self::Query) -> u32;

    /// Calls [`Command::apply`].
    ///
    /// # Errors
    ///
    /// Returns its error.
    fn apply(
        tx: &Connection,
        command: Self::Command,
        context: &Context,
    ) -> Result<Self::Response, Abort<Self::Response>>;

    /// Calls [`Query::answer`].
    ///
    /// # Errors
    ///
    /// Returns its error.
    fn query(db: &Connection, query: &Self::Query) -> Result<Poll<Self::Answer>, Abort>;
}

/// A command that is listed in the extension `E`.
#[diagnostic::on_unimplemented(
    note = "list `{Self}` in `extension!`, and pass that to `Builder::extension`"
)]
pub trait CommandOf<E: Extension>: Command {
    /// Converts it to a command of `E`.
    fn wrap(self) -> E::Command;

    /// Returns `None` for the response to another command.
    fn response(response: E::Response) -> Option<Self::Response>;
}

/// A query that is listed in the extension `E`.
#[diagnostic::on_unimplemented(
    note = "list `{Self}` in `extension!`, and pass that to `Builder::extension`"
)]
pub trait QueryOf<E: Extension>: Query {
    /// Converts it to a query of `E`.
    fn wrap(self) -> E::Query;

    /// Returns `None` for the answer to another query.
    fn response(answer: E::Answer) -> Option<Self::Answer>;
}

impl Extension for () {
    type Command = Never;
    type Response = Never;
    type Query = Never;
    type Answer = Never;

    fn version_of(command: &Never) -> u32 {
        match *command {}
    }

    fn version_of_query(query: &Never) -> u32 {
        match *query {}
    }

    fn apply(_: &Connection, command: Never, _: &Context) -> Result<Never, Abort> {
        match command {}
    }

    fn query(_: &Connection, query: &Never) -> Result<Poll<Never>, Abort> {
        match *query {}
    }
}

/// Declares a type that stands for a set of [commands](crate::sql::Command) and
/// [queries](crate::sql::Query) in Rust. Pass it to [`Builder::extension`](crate::sql::Builder::extension).
///
/// Your crate must depend on `serde` with the feature `derive`. The order of the lists does not matter.
///
/// ```
/// use kontiki_sqlite::{Abort, kontiki::Context, rusqlite::Connection, sql::Command};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Purge;
///
/// impl Command for Purge {
///     const SINCE: u32 = 1;
///     type Response = usize;
///
///     fn apply(self, tx: &Connection, _: &Context) -> Result<usize, Abort<usize>> {
///         Ok(tx.execute("DELETE FROM carts WHERE expires < unixepoch()", [])?)
///     }
/// }
///
/// kontiki_sqlite::extension!(Shop { commands: [Purge], queries: [] });
/// ```
#[macro_export]
macro_rules! extension {
    ($(#[$attribute:meta])* $visibility:vis $name:ident {
        commands: [$($command:ident),* $(,)?], queries: [$($query:ident),* $(,)?] $(,)?
    }) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug)]
        $visibility struct $name;

        const _: () = {
            $crate::extension!(@list $visibility $name AnyCommand AnyResponse Command Response CommandOf $($command)*);
            $crate::extension!(@list $visibility $name AnyQuery AnyAnswer Query Answer QueryOf $($query)*);

            impl $crate::sql::Extension for $name {
                type Command = AnyCommand;
                type Response = AnyResponse;
                type Query = AnyQuery;
                type Answer = AnyAnswer;

                fn version_of(command: &AnyCommand) -> u32 {
                    match *command { $(AnyCommand::$command(_) => <$command as $crate::sql::Command>::SINCE,)* }
                }

                fn version_of_query(query: &AnyQuery) -> u32 {
                    match *query { $(AnyQuery::$query(_) => <$query as $crate::sql::Query>::SINCE,)* }
                }

                fn apply(
                    _tx: &$crate::rusqlite::Connection,
                    command: AnyCommand,
                    _context: &$crate::kontiki::Context,
                ) -> ::core::result::Result<AnyResponse, $crate::Abort<AnyResponse>> {
                    match command {
                        $(AnyCommand::$command(command) => $crate::sql::Command::apply(command, _tx, _context)
                            .map(AnyResponse::$command)
                            .map_err(|abort| abort.map(AnyResponse::$command)),)*
                    }
                }

                fn query(
                    _db: &$crate::rusqlite::Connection,
                    query: &AnyQuery,
                ) -> ::core::result::Result<::core::task::Poll<AnyAnswer>, $crate::Abort> {
                    match *query {
                        $(AnyQuery::$query(ref query) => $crate::sql::Query::answer(query, _db)
                            .map(|answer| answer.map(AnyAnswer::$query)),)*
                    }
                }
            }
        };
    };
    (@list $visibility:vis $name:ident $requests:ident $results:ident
        $kind:ident $result:ident $listed:ident $($request:ident)*
    ) => {
        /// Any request of the list.
        #[derive(::serde::Serialize, ::serde::Deserialize)]
        $visibility enum $requests { $(#[doc = "A request."] $request($request),)* }

        /// Any of their results.
        #[derive(::serde::Serialize, ::serde::Deserialize)]
        $visibility enum $results {
            $(#[doc = "A result."] $request(<$request as $crate::sql::$kind>::$result),)*
        }

        $(impl $crate::sql::$listed<$name> for $request {
            fn wrap(self) -> $requests {
                $requests::$request(self)
            }

            fn response(result: $results) -> Option<<Self as $crate::sql::$kind>::$result> {
                // The `Option` keeps the pattern refutable in a list of one.
                if let Some($results::$request(result)) = Some(result) { Some(result) } else { None }
            }
        })*
    };
}
