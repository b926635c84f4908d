//! Decodes the lists of a request only up to their limits.
//!
//! Two bytes of JSON become a value of 32 bytes, so the size of a request is no bound for its memory.
//! The log has no such limits, because earlier releases have accepted longer lists.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer,
    de::{self, SeqAccess, Visitor},
};

use super::{
    Statement, Value,
    checks::{BatchSize, check_parameter_count},
    value::COMPACT,
};

pub(super) fn parameters<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Value>, D::Error> {
    let mut count = 0;
    list(from, |_| {
        count += 1;
        check_parameter_count(count)
    })
}

pub(super) fn statements<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Statement>, D::Error> {
    let mut size = BatchSize::default();
    list(from, |statement: &Statement| size.add(statement.params.len()))
}

/// Decodes the statements of a transaction, each with its result. A node refuses those of a client, but
/// only once they are decoded.
pub(super) fn steps<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    from: D,
) -> Result<Vec<(Statement, T)>, D::Error> {
    let mut size = BatchSize::default();
    list(from, |(statement, _): &(Statement, T)| size.add(statement.params.len()))
}

/// Passes each element to `admit`, unless it comes from the log.
fn list<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    from: D,
    admit: impl FnMut(&T) -> Result<(), String>,
) -> Result<Vec<T>, D::Error> {
    from.deserialize_newtype_struct(COMPACT, List { admit, element: PhantomData })
}

struct List<T, F> {
    admit: F,
    element: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>, F: FnMut(&T) -> Result<(), String>> Visitor<'de> for List<T, F> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<Vec<T>, D::Error> {
        if from.is_human_readable() { from.deserialize_seq(self) } else { Vec::deserialize(from) }
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::new();
        while let Some(element) = elements.next_element()? {
            (self.admit)(&element).map_err(de::Error::custom)?;
            list.push(element);
        }
        Ok(list)
    }
}
