//! Statements with their parameters, and their results.

use rusqlite::{
    Connection, ToSql, fallible_iterator::FallibleIterator as _, params_from_iter, types::ValueRef,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Error, Value, decode::decode};
use crate::{
    MIGRATIONS,
    errors::{is_deterministic, rejection},
    tokens::{lazy_tokens, replaced, unquoted, whole_tokens},
};

/// Longer statements are rarely repeated, and would fill the cache.
const CACHED_BYTES_MAX: usize = 4 << 10;

/// What each value and column name counts toward the limit of a result, in addition to its length.
const VALUE_BYTES: usize = 16;

/// The tables that only queries can use.
pub(super) const RESERVED: [&str; 4] = [MIGRATIONS, "sqlite_stat1", "sqlite_stat4", "dbstat"];

/// The values for the placeholders of a statement, in their order.
///
/// Pass `()` for none, an array, a slice or a vector for values of one type, or a tuple of up to 16.
/// Each implements [`rusqlite::ToSql`].
///
/// Named placeholders such as `:name` are positional too, in the order of their first use. A statement
/// is refused if that order differs from the numbers of its `$N`, so write `?N`.
///
/// Write `(a, b)` instead of `params![a, b]`, because that macro keeps the future from being
/// `Send`.
pub trait Params {
    /// Converts the parameters.
    ///
    /// # Errors
    ///
    /// Returns the error of a conversion.
    fn to_values(&self) -> rusqlite::Result<Vec<Value>>;
}

impl<T: ToSql> Params for [T] {
    fn to_values(&self) -> rusqlite::Result<Vec<Value>> {
        super::checks::check_parameter_count(self.len()).map_err(|reason| rejection(&reason))?;
        self.iter().map(|parameter| Value::of_parameter(parameter)).collect()
    }
}

impl<T: ToSql, const N: usize> Params for [T; N] {
    fn to_values(&self) -> rusqlite::Result<Vec<Value>> {
        self[..].to_values()
    }
}

impl<T: ToSql> Params for Vec<T> {
    fn to_values(&self) -> rusqlite::Result<Vec<Value>> {
        self[..].to_values()
    }
}

impl<P: Params + ?Sized> Params for &P {
    fn to_values(&self) -> rusqlite::Result<Vec<Value>> {
        P::to_values(self)
    }
}

/// Implements [`Params`] for the tuple, and for all shorter ones.
macro_rules! tuple_params {
    (@one $($value:ident $kind:ident)*) => {
        impl<$($kind: ToSql),*> Params for ($($kind,)*) {
            fn to_values(&self) -> rusqlite::Result<Vec<Value>> {
                let ($($value,)*) = self;
                Ok(vec![$(Value::of_parameter($value)?),*])
            }
        }
    };
    () => { tuple_params!(@one); };
    ($value:ident $kind:ident $($rest:ident)*) => {
        tuple_params!(@one $value $kind $($rest)*);
        tuple_params!($($rest)*);
    };
}

tuple_params!(a A b B c C d D e E f F g G h H i I j J k K l L m M n N o O p P);

/// One SQL statement and its parameters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Statement {
    /// The text.
    pub sql: String,
    /// The values of its placeholders.
    #[serde(default, deserialize_with = "super::bounded::parameters")]
    pub params: Vec<Value>,
}

impl Statement {
    pub(super) fn new(sql: &str, params: &impl Params) -> Result<Self, Error> {
        Ok(Self { sql: sql.to_owned(), params: params.to_values().map_err(Error::Parameter)? })
    }

    /// The statement cache trims more kinds of white space than SQLite skips.
    pub(super) fn text(&self) -> &str {
        self.sql.trim()
    }

    pub(super) fn parameter_bytes(&self) -> usize {
        let bytes = |value: &Value| match value {
            Value::Text(text) => text.len(),
            Value::Blob(bytes) => bytes.len(),
            _ => 0,
        };
        self.params.iter().map(|value| VALUE_BYTES + bytes(value)).sum()
    }

    /// Whether it only reads or writes rows.
    pub(super) fn keeps_schema(&self) -> bool {
        self.starts_with(&["select", "values", "with", "insert", "replace", "update", "delete"])
    }

    pub(super) fn is_deletion(&self) -> bool {
        self.starts_with(&["delete"])
    }

    pub(super) fn starts_with(&self, verbs: &[&str]) -> bool {
        let is_verb = |token: &str| verbs.iter().any(|verb| verb.eq_ignore_ascii_case(token));
        lazy_tokens(self.text()).next().is_some_and(is_verb)
    }

