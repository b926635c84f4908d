//! The time and the randomness of the running command, and the rule that no schema may depend on them.
//!
//! An index, a check or a generated column is evaluated again later, so it must not read the clock. A
//! replaced date function cannot see who calls it, and `'now'` can come from a row. After a command
//! that has read the clock, those calls therefore run again on the changed rows, without a clock.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::UNIX_EPOCH,
};

use kontiki::{Context, db::Rng};
use rusqlite::{Connection, params_from_iter, types::Value};

use super::functions::{CURRENT, DATE_FUNCTIONS, PASS_TIME};
use crate::{
    errors::{is_deterministic, rejection},
    quoted, rowid_name,
    tokens::{span, tokens},
};

/// A table with more changed rows is scanned.
const ROWS_MAX: usize = 10_000;

/// The function through which a trigger reports a row of a table without rowids.
pub(super) const KEY_WRITTEN: &str = "_kontiki_written";

/// Matches the names of those triggers.
pub(super) const OWN_TRIGGERS: &str = "_kontiki *";

const DEFINITIONS: &str = "SELECT tbl_name, type = 'index', sql FROM sqlite_schema
    WHERE type IN ('table', 'index') AND 0 < rootpage AND sql IS NOT NULL ORDER BY name";

/// Shared by the functions and the hooks of the connection that applies commands.
#[derive(Clone, Default)]
pub(crate) struct Clock(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// `None` unless the command has a time and a seed.
    running: Option<Running>,
    /// The calls in the schema with this `schema_version`, which a rollback can reuse.
    calls: Option<(i64, Arc<Calls>)>,
    /// Whether a date function has read the time, which the query planner may have asked it to do.
    may_have_shaped_plan: bool,
    /// The tables without rowids whose triggers call [`KEY_WRITTEN`].
    watched: Vec<String>,
}

struct Running {
    unix_millis: i64,
    rng: Rng,
    has_read_time: bool,
    changed: BTreeMap<String, BTreeSet<i64>>,
    /// The primary keys that were written in watched tables. `None` if the table must be scanned.
    keys: BTreeMap<String, Option<Vec<Key>>>,
}

type Key = Vec<Value>;

/// The tables whose definitions call date functions.
type Calls = BTreeMap<String, TableCalls>;

struct TableCalls {
    table: String,
    /// The clause that reads the table itself, because an index would supply its stored values.
    source: String,
    /// The calls in the table's indexes, checks and generated columns.
    expressions: Vec<String>,
    /// The rowid or the columns of the primary key. Empty if columns hide every name of the rowid.
    key: Vec<String>,
}

impl Clock {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call this before each transaction.
    pub(crate) fn reset(&self) {
        self.state().running = None;
    }

    /// Call this if the schema may have been rolled back or replaced.
    pub(super) fn forget_schema(&self) {
        self.state().calls = None;
    }

    /// Call this if the schema has moved `from` one version `to` another without any new call.
    pub(super) fn keep_schema(&self, from: i64, to: i64) {
        if let Some((version, _)) = &mut self.state().calls
            && *version == from
        {
            *version = to;
        }
    }

    /// Creates temporary triggers for the `rowless` tables that call date functions, because SQLite's hook
    /// does not report their rows. A table on which that fails is scanned instead.
    pub(super) fn watch(&self, tx: &Connection, rowless: &[String]) -> rusqlite::Result<()> {
        self.state().watched.clear();
        if rowless.is_empty() {
            return Ok(());
        }
        let Some(calls) = unless_deterministic(self.calls(tx))? else { return Ok(()) };
        for (table, calls) in calls.iter().filter(|(table, _)| is_listed(rowless, table)) {
            let create = |event: &str| {
                tx.execute_batch(&format!(
                    "CREATE TEMP TRIGGER {} AFTER {event} ON main.{} BEGIN SELECT {KEY_WRITTEN}('{}', NEW.{}); END",
                    quoted(&format!("_kontiki {event} {table}")),
                    quoted(table),
                    table.replace('\'', "''"),
                    calls.key.join(", NEW."),
                ))
            };
            if unless_deterministic(["INSERT", "UPDATE"].into_iter().try_for_each(create))?
                .is_some()
            {
                self.state().watched.push(table.clone());
            }
        }
        Ok(())
    }

    /// `key` is `None` if it cannot be read.
    pub(super) fn on_key_written(&self, table: String, key: Option<Key>) {
        let Some(running) = &mut self.state().running else { return };
        let keys = running.keys.entry(table).or_insert_with(|| Some(Vec::new()));
        match (keys.as_mut(), key) {
            (Some(keys), Some(key)) if keys.len() < ROWS_MAX => keys.push(key),
            _ => *keys = None,
        }
    }

    pub(crate) fn on_date_of_now(&self) {
        self.state().may_have_shaped_plan = true;
    }

