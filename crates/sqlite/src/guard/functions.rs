//! Replaces the SQL functions whose results would differ between nodes.
//!
//! The messages are stored as the results of aborted commands, so they must not change.

use std::sync::{Arc, Mutex, PoisonError};

use kontiki::db::Rules;
use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags},
    limits::Limit,
    params_from_iter,
    types::{Value, ValueRef},
};

use super::clock::{Clock, KEY_WRITTEN};
use crate::{
    errors::rejection,
    legacy::Quirk,
    math::{self, Registered},
};

const ANY_COUNT: i32 = -1;

const FLAGS: FunctionFlags = FunctionFlags::SQLITE_UTF8.union(FunctionFlags::SQLITE_INNOCUOUS);

/// Functions whose result depends on the connection or the release, with their number of arguments and
/// the remedy.
pub(crate) const NONDETERMINISTIC: [(&str, i32, &str); 8] = [
    ("changes", 0, "use the count that `execute` returns"),
    ("total_changes", 0, "use the count that `execute` returns"),
    ("sqlite_version", 0, USE_QUERY),
    ("sqlite_source_id", 0, USE_QUERY),
    ("fts5_source_id", 0, USE_QUERY),
    ("sqlite_compileoption_get", 1, USE_QUERY),
    ("sqlite_compileoption_used", 1, USE_QUERY),
    ("sqlite_offset", 1, USE_QUERY),
];
const PASS_VALUE: &str = "pass the value in the command";
pub(crate) const PASS_TIME: &str = "pass the time in the command";
const USE_QUERY: &str = "call it in a query instead";

/// The keywords for the current time, with the equivalent function.
pub(crate) const CURRENT: [(&str, &str); 3] =
    [("current_date", "date"), ("current_time", "time"), ("current_timestamp", "datetime")];

/// The date functions, with the position of their time argument.
pub(crate) const DATE_FUNCTIONS: [(&str, usize); 7] = [
    ("date", 0),
    ("time", 0),
    ("datetime", 0),
    ("julianday", 0),
    ("unixepoch", 0),
    ("timediff", 0),
    ("strftime", 1),
];

/// As a time, these mean the current one with milliseconds.
const SUBSECOND: [&str; 2] = ["subsec", "subsecond"];

/// Unlike the authorizer, this also reaches column defaults.
pub(super) fn override_functions(
    connection: &Connection,
    clock: &Clock,
    rules: Rules,
) -> rusqlite::Result<()> {
    let original = Arc::new(Mutex::new(Connection::open_in_memory()?));
    let functions = Functions { original, clock: clock.clone() };
    let registered = Registered::list(connection)?;
    let has_fewer = Quirk::FewerFunctions.is_in(rules);
    let register = |name: &str, count: i32, flags, call: Call| {
        // With a wrong number of arguments in the schema, no other connection can read it.
        let count = if has_fewer { ANY_COUNT } else { count };
        // An application's function with exactly these arguments wins under all rules.
        if count != ANY_COUNT && registered.has(name, count) && name != "fts5_source_id" {
            return Ok(());
        }
        let functions = functions.clone();
        connection
            .create_scalar_function(name, count, flags, move |context| call(&functions, context))
    };
    let last_rowid = has_fewer.then_some(("last_insert_rowid", 0, "use a RETURNING clause"));
    for (name, count, remedy) in NONDETERMINISTIC.into_iter().chain(last_rowid) {
        register(name, count, FLAGS, Box::new(move |_, _| Err(nondeterministic(name, remedy))))?;
    }
    let bytes_max = connection.limit(Limit::SQLITE_LIMIT_LENGTH)?;
    register("random", 0, FLAGS, Box::new(|functions, context| functions.random(context)))?;
    register(
        "randomblob",
        1,
        FLAGS,
        Box::new(move |functions, context| functions.random_blob(context, bytes_max)),
    )?;
    for (name, function) in CURRENT {
        let call: Call = Box::new(move |functions, _| {
            let now = functions.now().ok_or_else(|| nondeterministic(name, PASS_TIME))??;
            functions.call_original(function, vec![now])
        });
        register(name, 0, FLAGS, call)?;
    }
    for (name, time_at) in DATE_FUNCTIONS {
        let call: Call = Box::new(move |functions, context| functions.date(context, name, time_at));
        let count = if name == "timediff" { 2 } else { ANY_COUNT };
        register(name, count, FLAGS | FunctionFlags::SQLITE_DETERMINISTIC, call)?;
    }
    if !has_fewer {
        math::register(connection)?;
        let clock = clock.clone();
        connection.create_scalar_function(KEY_WRITTEN, ANY_COUNT, FLAGS, move |context| {
            let key = (1..context.len()).map(|at| context.get(at).ok()).collect();
            if !context.is_empty() {
                clock.on_key_written(context.get(0)?, key);
            }
            Ok(Value::Null)
        })?;
    }
    Ok(())
}

