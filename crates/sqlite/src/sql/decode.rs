//! Converts rows to serde types. The crates that do this support only one version of rusqlite each.

use std::cell::Cell;

use serde::{
    Deserializer,
    de::{
        self, DeserializeOwned, Error as _, IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};

use super::Value;

/// A row does not match the requested type.
///
/// A struct or a map takes columns by name, a tuple or a list by position, and any other type the only
/// column. If that fails, these conversions are tried:
///
/// | Column | Type |
/// |---|---|
/// | A blob | `Vec<u8>` or `[u8; N]` |
/// | Text with a JSON array or object | A list, a tuple, a map or a struct |
/// | Text like that of `CURRENT_TIMESTAMP` | chrono's `NaiveDateTime` or `DateTime<Utc>` |
///
/// They apply to a field, and to a whole row that has one column. They do not apply within
/// `#[serde(flatten)]` or an untagged enum.
///
/// A type that already matches the row gets no conversion. For the only column `'["a"]'`, `Vec<String>`
/// is a list of the row's columns, and a struct whose fields are all optional stays empty. Request a
/// tuple such as `(Vec<String>,)` to parse the column. A `serde_json::Value` receives JSON text as a
/// string.
///
/// Bind JSON as text, with `serde_json::to_string(&value)?`. Bind a UUID as text with
/// `id.to_string()`, or as a blob with `id.as_bytes()`. `Uuid` decodes from both, but SQLite does not
/// consider them equal, so use one form for a column.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct DecodeError {
    message: String,
    /// The field of a struct for which the row has no column.
    pub(super) missing_field: Option<&'static str>,
}

impl de::Error for DecodeError {
    fn custom<T: std::fmt::Display>(message: T) -> Self {
        Self { message: message.to_string(), missing_field: None }
    }

    fn missing_field(field: &'static str) -> Self {
        Self { message: format!("missing field `{field}`"), missing_field: Some(field) }
    }
}

type Decoded<T> = Result<T, DecodeError>;

pub(super) fn decode<T: DeserializeOwned>(names: &[String], values: &[Value]) -> Decoded<T> {
    let failed = Cell::new(None);
    let row = Row { names, values, readings: &[], failed: &failed, collection: Collection::Row };
    T::deserialize(row).or_else(|_| {
        if values.len() == 1
            && let Ok(decoded) = convert(Row { collection: Collection::OnlyColumn, ..row })
        {
            return Ok(decoded);
        }
        convert(row)
    })
}

/// Decodes `row` repeatedly, each time with the next reading of the column that has failed. A visitor
/// can only be used once, so a column cannot retry on its own.
fn convert<T: DeserializeOwned>(row: Row<'_>) -> Decoded<T> {
    let mut readings = vec![Reading::Stored; row.values.len()];
    let mut first_errors = vec![None; row.values.len()];
    loop {
        row.failed.set(None);
        let error = match T::deserialize(Row { readings: &readings, ..row }) {
            Ok(decoded) => return Ok(decoded),
            Err(error) => error,
        };
        let Some(at) = row.failed.get() else { return Err(error) };
        // The first error describes the value as it is stored.
        let first = first_errors[at].get_or_insert(error);
        readings[at] = readings[at].next(&row.values[at]).ok_or_else(|| first.clone())?;
    }
}

/// How the text of a column is presented to its type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    Stored,
    Json,
    /// A timestamp with `T` between the date and the time.
    NaiveTime,
    /// The same, followed by `Z`.
    UtcTime,
}

impl Reading {
    /// Returns the reading to try after this one.
    fn next(self, value: &Value) -> Option<Self> {
        let Value::Text(text) = value else { return None };
        match self {
            Self::Stored if text.trim_start().starts_with(['[', '{']) => Some(Self::Json),
            Self::Stored if starts_with_timestamp(text) => Some(Self::NaiveTime),
            Self::NaiveTime => Some(Self::UtcTime),
            Self::Stored | Self::Json | Self::UtcTime => None,
        }
    }
}

fn starts_with_timestamp(text: &str) -> bool {
    let shape = text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    shape.take(19).eq(*b"0000-00-00 00:00:00")
}

/// What a list, a tuple, a map or a struct stands for as the type of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Collection {
    Row,
    OnlyColumn,
}

#[derive(Clone, Copy)]
struct Row<'a> {
    names: &'a [String],
    values: &'a [Value],
    /// Empty if every column is read as it is stored.
    readings: &'a [Reading],
    /// The position of the last column that has not matched its type.
    failed: &'a Cell<Option<usize>>,
    collection: Collection,
}

