//! SQL values, in a form that JSON preserves.

use std::{cell::RefCell, fmt};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rusqlite::{
    Connection, ToSql,
    types::{self, ValueRef},
};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor},
};

/// Within a newtype of this name, the library's format for commands is not human-readable.
pub(super) const COMPACT: &str = "_KontikiCompact";

/// A parameter, or a column of a row.
///
/// In JSON, it is `null`, a number, a string, `{"blob": "BASE64"}`, or `{"real": "inf"}` for a number
/// that is not finite. A boolean is read as 0 or 1. An integer from 2⁶³ to 2⁶⁴ − 1 is refused, and one
/// beyond 64 bits becomes a `REAL`, so send it as a string.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::exhaustive_enums, reason = "these are SQLite's storage classes")]
pub enum Value {
    /// `NULL`.
    Null,
    /// An `INTEGER`.
    Integer(i64),
    /// A `REAL`.
    Real(f64),
    /// A `TEXT`.
    Text(String),
    /// A `BLOB`, or a text that is not valid UTF-8.
    Blob(Vec<u8>),
}

impl Value {
    pub(super) fn of(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number),
            ValueRef::Text(bytes) => String::from_utf8(bytes.to_vec())
                .map_or_else(|error| Self::Blob(error.into_bytes()), Self::Text),
            ValueRef::Blob(bytes) => Self::Blob(bytes.to_vec()),
        }
    }

    pub(super) fn as_sql(&self) -> &dyn ToSql {
        match self {
            Self::Null => &types::Null,
            Self::Integer(number) => number,
            Self::Real(number) => number,
            Self::Text(text) => text,
            Self::Blob(bytes) => bytes,
        }
    }

    /// The methods of `ToSql` differ between versions of rusqlite, so SQLite does the conversion.
    pub(super) fn of_parameter(parameter: &dyn ToSql) -> rusqlite::Result<Self> {
        thread_local!(static SCRATCH: RefCell<Option<Connection>> = const { RefCell::new(None) });
        let db = SCRATCH.take().map_or_else(Connection::open_in_memory, Ok)?;
        let value = db
            .prepare_cached("SELECT ?")?
            .query_one([parameter], |row| row.get_ref(0).map(Self::of));
        SCRATCH.set(Some(db));
        value
    }
}

impl From<Value> for types::Value {
    fn from(value: Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Integer(number) => Self::Integer(number),
            Value::Real(number) => Self::Real(number),
            Value::Text(text) => Self::Text(text),
            Value::Blob(bytes) => Self::Blob(bytes),
        }
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_none(),
            Self::Integer(number) => serializer.serialize_i64(*number),
            Self::Real(number) if number.is_finite() => serializer.serialize_f64(*number),
            Self::Real(number) => serializer.collect_map([("real", number.to_string())]),
            Self::Text(text) => serializer.serialize_str(text),
            Self::Blob(bytes) => serializer.serialize_newtype_struct(COMPACT, &Blob(bytes)),
        }
    }
}

struct Blob<'a>(&'a [u8]);

/// Every release decodes both forms.
impl Serialize for Blob<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_map([("blob", STANDARD.encode(self.0))])
        } else {
            serializer.serialize_bytes(self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"null, a signed number of 64 bits, a string or {"blob": "BASE64"}"#)
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Integer(value.into()))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::Integer(number))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Value, E> {
        let too_large = |_| E::invalid_value(de::Unexpected::Unsigned(number), &self);
        number.try_into().map(Value::Integer).map_err(too_large)
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Real(number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Value, E> {
        Ok(Value::Blob(bytes.to_vec()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let (kind, text) = map.next_entry::<String, String>()?.unwrap_or_default();
        let value = match &*kind {
            "blob" => STANDARD.decode(text).ok().map(Value::Blob),
            "real" => text.parse().ok().map(Value::Real),
            _ => None,
        };
        let is_single = map.next_key::<String>()?.is_none();
        value
            .filter(|_| is_single)
            .ok_or_else(|| de::Error::invalid_value(de::Unexpected::Map, &self))
    }
}