    /// Returns whether a statement may have been planned with the time since the last call.
    pub(crate) fn take_may_have_shaped_plan(&self) -> bool {
        std::mem::take(&mut self.state().may_have_shaped_plan)
    }

    pub(crate) fn begin(&self, context: &Context) {
        let stamp = context.time().zip(context.rng_stream(u64::MAX));
        self.state().running = stamp.map(|(time, rng)| {
            let millis = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
            let unix_millis = millis.try_into().unwrap_or(i64::MAX);
            Running {
                unix_millis,
                rng,
                has_read_time: false,
                changed: BTreeMap::new(),
                keys: BTreeMap::new(),
            }
        });
    }

    pub(crate) fn unix_millis(&self) -> Option<i64> {
        let mut state = self.state();
        let running = state.running.as_mut()?;
        running.has_read_time = true;
        Some(running.unix_millis)
    }

    pub(crate) fn with_rng<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> Option<T> {
        self.state().running.as_mut().map(|running| draw(&mut running.rng))
    }

    pub(crate) fn on_row_written(&self, table: &str, rowid: i64) {
        let Some(Running { changed, .. }) = &mut self.state().running else { return };
        match changed.get_mut(table) {
            Some(rows) if ROWS_MAX < rows.len() => {}
            Some(rows) => drop(rows.insert(rowid)),
            None => drop(changed.insert(table.to_owned(), BTreeSet::from([rowid]))),
        }
    }

    /// Ends the command, and fails if the schema may have read its time. If it `is_redefined`, and in
    /// `rowless` tables that are not [watched](Self::watch), the hooks have not seen all evaluated rows.
    pub(crate) fn finish(
        &self,
        tx: &Connection,
        is_redefined: bool,
        rowless: &[String],
    ) -> rusqlite::Result<()> {
        let running = self.state().running.take();
        let Some(Running { mut changed, mut keys, has_read_time, .. }) = running else {
            return Ok(());
        };
        if is_redefined {
            self.check_definitions(tx)?;
        }
        if !has_read_time {
            return Ok(());
        }
        for (table, calls) in self.calls(tx)?.iter() {
            let is_watched = self.state().watched.contains(table);
            let written: Option<Vec<Key>> = if is_redefined {
                None
            } else if is_watched {
                keys.remove(table).unwrap_or(Some(Vec::new()))
            } else {
                let rows = changed.remove(table).unwrap_or_default();
                let is_complete = !is_listed(rowless, table) && rows.len() <= ROWS_MAX;
                is_complete.then(|| rows.into_iter().map(|rowid| vec![rowid.into()]).collect())
            };
            calls
                .expressions
                .iter()
                .try_for_each(|call| calls.evaluate(tx, call, written.as_deref()))?;
        }
        Ok(())
    }

    /// Rejects a schema that names the current time, before any row fails.
    pub(crate) fn check_definitions(&self, tx: &Connection) -> rusqlite::Result<()> {
        let is_current = |call: &String| {
            matches!(
                tokens(&call.to_ascii_lowercase())[..],
                [_] | [_, "(", ")"]
                    | [_, "(", "'now'", ..]
                    | ["strftime", "(", _, ",", "'now'", ..]
            )
        };
        let calls = self.calls(tx)?;
        let found = calls.iter().find(|(_, calls)| calls.expressions.iter().any(is_current));
        found.map_or(Ok(()), |(table, _)| Err(uses_time(table)))
    }

    fn calls(&self, tx: &Connection) -> rusqlite::Result<Arc<Calls>> {
        let mut select = tx.prepare_cached("PRAGMA main.schema_version /* kontiki */")?;
        let version = select.query_one([], |row| row.get(0))?;
        if let Some((_, calls)) = self.state().calls.as_ref().filter(|(known, _)| *known == version)
        {
            return Ok(Arc::clone(calls));
        }
        let mut calls = Calls::new();
        for definition in tx.prepare_cached(DEFINITIONS)?.query_map([], |row| row.try_into())? {
            let (table, is_index, sql): (String, bool, String) = definition?;
            for call in date_calls(&sql, is_index) {
                let calls = match calls.entry(table.clone()) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => entry.insert(TableCalls::new(tx, &table)?),
                };
                calls.expressions.push(call.to_owned());
            }
        }
        let calls = Arc::new(calls);
        self.state().calls = Some((version, Arc::clone(&calls)));
        Ok(calls)
    }
}

fn is_listed(tables: &[String], table: &str) -> bool {
    tables.iter().any(|name| name.eq_ignore_ascii_case(table))
}

fn unless_deterministic<T>(result: rusqlite::Result<T>) -> rusqlite::Result<Option<T>> {
    result.map(Some).or_else(|error| if is_deterministic(&error) { Ok(None) } else { Err(error) })
}

fn uses_time(table: &str) -> rusqlite::Error {
    rejection(&format!(
        "an index, a check or a generated column of {table} uses the current time, which is not \
         deterministic there; use a trigger or a default instead"
    ))
}

