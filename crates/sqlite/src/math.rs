//! The mathematical functions whose results IEEE 754 defines exactly, and which are therefore the same on
//! every platform. The bundled SQLite is built without them.

use rusqlite::{
    Connection,
    functions::FunctionFlags,
    types::{Value, ValueRef},
};

type Operation = fn(f64) -> f64;

/// These return an integer unchanged.
const ROUNDING: [(&str, Operation); 4] =
    [("ceil", f64::ceil), ("ceiling", f64::ceil), ("floor", f64::floor), ("trunc", f64::trunc)];

const FLAGS: FunctionFlags = FunctionFlags::SQLITE_UTF8
    .union(FunctionFlags::SQLITE_INNOCUOUS)
    .union(FunctionFlags::SQLITE_DETERMINISTIC);

/// The functions that the application or an extension has registered, with their numbers of arguments.
pub(crate) struct Registered(Vec<(String, i32)>);

impl Registered {
    pub(crate) fn list(db: &Connection) -> rusqlite::Result<Self> {
        let mut functions = Vec::new();
        db.pragma_query(None, "function_list", |row| {
            if !row.get::<_, bool>("builtin")? {
                functions.push((row.get("name")?, row.get("narg")?));
            }
            Ok(())
        })?;
        Ok(Self(functions))
    }

    /// A `count` of -1 stands for any number of arguments.
    pub(crate) fn has(&self, name: &str, count: i32) -> bool {
        self.0.iter().any(|(own, arguments)| own.eq_ignore_ascii_case(name) && *arguments == count)
    }
}

/// Registers each function, unless the application has its own.
pub(crate) fn register(db: &Connection) -> rusqlite::Result<()> {
    let registered = Registered::list(db)?;
    let is_free = |name| !registered.has(name, 1) && !registered.has(name, -1);
    for (name, round) in ROUNDING.into_iter().filter(|(name, _)| is_free(name)) {
        db.create_scalar_function(name, 1, FLAGS, move |context| {
            Ok(match number(context.get_raw(0)) {
                Value::Real(real) => Value::Real(round(real)),
                other => other,
            })
        })?;
    }
    if is_free("sqrt") {
        // SQLite stores the NaN of a negative argument as NULL.
        db.create_scalar_function("sqrt", 1, FLAGS, |context| {
            Ok(match number(context.get_raw(0)) {
                Value::Integer(integer) => Some((integer as f64).sqrt()),
                Value::Real(real) => Some(real.sqrt()),
                _ => None,
            })
        })?;
    }
    Ok(())
}

/// Converts text that is a number, as SQLite does. Other values that are no numbers become NULL.
fn number(value: ValueRef<'_>) -> Value {
    let is_numeric = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    match value {
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        ValueRef::Text(text) if text.trim_ascii().iter().all(is_numeric) => {
            let text = String::from_utf8_lossy(text.trim_ascii());
            let integer = text.parse().map(Value::Integer);
            integer.or_else(|_| text.parse().map(Value::Real)).unwrap_or(Value::Null)
        }
        _ => Value::Null,
    }
}
