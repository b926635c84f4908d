//! The log entry of a transaction, and its replay. Old entries depend on everything here.

use std::hash::Hasher as _;

use kontiki::Context;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128 as _, SipHasher13};

use crate::{
    errors::{extended_code, is_deterministic},
    sql::{Output, Statement, Value, statement::Budget},
};

/// The random stream that keys the digests. Nobody can choose rows that collide under an unknown key.
const KEY_STREAM: u64 = u64::MAX - 1;

/// The statements of a transaction, with what its closure has learned from each.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[expect(unnameable_types, reason = "only this crate can make a valid one")]
pub struct Recording {
    #[serde(deserialize_with = "crate::sql::bounded::steps")]
    steps: Vec<(Statement, Seen)>,
    /// How often the transaction has been repeated.
    pub(in crate::sql) conflicts: u32,
}

/// The part of a statement's result that the closure receives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Changes,
    /// The rows, in an order that SQL leaves unspecified.
    Rows,
    OrderedRows,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Seen {
    Changes(u64),
    Rows(u64, u64),
    OrderedRows(u64, u64),
    /// SQLite's code, if it has one. Its messages differ between releases.
    Failure(Option<i32>),
}

pub(super) fn run(tx: &Connection, statement: &Statement) -> rusqlite::Result<Output> {
    statement.check_replicable(tx)?;
    let mut budget = Budget::QUERY;
    statement.run_strictly(tx, &mut budget)
}

impl Reading {
    pub(super) fn differs(
        self,
        one: &rusqlite::Result<Output>,
        other: &rusqlite::Result<Output>,
    ) -> bool {
        self.summarize(one, &[0; 16]) != self.summarize(other, &[0; 16])
    }

    fn summarize(self, result: &rusqlite::Result<Output>, key: &[u8; 16]) -> Seen {
        let output = match result {
            Ok(output) => output,
            Err(error) => return Seen::Failure(extended_code(error)),
        };
        // A sum does not depend on the order of its terms.
        let digest = |is_ordered: bool| {
            let rows = (0..).zip(&output.rows);
            let hashes = rows.map(|(at, row)| hash(key, if is_ordered { at } else { 0 }, row));
            hashes.fold((0_u64, 0_u64), |sum, hash| {
                (sum.0.wrapping_add(hash.0), sum.1.wrapping_add(hash.1))
            })
        };
        match (self, digest(self == Self::OrderedRows)) {
            (Self::Changes, _) => Seen::Changes(output.changes),
            (Self::Rows, (low, high)) => Seen::Rows(low, high),
            (Self::OrderedRows, (low, high)) => Seen::OrderedRows(low, high),
        }
    }
}

impl Recording {
    pub(super) fn len(&self) -> usize {
        self.steps.len()
    }

    pub(super) fn push(
        &mut self,
        statement: Statement,
        reading: Reading,
        result: &rusqlite::Result<Output>,
        key: &[u8; 16],
    ) {
        let seen = reading.summarize(result, key);
        self.steps.push((statement, seen));
    }

    pub(in crate::sql) fn statements(&self) -> impl ExactSizeIterator<Item = &Statement> {
        self.steps.iter().map(|(statement, _)| statement)
    }

    /// Runs the statements until one has another result. Returns whether none has.
    pub(in crate::sql) fn replay(
        &self,
        tx: &Connection,
        context: &Context,
    ) -> rusqlite::Result<bool> {
        let key = key_of(context);
        for (statement, seen) in &self.steps {
            let reading = match seen {
                Seen::Changes(_) | Seen::Failure(_) => Reading::Changes,
                Seen::Rows(..) => Reading::Rows,
                Seen::OrderedRows(..) => Reading::OrderedRows,
            };
            match run(tx, statement) {
                Err(error) if !is_deterministic(&error) => return Err(error),
                result if reading.summarize(&result, &key) != *seen => return Ok(false),
                _ => {}
            }
        }
        Ok(true)
    }
}

pub(super) fn key_of(context: &Context) -> [u8; 16] {
    let mut key = [0; 16];
    if let Some(mut rng) = context.rng_stream(KEY_STREAM) {
        rng.fill_bytes(&mut key);
    }
    key
}

fn hash(key: &[u8; 16], position: u64, row: &[Value]) -> (u64, u64) {
    let mut hasher = SipHasher13::new_with_key(key);
    hasher.write(&position.to_le_bytes());
    for value in row {
        let (kind, number, bytes): (u8, u64, &[u8]) = match value {
            Value::Null => (0, 0, &[]),
            Value::Integer(number) => (1, number.cast_unsigned(), &[]),
            Value::Real(number) => (2, number.to_bits(), &[]),
            Value::Text(text) => (3, text.len() as u64, text.as_bytes()),
            Value::Blob(bytes) => (4, bytes.len() as u64, bytes),
        };
        hasher.write(&[kind]);
        hasher.write(&number.to_le_bytes());
        hasher.write(bytes);
    }
    let hash = hasher.finish128();
    (hash.h1, hash.h2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_stable() {
        let rows = vec![
            vec![Value::Null, Value::Integer(-1), Value::Real(0.5)],
            vec![Value::Text("a".into()), Value::Blob(vec![1]), Value::Null],
        ];
        let result = Ok(Output { rows, ..Output::default() });
        let digests =
            [Reading::Rows, Reading::OrderedRows].map(|it| it.summarize(&result, &[7; 16]));
        let expected = r#"[{"rows":[8858588623140422852,1112982902208998134]},{"ordered_rows":[12701491538014473034,6023823577817268426]}]"#;
        assert_eq!(serde_json::to_string(&digests).unwrap(), expected);
    }
}