impl<'a> Row<'a> {
    fn columns(&self) -> impl Iterator<Item = Column<'a>> {
        let Self { names, values, readings, failed, .. } = *self;
        names.iter().zip(values).enumerate().map(move |(at, (name, value))| {
            let reading = readings.get(at).copied().unwrap_or(Reading::Stored);
            Column { name, value, reading, at, failed }
        })
    }

    fn only_column(&self) -> Decoded<Column<'a>> {
        let count = self.values.len();
        let wrong =
            || DecodeError::custom(format!("the row has {count} columns; use a tuple or a struct"));
        self.columns().next().filter(|_| count == 1).ok_or_else(wrong)
    }
}

macro_rules! from_only_column {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
            self.only_column()?.$method(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Row<'de> {
    type Error = DecodeError;

    /// A type such as `serde_json::Value` receives a map.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        MapDeserializer::new(self.columns().map(|column| (column.name, column)))
            .deserialize_any(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        match self.collection {
            Collection::Row => SeqDeserializer::new(self.columns()).deserialize_any(visitor),
            Collection::OnlyColumn => self.only_column()?.deserialize_seq(visitor),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        match self.collection {
            Collection::Row => self.deserialize_any(visitor),
            Collection::OnlyColumn => self.only_column()?.deserialize_map(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        // A struct with a field for the column stands for the row, even if the JSON would match it.
        if self.collection == Collection::Row || fields.contains(&self.only_column()?.name) {
            return self.deserialize_any(visitor);
        }
        self.only_column()?.deserialize_struct(name, fields, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Decoded<V::Value> {
        match self.values.len() {
            found if found == count => {
                SeqDeserializer::new(self.columns()).deserialize_any(visitor)
            }
            _ if self.collection == Collection::OnlyColumn => self.deserialize_seq(visitor),
            found => Err(DecodeError::custom(format!("the row has {found} columns, not {count}"))),
        }
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        count: usize,
        visitor: V,
    ) -> Decoded<V::Value> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Decoded<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        self.only_column()?.deserialize_enum(name, variants, visitor)
    }

    from_only_column! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32
        deserialize_f64 deserialize_char deserialize_str deserialize_string deserialize_bytes
        deserialize_byte_buf deserialize_option deserialize_unit deserialize_identifier
    }

    forward_to_deserialize_any! { unit_struct ignored_any }
}

#[derive(Clone, Copy)]
struct Column<'a> {
    name: &'a str,
    value: &'a Value,
    reading: Reading,
    at: usize,
    failed: &'a Cell<Option<usize>>,
}

impl<'de> Column<'de> {
    fn fail(self, error: &dyn std::error::Error) -> DecodeError {
        self.failed.set(Some(self.at));
        DecodeError::custom(format!("column {}: {error}", self.name))
    }

    /// Decodes a list, a tuple, a map or a struct.
    fn deserialize_collection<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        let (Value::Text(text), Reading::Json) = (self.value, self.reading) else {
            return self.deserialize_any(visitor);
        };
        let mut json = serde_json::Deserializer::from_str(text);
        let decoded = json.deserialize_any(visitor);
        decoded.and_then(|decoded| json.end().map(|()| decoded)).map_err(|error| self.fail(&error))
    }
}

impl<'de> IntoDeserializer<'de, DecodeError> for Column<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Column<'de> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        let decoded = match self.value {
            Value::Null => visitor
                .visit_unit()
                .map_err(|_: DecodeError| DecodeError::custom("it is NULL; use an `Option`")),
            Value::Integer(number) => visitor.visit_i64(*number),
            Value::Real(number) => visitor.visit_f64(*number),
            Value::Text(text) => match self.reading {
                Reading::Stored | Reading::Json => visitor.visit_borrowed_str(text),
                Reading::NaiveTime => visitor.visit_string(text.replacen(' ', "T", 1)),
                Reading::UtcTime => visitor.visit_string(text.replacen(' ', "T", 1) + "Z"),
            },
            Value::Blob(bytes) => visitor.visit_borrowed_bytes(bytes),
        };
        decoded.map_err(|error| self.fail(&error))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        match self.value {
            Value::Integer(number) => visitor.visit_bool(*number != 0),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        if *self.value == Value::Null { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        match self.value {
            Value::Blob(bytes) => {
                SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor)
            }
            _ => self.deserialize_collection(visitor),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        self.deserialize_collection(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        self.deserialize_collection(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Decoded<V::Value> {
        self.deserialize_collection(visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Decoded<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Decoded<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        match self.value {
            Value::Text(name) => visitor.visit_enum(name.as_str().into_deserializer()),
            _ => self.deserialize_any(visitor),
        }
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        identifier ignored_any
    }
}