type Call = Box<dyn Fn(&Functions, &Context<'_>) -> rusqlite::Result<Value> + Send>;

fn nondeterministic(name: &str, remedy: &str) -> rusqlite::Error {
    rejection(&format!("{name}() is not deterministic; {remedy}"))
}

#[derive(Clone)]
struct Functions {
    /// This connection still has the original functions.
    original: Arc<Mutex<Connection>>,
    clock: Clock,
}

impl Functions {
    fn select(&self, sql: &str, arguments: Vec<Value>) -> rusqlite::Result<Value> {
        let original = self.original.lock().unwrap_or_else(PoisonError::into_inner);
        original.prepare_cached(sql)?.query_one(params_from_iter(arguments), |row| row.get(0))
    }

    fn call_original(&self, name: &str, arguments: Vec<Value>) -> rusqlite::Result<Value> {
        self.select(&format!("SELECT {name}({})", vec!["?"; arguments.len()].join(", ")), arguments)
    }

    /// The time of the command as text, if it has one.
    fn now(&self) -> Option<rusqlite::Result<Value>> {
        let sql = "SELECT strftime('%Y-%m-%d %H:%M:%f', ? / 1000.0, 'unixepoch')";
        Some(self.select(sql, vec![self.clock.unix_millis()?.into()]))
    }

    fn random(&self, context: &Context<'_>) -> rusqlite::Result<Value> {
        let number = self.clock.with_rng(|rng| rng.next_u64().cast_signed());
        let number = number.ok_or_else(|| nondeterministic("random", PASS_VALUE))?;
        check_count(context, "random", 0)?;
        // `abs` fails for the smallest integer.
        Ok(number.max(-i64::MAX).into())
    }

    fn random_blob(&self, context: &Context<'_>, bytes_max: i32) -> rusqlite::Result<Value> {
        let blob = self.clock.with_rng(|rng| {
            check_count(context, "randomblob", 1)?;
            let length = match self.select("SELECT CAST(? AS INTEGER)", vec![context.get(0)?])? {
                Value::Integer(length) if i64::from(bytes_max) < length => {
                    return Err(rejection("string or blob too big"));
                }
                Value::Integer(length) => usize::try_from(length).unwrap_or(0).max(1),
                _ => 1,
            };
            let mut bytes = vec![0; length];
            rng.fill_bytes(&mut bytes);
            Ok(bytes.into())
        });
        blob.ok_or_else(|| nondeterministic("randomblob", PASS_VALUE))?
    }

    fn date(&self, context: &Context<'_>, name: &str, time_at: usize) -> rusqlite::Result<Value> {
        let count = context.len();
        let times = time_at..if name == "timediff" { count } else { count.min(time_at + 1) };
        let has_word = |words: &[&str]| (time_at..count).any(|at| is_one_of(context, at, words));
        let is_precise = times.clone().any(|at| is_one_of(context, at, &SUBSECOND));
        let has_zone = has_word(&["localtime", "utc"]);
        let arguments = (0..count).map(|at| context.get::<Value>(at));
        if time_at < count && !is_precise && !has_zone && !has_word(&["now"]) {
            return self.call_original(name, arguments.collect::<Result<_, _>>()?);
        }
        self.clock.on_date_of_now();
        let now = self.now().ok_or_else(|| {
            rejection(&format!(
                "{name}() is not deterministic with the current time or the time zone; {PASS_TIME}"
            ))
        })??;
        if has_zone {
            let why =
                "is not deterministic with the time zone; store UTC, and convert it in a query";
            return Err(rejection(&format!("{name}() {why}")));
        }
        let mut arguments = arguments.collect::<Result<Vec<_>, _>>()?;
        for at in times.filter(|at| is_one_of(context, *at, &["now", SUBSECOND[0], SUBSECOND[1]])) {
            arguments[at] = now.clone();
        }
        if count == time_at {
            arguments.push(now);
        } else if is_precise && name != "timediff" {
            arguments.push(SUBSECOND[0].to_owned().into());
        }
        self.call_original(name, arguments)
    }
}

fn check_count(context: &Context<'_>, name: &str, count: usize) -> rusqlite::Result<()> {
    let wrong = || rejection(&format!("wrong number of arguments to function {name}()"));
    if context.len() == count { Ok(()) } else { Err(wrong()) }
}

fn is_one_of(context: &Context<'_>, at: usize, words: &[&str]) -> bool {
    let (ValueRef::Text(text) | ValueRef::Blob(text)) = context.get_raw(at) else { return false };
    // SQLite reads the argument as a C string.
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(text))
}
