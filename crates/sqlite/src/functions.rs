//! Replaces the SQL functions whose results would differ between nodes.

use std::sync::{Arc, Mutex, PoisonError};

use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags},
    params_from_iter,
    types::{Value, ValueRef},
};

use crate::errors::rejection;

const PASS_VALUE: &str = "pass the value in the command";

/// Functions whose result depends on the machine, the connection or the release, with the remedy.
const NONDETERMINISTIC: [(&str, &str); 14] = [
    ("random", PASS_VALUE),
    ("randomblob", PASS_VALUE),
    ("current_date", PASS_TIME),
    ("current_time", PASS_TIME),
    ("current_timestamp", PASS_TIME),
    ("changes", "use the count that `execute` returns"),
    ("total_changes", "use the count that `execute` returns"),
    ("last_insert_rowid", "use a RETURNING clause"),
    ("sqlite_version", USE_QUERY),
    ("sqlite_source_id", USE_QUERY),
    ("fts5_source_id", USE_QUERY),
    ("sqlite_compileoption_get", USE_QUERY),
    ("sqlite_compileoption_used", USE_QUERY),
    ("sqlite_offset", USE_QUERY),
];
const PASS_TIME: &str = "pass the time in the command";
const USE_QUERY: &str = "call it in a query instead";

/// The date functions, with the position of their time argument.
const DATE_FUNCTIONS: [(&str, usize); 7] = [
    ("date", 0),
    ("time", 0),
    ("datetime", 0),
    ("julianday", 0),
    ("unixepoch", 0),
    ("timediff", 0),
    ("strftime", 1),
];

/// Unlike the authorizer, this also reaches column defaults.
pub(crate) fn override_functions(connection: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    for (name, remedy) in NONDETERMINISTIC {
        connection.create_scalar_function(name, -1, flags, move |_| {
            Err::<i64, _>(rejection(&format!("{name}() is not deterministic; {remedy}")))
        })?;
    }
    // This connection still has the original functions.
    let original = Arc::new(Mutex::new(Connection::open_in_memory()?));
    for (name, time_at) in DATE_FUNCTIONS {
        let original = Arc::clone(&original);
        let flags = flags | FunctionFlags::SQLITE_DETERMINISTIC;
        connection.create_scalar_function(name, -1, flags, move |context| {
            if uses_clock(context, name, time_at) {
                return Err(rejection(&format!(
                    "{name}() is not deterministic with the current time or the time zone; \
                     {PASS_TIME}"
                )));
            }
            let arguments = (0..context.len()).map(|at| context.get::<Value>(at));
            let arguments = arguments.collect::<rusqlite::Result<Vec<_>>>()?;
            let sql = format!("SELECT {name}({})", vec!["?"; arguments.len()].join(", "));
            let original = original.lock().unwrap_or_else(PoisonError::into_inner);
            let mut select = original.prepare_cached(&sql)?;
            select.query_one(params_from_iter(arguments), |row| row.get::<_, Value>(0))
        })?;
    }
    Ok(())
}

/// Whether a date function would read the clock or the time zone.
fn uses_clock(context: &Context<'_>, name: &str, time_at: usize) -> bool {
    let is_one_of = |at, words: &[&str]| {
        let (ValueRef::Text(text) | ValueRef::Blob(text)) = context.get_raw(at) else {
            return false;
        };
        // SQLite reads the argument as a C string.
        let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
        words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(text))
    };
    let times_end = if name == "timediff" { context.len() } else { time_at + 1 };
    context.len() <= time_at
        || (time_at..times_end).any(|at| is_one_of(at, &["subsec", "subsecond"]))
        || (time_at..context.len()).any(|at| is_one_of(at, &["now", "localtime", "utc"]))
}
