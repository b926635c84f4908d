//! Refuses statements before they are logged or run, so that no logged entry changes its result.

use std::collections::BTreeMap;

use super::Statement;
use crate::tokens::whole_tokens;

/// The results of more statements would exceed the limit of a response.
const STATEMENTS_MAX: usize = 65_536;

pub(super) fn check_batch(statements: &[Statement]) -> Result<(), String> {
    if STATEMENTS_MAX < statements.len() {
        return Err(format!(
            "a batch can have at most {STATEMENTS_MAX} statements; split it, or insert several rows with each"
        ));
    }
    statements.iter().try_for_each(check_parameters)
}

/// SQLite takes `$2` for a name, and numbers the names in the order of their first use.
pub(super) fn check_parameters(statement: &Statement) -> Result<(), String> {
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
