//! Finds the fields of a row's struct for which `SELECT *` may get columns from a migration.

use serde::{
    Deserializer,
    de::{DeserializeOwned, Error as _, Visitor, value::Error},
    forward_to_deserialize_any,
};

use super::Output;
use crate::tokens::tokens;

/// Returns the fields of `T` that the result of `sql` lacks, including optional ones and aliases.
pub(super) fn missing<'a, T: DeserializeOwned>(
    sql: &str,
    output: &'a Output,
) -> impl Iterator<Item = &'static str> + use<'a, T> {
    let mut fields: &[&str] = &[];
    if sql.contains('*') && has_wildcard(sql) {
        drop(T::deserialize(FieldNames(&mut fields)));
    }
    fields.iter().copied().filter(|field| !output.columns.iter().any(|column| column == field))
}

/// The star of `count(*)` or of a product stands for no columns.
fn has_wildcard(sql: &str) -> bool {
    const BEFORE: [&str; 6] = ["select", "distinct", "all", "returning", ",", "."];
    let precedes = |token: &str| BEFORE.iter().any(|word| word.eq_ignore_ascii_case(token));
    tokens(sql).array_windows().any(|[before, star]| *star == "*" && precedes(before))
}

/// Records the fields of a struct, and fails.
struct FieldNames<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for FieldNames<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(""))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}