    /// Whether its checks cannot fail directly after it has run.
    pub(super) fn is_repeatable(&self) -> bool {
        self.keeps_schema() && !self.sql.to_ascii_lowercase().contains("last_insert_rowid")
    }

    /// Rejects what only a query may do, just before the statement runs. Old entries depend on these rules.
    pub(super) fn check_replicable(&self, tx: &Connection) -> rusqlite::Result<()> {
        let sql = self.text().to_ascii_lowercase();
        // The caller expects the rowid of an earlier request.
        if sql.contains("last_insert_rowid")
            && tx.last_insert_rowid() == 0
            && whole_tokens(&sql).windows(2).any(|call| call == ["last_insert_rowid", "("])
            && !self.starts_with(&["create"])
        {
            return Err(rejection(
                "last_insert_rowid() needs an earlier insertion in the same batch; use a batch, or a RETURNING clause",
            ));
        }
        if !RESERVED.iter().chain(&["explain"]).any(|word| sql.contains(word)) {
            return Ok(());
        }
        let tokens = whole_tokens(&sql);
        if tokens.iter().find(|token| **token != ";") == Some(&"explain") {
            return Err(only_in_query("explain"));
        }
        let is_reserved = |token: &str| RESERVED.contains(&&*unquoted(token).to_ascii_lowercase());
        let names: Vec<&str> = tokens.iter().copied().filter(|token| is_reserved(token)).collect();
        let Some(first) = names.first() else { return Ok(()) };
        // SQLite also accepts a string as a name. It is a value only where NULL can take its place, and
        // anything can in the arguments of a virtual table.
        if names.iter().all(|name| name.starts_with('\'')) && !tokens.contains(&"virtual") {
            let with_nulls =
                replaced(self.text(), |token| is_reserved(token).then(|| "NULL".to_owned()));
            if compiles(tx, &with_nulls)? || !compiles(tx, self.text())? {
                return Ok(());
            }
        }
        Err(only_in_query(&unquoted(first)))
    }

    fn check_single(&self, db: &Connection) -> rusqlite::Result<()> {
        // SQLite would ignore the rest, which may be a WHERE clause.
        if self.sql.contains('\0') {
            return Err(rejection("the statement contains a NUL character; use a parameter"));
        }
        if !self.text().trim_end_matches(';').contains(';') {
            return Ok(());
        }
        // `prepare` recurses for each further statement, so a script would overflow the stack.
        let mut statements = rusqlite::Batch::new(db, self.text());
        statements.next()?;
        match statements.next() {
            Ok(None) => Ok(()),
            Err(error) if !is_deterministic(&error) => Err(error),
            _ => Err(rejection("the SQL contains several statements; use a batch")),
        }
    }

    /// Takes an unknown name in double quotes for a string, as entries before the fourth rules do.
    pub(super) fn run(&self, db: &Connection, budget: &mut Budget) -> rusqlite::Result<Output> {
        self.run_as(self.text(), db, budget)
    }

    /// Runs `sql`, which differs from the statement's text only in its quotes.
    pub(super) fn run_as(
        &self,
        sql: &str,
        db: &Connection,
        budget: &mut Budget,
    ) -> rusqlite::Result<Output> {
        self.check_single(db)?;
        self.prepare(sql, db, |prepared| prepared.run(&self.params, budget))
    }

    /// Compiles `sql` as in [`run_as`](Self::run_as), and passes it to `work`.
    pub(super) fn prepare<T>(
        &self,
        sql: &str,
        db: &Connection,
        work: impl FnOnce(&mut Prepared<'_, '_>) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        let may_write = self.starts_with(&["insert", "replace", "update", "delete", "with"]);
        // The library's own statements are cached under this marker, and are not authorized again.
        if CACHED_BYTES_MAX < self.sql.len() || self.sql.contains("/* kontiki */") {
            work(&mut Prepared { db, statement: &mut db.prepare(sql)?, may_write })
        } else {
            work(&mut Prepared { db, statement: &mut *db.prepare_cached(sql)?, may_write })
        }
    }
}

/// A compiled statement that has passed its checks.
pub(super) struct Prepared<'a, 'db> {
    db: &'db Connection,
    statement: &'a mut rusqlite::Statement<'db>,
    may_write: bool,
}

