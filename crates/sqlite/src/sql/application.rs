//! The messages of the SQL application, and how a node applies them.

use std::{
    fmt,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    marker::PhantomData,
    sync::Arc,
    task::Poll,
};

use kontiki::{
    Context,
    db::{Protocol, Tables, Transactional},
};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::{
    Extension, Output, Statement, Value,
    batch::{Repetition, Runner},
    checks,
    statement::Budget,
    transaction::Recording,
};
use crate::{Abort, Sqlite, View, describe, footprint::Footprint, legacy::Quirk};

/// The [`Protocol`] of a [`Db`](crate::Db) whose commands and queries in Rust are `E`.
///
/// The routers of `kontiki-http` accept its messages as JSON:
///
/// ```sh
/// curl --oauth2-bearer secret http://127.0.0.1:8001/kontiki/execute \
///     --json '{"sql": {"statements": [{"sql": "INSERT INTO users (name) VALUES (?)", "params": ["d"]}]}}'
/// curl --oauth2-bearer secret http://127.0.0.1:8001/kontiki/query \
///     --json '{"sql": {"statement": {"sql": "SELECT * FROM users"}}}'
/// curl --oauth2-bearer secret http://127.0.0.1:8001/kontiki/execute --json '{"rust": {"Register": "e"}}'
/// ```
///
/// A query returns `{"sql": {"columns": […], "rows": […], "tag": "…"}}`. Pass the tag as `"unless"`
/// beside `"statement"` to wait for a different result. A blob is `{"blob": "BASE64"}`.
///
/// A caller can run any statement, but cannot reach other files. Its writes must be deterministic,
/// or the nodes can diverge.
pub struct Sql<E = ()>(pub(super) PhantomData<fn() -> E>);

/// A command of [`Sql`]. `C` is that of its extension.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum SqlCommand<C> {
    /// Statements that take effect together.
    #[non_exhaustive]
    Sql {
        /// The statements.
        #[serde(deserialize_with = "super::bounded::statements")]
        statements: Vec<Statement>,
        /// The migration that they wait for, or 0.
        #[serde(default)]
        version: u32,
    },
    /// A command in Rust.
    Rust(C),
    /// Only [`Db::transaction`](crate::Db::transaction) proposes this.
    #[doc(hidden)]
    Transaction(Recording),
    /// Only [`Db::execute_many`](crate::Db::execute_many) proposes this.
    #[doc(hidden)]
    Repetition(Repetition),
}

/// The response to a [`SqlCommand`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SqlResponse<R> {
    /// The result of each statement.
    Sql(Vec<Output>),
    /// The response of a command in Rust.
    Rust(R),
    /// A transaction has found other data than in its rehearsal, and has now had this many conflicts.
    #[doc(hidden)]
    Conflict(u32),
}

/// A query of [`Sql`]. `Q` is that of its extension.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum SqlQuery<Q> {
    /// A statement that only reads.
    #[non_exhaustive]
    Sql {
        /// The statement.
        statement: Statement,
        /// The migration that it waits for, or 0.
        #[serde(default)]
        version: u32,
        /// The tag of an earlier answer. The query waits until its result differs.
        #[serde(default)]
        unless: Option<String>,
        /// Whether a local caller needs no tag, which takes long for a large result.
        #[serde(skip)]
        skips_tag: bool,
    },
    /// A query in Rust.
    Rust(Q),
}

/// The answer to a [`SqlQuery`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SqlAnswer<A> {
    /// The result of a statement.
    #[non_exhaustive]
    Sql {
        /// The names of the columns.
        columns: Vec<String>,
        /// The rows.
        rows: Vec<Vec<Value>>,
        /// Identifies the result. Another build of the server may give it another tag.
        tag: String,
    },
    /// The answer of a query in Rust.
    Rust(A),
}

impl<E: Extension> Protocol for Sql<E> {
    type Command = SqlCommand<E::Command>;
    type Response = SqlResponse<E::Response>;
    type Query = SqlQuery<E::Query>;
    type Answer = SqlAnswer<E::Answer>;

    /// An upper bound. The version of a node is the number of its migrations.
    const VERSION: u32 = 1_000_000;
    const TIME_AND_RANDOMNESS_SINCE: Option<u32> = Some(1);

    fn version_of(command: &Self::Command) -> u32 {
        1.max(match command {
            SqlCommand::Sql { version, .. } => *version,
            SqlCommand::Repetition(repetition) => repetition.version,
            SqlCommand::Rust(command) => E::version_of(command),
            SqlCommand::Transaction(_) => 0,
        })
    }

    fn version_of_query(query: &Self::Query) -> u32 {
        1.max(match query {
            SqlQuery::Sql { version, .. } => *version,
            SqlQuery::Rust(query) => E::version_of_query(query),
        })
    }

    fn describe(command: &Self::Command) -> Option<String> {
        Some(describe::statements(command.statements()?.into_iter()))
    }
}

impl<E: Extension> Transactional<Sqlite> for Sql<E> {
    /// Without a list of migrations, the schema is empty.
    fn migrate(_: &Connection, _: u32) -> Result<(), Abort> {
        Ok(())
    }