impl TableCalls {
    fn new(tx: &Connection, table: &str) -> rusqlite::Result<Self> {
        // Only a table without rowids has the columns of an index, which are its primary key.
        let mut select =
            tx.prepare_cached("SELECT name FROM pragma_index_info(?) /* kontiki */")?;
        let columns = select.query_map([table], |row| Ok(quoted(&row.get::<_, String>(0)?)))?;
        let mut key: Vec<String> = columns.collect::<Result<_, _>>()?;
        let access = if key.is_empty() {
            key.extend(rowid_name(tx, table)?.map(str::to_owned));
            "NOT INDEXED".to_owned()
        } else {
            // For such a table, some releases of SQLite ignore `NOT INDEXED`.
            let primary = "SELECT name FROM pragma_index_list(?) WHERE origin = 'pk' /* kontiki */";
            let name: String = tx.prepare_cached(primary)?.query_one([table], |row| row.get(0))?;
            format!("INDEXED BY {}", quoted(&name))
        };
        let source = format!("FROM {} {access}", quoted(table));
        Ok(Self { table: table.to_owned(), source, expressions: Vec::new(), key })
    }

    /// Runs `call` on the rows with these `keys`, or on all. Fails if it needs the time.
    fn evaluate(&self, tx: &Connection, call: &str, keys: Option<&[Key]>) -> rusqlite::Result<()> {
        let source = &self.source;
        let lookup = || {
            let key = self.key.join(" = ? AND ");
            tx.prepare_cached(&format!("SELECT {call} {source} WHERE {key} = ? /* kontiki */"))
        };
        if let Some(keys) = keys.filter(|_| !self.key.is_empty()) {
            let mut lookup = lookup()?;
            // A column's collation can match more rows than that of the primary key.
            return keys.iter().try_for_each(|key| {
                self.judge(
                    lookup.query_map(params_from_iter(key), |_| Ok(())).and_then(Iterator::collect),
                )
            });
        }
        let mut scan = tx.prepare(&format!("SELECT {call} {source}"))?;
        let scanned: rusqlite::Result<()> = scan.query_map([], |_| Ok(()))?.collect();
        // Without a key, nothing can show that the rows after a failing one are harmless.
        if scanned.is_ok() || self.key.is_empty() {
            return scanned.map_err(|error| self.explain(error));
        }
        self.judge(scanned)?;
        // A failing row ends a scan, so each needs its own statement.
        let mut lookup = lookup()?;
        let mut keys = tx.prepare(&format!("SELECT {} {source}", self.key.join(", ")))?;
        let mut rows = keys.query([])?;
        while let Some(row) = rows.next()? {
            let key: Vec<Value> =
                (0..self.key.len()).map(|at| row.get(at)).collect::<Result<_, _>>()?;
            self.judge(lookup.exists(params_from_iter(key)).map(drop))?;
        }
        Ok(())
    }

    fn judge(&self, result: rusqlite::Result<()>) -> rusqlite::Result<()> {
        match result {
            // In the schema, a condition has kept this row from the call.
            Err(error) if is_deterministic(&error) && !needs_time(&error) => Ok(()),
            result => result.map_err(|error| self.explain(error)),
        }
    }

    fn explain(&self, error: rusqlite::Error) -> rusqlite::Error {
        if needs_time(&error) { uses_time(&self.table) } else { error }
    }
}

fn needs_time(error: &rusqlite::Error) -> bool {
    error.to_string().contains(PASS_TIME)
}

/// Finds the calls of date functions in an index, or in a table's checks and generated columns.
pub(super) fn date_calls(sql: &str, is_index: bool) -> Vec<&str> {
    let tokens = tokens(sql);
    let mut calls = Vec::new();
    // The end of the expression that is being read.
    let mut end = 0;
    for (at, token) in tokens.iter().enumerate() {
        let is = |word: &str| token.eq_ignore_ascii_case(word);
        let name = token.trim_matches(['"', '`', '[', ']']);
        if is_index && is("(") {
            end = tokens.len();
        } else if end <= at {
            let starts_expression = is("check") || is("as");
            end = starts_expression.then(|| closing(&tokens, at + 1)).flatten().unwrap_or(0);
        } else if CURRENT.iter().any(|(keyword, _)| is(keyword)) {
            calls.push(*token);
        } else if DATE_FUNCTIONS.iter().any(|(function, _)| function.eq_ignore_ascii_case(name))
            && let Some(last) = closing(&tokens, at + 1)
        {
            calls.push(span(sql, &tokens[at..=last]));
        }
    }
    calls
}

/// Returns the position of the parenthesis that closes one at `open`, if there is one.
fn closing(tokens: &[&str], open: usize) -> Option<usize> {
    let mut depth = 0;
    let length = tokens.get(open..)?.iter().position(|token| {
        depth += i32::from(*token == "(") - i32::from(*token == ")");
        depth <= 0
    })?;
    (0 < length).then_some(open + length)
}