impl Prepared<'_, '_> {
    pub(super) fn run(
        &mut self,
        params: &[Value],
        budget: &mut Budget,
    ) -> rusqlite::Result<Output> {
        let total_before = self.db.total_changes();
        let mut output = Output::default();
        budget.spend(0)?;
        let mut rows = self.statement.query(params_from_iter(params.iter().map(Value::as_sql)))?;
        while let Some(row) = rows.next()? {
            let count = row.as_ref().column_count();
            let mut values = Vec::with_capacity(count);
            for at in 0..count {
                let value = row.get_ref(at)?;
                budget.spend(match value {
                    ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.len(),
                    _ => 0,
                })?;
                values.push(Value::of(value));
            }
            output.rows.push(values);
        }
        drop(rows);
        // A cached statement learns about a new schema only when it runs.
        for at in 0..self.statement.column_count() {
            let name = self.statement.column_name(at)?;
            budget.spend(name.len())?;
            output.columns.push(name.to_owned());
        }
        // Otherwise, the count is still that of an earlier statement.
        if self.may_write && self.db.total_changes() != total_before {
            output.changes = self.db.changes();
        }
        output.last_insert_rowid = self.db.last_insert_rowid();
        Ok(output)
    }
}

pub(super) fn only_in_query(name: &str) -> rusqlite::Error {
    rejection(&format!("{name} can only be used in a query"))
}

/// Compiles the first statement of `sql`.
pub(super) fn compile(db: &Connection, sql: &str) -> rusqlite::Result<()> {
    rusqlite::Batch::new(db, sql).next().map(drop)
}

fn compiles(db: &Connection, sql: &str) -> rusqlite::Result<bool> {
    let compiled = compile(db, sql).map(|()| true);
    compiled.or_else(|error| if is_deterministic(&error) { Ok(false) } else { Err(error) })
}

/// What remains of the size limit of a request's results.
pub(super) struct Budget {
    mebibytes: usize,
    spent: usize,
}

impl Budget {
    /// The response of a command is cached on every node. Old entries depend on this limit.
    pub(super) const COMMAND: Self = Self { mebibytes: 1, spent: 0 };
    pub(super) const QUERY: Self = Self { mebibytes: 16, spent: 0 };

    fn spend(&mut self, bytes: usize) -> rusqlite::Result<()> {
        self.spent += VALUE_BYTES + bytes;
        if self.spent <= self.mebibytes << 20 {
            return Ok(());
        }
        let limit = self.mebibytes;
        Err(rejection(&format!("the result exceeds {limit} MiB; return fewer rows or columns")))
    }
}

/// Statements that take effect together, or not at all. See [`Db::batch`](crate::Db::batch).
#[derive(Debug, Default)]
pub struct Batch(pub(super) Vec<Result<Statement, Error>>);

impl Batch {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a statement.
    pub fn push(&mut self, sql: &str, params: impl Params) -> &mut Self {
        self.0.push(Statement::new(sql, &params));
        self
    }
}

/// The result of one statement.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Output {
    /// The number of rows that it has inserted, updated or deleted, without triggers and cascades.
    pub changes: u64,
    /// The rowid of the batch's latest insertion so far, or 0.
    pub last_insert_rowid: i64,
    /// The names of the columns of [`rows`](Self::rows).
    pub columns: Vec<String>,
    /// The rows of a `SELECT` or a `RETURNING` clause.
    pub rows: Vec<Vec<Value>>,
}

impl Output {
    /// Converts each row. A struct takes the columns by name, a tuple by position, and a type such as
    /// `i64` takes the only column.
    ///
    /// # Errors
    ///
    /// Fails if a row does not match `T`. That does not undo the statement.
    pub fn all<T: DeserializeOwned>(&self) -> Result<Vec<T>, Error> {
        let mut decoded = Vec::with_capacity(self.rows.len());
        for row in &self.rows {
            decoded.push(decode(&self.columns, row)?);
        }
        Ok(decoded)
    }

    /// Converts the only row.
    ///
    /// # Errors
    ///
    /// Fails like [`all`](Self::all), or unless there is exactly one row.
    pub fn one<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.optional()?.ok_or(Error::RowCount(0))
    }

    /// Converts the only row, if there is one.
    ///
    /// # Errors
    ///
    /// Fails like [`all`](Self::all), or if there are several rows.
    pub fn optional<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        match self.rows.len() {
            0 | 1 => Ok(self.all()?.pop()),
            count => Err(Error::RowCount(count)),
        }
    }
}
