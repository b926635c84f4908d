//! Refuses statements before they are logged or run, so that no logged entry changes its result.

use std::collections::BTreeMap;

use super::Statement;
use crate::tokens::{lazy_tokens, whole_tokens};

/// The results of more statements would exceed the limit of a response.
const STATEMENTS_MAX: usize = 65_536;

/// SQLite's default limit. A member may lack a higher one that this node was built with.
const PARAMETERS_MAX: usize = 32_766;

/// A decoded parameter takes 32 bytes or more, however small it is in the log.
const BATCH_PARAMETERS_MAX: usize = 1 << 20;

/// SQLite needs up to about 120 bytes to compile each token. The most parameters need about 130,000.
const TOKENS_MAX: usize = 500_000;

/// Bounds the memory of a transaction or a repetition until the size of its entry is checked.
const UNENCODED_BYTES_MAX: usize = 64 << 20;

/// Counts the parts of a batch.
#[derive(Default)]
pub(super) struct BatchSize {
    statements: usize,
    parameters: usize,
}

impl BatchSize {
    /// Fails if one more statement with this many `parameters` makes the batch too large.
    pub(super) fn add(&mut self, parameters: usize) -> Result<(), String> {
        self.statements += 1;
        self.parameters += parameters;
        if STATEMENTS_MAX < self.statements {
            return Err(format!(
                "a batch can have at most {STATEMENTS_MAX} statements; split it, or insert several rows with each"
            ));
        }
        if BATCH_PARAMETERS_MAX < self.parameters {
            return Err(format!(
                "a batch can have at most {BATCH_PARAMETERS_MAX} parameters; split it"
            ));
        }
        Ok(())
    }
}

pub(super) fn check_batch(statements: &[Statement]) -> Result<(), String> {
    let mut size = BatchSize::default();
    statements.iter().try_for_each(|statement| size.add(statement.params.len()))?;
    statements.iter().try_for_each(check_statement)
}

pub(super) fn check_statement(statement: &Statement) -> Result<(), String> {
    check_parameter_count(statement.params.len())?;
    // Each token has at least one byte.
    if TOKENS_MAX < statement.sql.len() && lazy_tokens(&statement.sql).nth(TOKENS_MAX).is_some() {
        return Err(format!(
            "a statement can have at most {TOKENS_MAX} tokens; split it, or pass a list as one \
             parameter for json_each()"
        ));
    }
    check_parameters(statement)
}

pub(super) fn check_parameter_count(count: usize) -> Result<(), String> {
    if PARAMETERS_MAX < count {
        return Err(format!(
            "a statement can have at most {PARAMETERS_MAX} parameters; split it, or pass a list as \
             one parameter for json_each()"
        ));
    }
    Ok(())
}

/// Bounds the memory of a transaction that has run `count` statements with `bytes` so far.
pub(super) fn check_transaction(count: usize, bytes: usize) -> Result<(), String> {
    if STATEMENTS_MAX < count || UNENCODED_BYTES_MAX < bytes {
        return Err(format!(
            "a transaction can have at most {STATEMENTS_MAX} statements, and must fit in one log entry; split it"
        ));
    }
    Ok(())
}

/// Bounds the memory of a statement whose repetitions have `bytes` of text in total.
pub(super) fn check_repeated_text(bytes: usize) -> Result<(), String> {
    if UNENCODED_BYTES_MAX < bytes {
        return Err("the statement is too long for this many rows; pass fewer at once".to_owned());
    }
    Ok(())
}

/// SQLite takes `$2` for a name, and numbers the names in the order of their first use.
fn check_parameters(statement: &Statement) -> Result<(), String> {
    if !statement.sql.contains('$') {
        return Ok(());
    }
    let mut positions = BTreeMap::new();
    let mut last: u64 = 0;
    for token in whole_tokens(&statement.sql) {
        if let Some(digits) = token.strip_prefix('?') {
            last = digits.parse().map_or(last.saturating_add(1), |number| last.max(number));
        } else if token.starts_with([':', '@', '#', '$']) {
            let position = *positions.entry(token).or_insert_with(|| {
                last = last.saturating_add(1);
                last
            });
            let digits = token.strip_prefix('$').and_then(|name| name.split(':').next());
            if let Some(number) = digits.and_then(|digits| digits.parse::<u64>().ok())
                && number != position
            {
                return Err(format!(
                    "{token} would take parameter {position}, because SQLite numbers such names in the \
                     order in which they appear; write ?N instead of $N, starting at ?1"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    #[test]
    fn positions_are_those_of_sqlite() {
        let db = Connection::open_in_memory().unwrap();
        let parts =
            ["?", "?2", ":a", "@a", "$a", "$1", "$2", "$3", "$1::text", "'$2'", "/* $2 */ 1"];
        for number in 0..parts.len().pow(3) {
            let chosen =
                [0, 1, 2].map(|digit| parts[number / parts.len().pow(digit) % parts.len()]);
            let sql = format!("SELECT {}", chosen.join(", "));
            let prepared = db.prepare(&sql).unwrap();
            let is_right =
                [("$1", 1), ("$2", 2), ("$3", 3), ("$1::text", 1)].iter().all(|(name, at)| {
                    prepared.parameter_index(name).unwrap().is_none_or(|position| position == *at)
                });
            let checked = check_parameters(&Statement::new(&sql, &()).unwrap());
            assert_eq!(checked.is_ok(), is_right, "{sql}");
        }
    }
}