    fn apply(
        tx: &Connection,
        command: Self::Command,
        context: &Context,
    ) -> Result<Self::Response, Abort<Self::Response>> {
        let rules = context.database_rules();
        let runner = Runner::new(tx, rules, |statement, budget| {
            if Quirk::QuotedStrings.is_in(rules) {
                statement.run(tx, budget)
            } else {
                statement.run_strictly(tx, budget)
            }
        });
        match command {
            SqlCommand::Sql { statements, .. } => {
                Ok(SqlResponse::Sql(runner.run_batch(&statements)?))
            }
            SqlCommand::Repetition(repetition) => {
                Ok(SqlResponse::Sql(runner.run_repetition(&repetition)?))
            }
            SqlCommand::Transaction(recording) if recording.replay(tx, context)? => {
                Ok(SqlResponse::Sql(Vec::new()))
            }
            SqlCommand::Transaction(recording) => {
                Err(Abort::Reject(SqlResponse::Conflict(recording.conflicts.saturating_add(1))))
            }
            SqlCommand::Rust(command) => E::apply(tx, command, context)
                .map(SqlResponse::Rust)
                .map_err(|abort| abort.map(SqlResponse::Rust)),
        }
    }

    fn query(db: &Connection, query: &Self::Query, _: u32) -> Result<Poll<Self::Answer>, Abort> {
        match query {
            SqlQuery::Sql { statement, unless, skips_tag, .. } => {
                checks::check_statement(statement).map_err(Abort::Invalid)?;
                let mut budget = Budget::QUERY;
                let output = statement.run_strictly(db, &mut budget);
                let Output { columns, rows, .. } =
                    output.map_err(|error| statement.abort(db, error))?;
                let tag = if *skips_tag { String::new() } else { tag(&columns, &rows) };
                if unless.as_ref() == Some(&tag) {
                    return Ok(Poll::Pending);
                }
                Ok(Poll::Ready(SqlAnswer::Sql { columns, rows, tag }))
            }
            SqlQuery::Rust(query) => Ok(E::query(db, query)?.map(SqlAnswer::Rust)),
        }
    }

    fn tables_read(view: &View, query: &Self::Query) -> Option<Tables> {
        let SqlQuery::Sql { statement, .. } = query else { return None };
        footprint(view, statement)?.reads.clone()
    }

    /// A command in Rust can write without a statement, as through a blob's handle.
    fn tables_written(view: &View, command: &Self::Command) -> Option<Tables> {
        let mut statements = command.statements()?;
        statements.dedup_by(|next, first| next.sql == first.sql);
        let mut tables = Tables::new();
        for statement in statements {
            tables.extend(footprint(view, statement)?.writes.clone()?);
        }
        Some(tables)
    }

    fn sharing_key(query: &Self::Query) -> Option<Vec<u8>> {
        let SqlQuery::Sql { statement, unless: Some(tag), .. } = query else { return None };
        serde_json::to_vec(&(statement, tag)).ok()
    }

    fn copy_answer(answer: &Self::Answer) -> Option<Self::Answer> {
        let SqlAnswer::Sql { columns, rows, tag } = answer else { return None };
        Some(SqlAnswer::Sql { columns: columns.clone(), rows: rows.clone(), tag: tag.clone() })
    }

    fn needs_no_space(command: &Self::Command) -> bool {
        match command {
            SqlCommand::Sql { statements, .. } => statements.iter().all(Statement::is_deletion),
            SqlCommand::Repetition(repetition) => repetition.statement.is_deletion(),
            SqlCommand::Transaction(recording) => {
                recording.statements().all(|it| it.starts_with(&["select", "delete"]))
            }
            SqlCommand::Rust(_) => false,
        }
    }

    fn check_command(command: &Self::Command) -> Result<(), String> {
        match command {
            SqlCommand::Sql { statements, .. } => checks::check_batch(statements),
            SqlCommand::Transaction(_) => {
                Err("only `Db::transaction` on a node can run a transaction".to_owned())
            }
            SqlCommand::Repetition(repetition) if !repetition.is_allowed => {
                Err("only `Db::execute_many` on a node can repeat a statement; use a batch"
                    .to_owned())
            }
            SqlCommand::Repetition(_) | SqlCommand::Rust(_) => Ok(()),
        }
    }
}

impl<C> SqlCommand<C> {
    /// Returns each statement once or more, unless it is a command in Rust.
    fn statements(&self) -> Option<Vec<&Statement>> {
        match self {
            Self::Sql { statements, .. } => Some(statements.iter().collect()),
            Self::Repetition(repetition) => Some(vec![&repetition.statement]),
            Self::Transaction(recording) => Some(recording.statements().collect()),
            Self::Rust(_) => None,
        }
    }
}

fn footprint(view: &View, statement: &Statement) -> Option<Arc<Footprint>> {
    statement.keeps_schema().then(|| view.footprint(statement.text()))?
}

fn tag(columns: &[String], rows: &[Vec<Value>]) -> String {
    let mut hasher = DefaultHasher::new();
    columns.hash(&mut hasher);
    for value in rows.iter().flatten() {
        std::mem::discriminant(value).hash(&mut hasher);
        match value {
            Value::Null => {}
            Value::Integer(number) => number.hash(&mut hasher),
            Value::Real(number) => number.to_bits().hash(&mut hasher),
            Value::Text(text) => text.hash(&mut hasher),
            Value::Blob(bytes) => bytes.hash(&mut hasher),
        }
    }
    format!("{:016x}", hasher.finish())
}

impl<E> fmt::Debug for Sql<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sql")
    }
}
