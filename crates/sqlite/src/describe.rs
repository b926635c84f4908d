//! Names statements in log messages, without the users' data.

use crate::{sql::Statement, tokens::replaced};

const STATEMENTS_MAX: usize = 8;
const STATEMENT_BYTES_MAX: usize = 500;

/// Literals are left out like parameters, because a program may have formatted its values into the text.
pub(crate) fn statements<'a>(statements: impl ExactSizeIterator<Item = &'a Statement>) -> String {
    let rest = (STATEMENTS_MAX < statements.len()).then(|| "…".to_owned());
    let described = statements.take(STATEMENTS_MAX).map(|statement| text(&statement.sql));
    described.chain(rest).collect::<Vec<_>>().join("; ")
}

fn text(sql: &str) -> String {
    let (start, rest) = sql.split_at(sql.floor_char_boundary(STATEMENT_BYTES_MAX));
    let is_literal =
        |token: &str| token.starts_with(|first: char| first == '\'' || first.is_ascii_digit());
    let masked = replaced(start, |token| is_literal(token).then(|| "?".to_owned()));
    let words = masked.split_whitespace().chain((!rest.is_empty()).then_some("…"));
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_has_no_values_and_is_short() {
        let sql = "UPDATE t1\n  SET name = 'it''s', pin = 1234 WHERE id = ?1";
        assert_eq!(text(sql), "UPDATE t1 SET name = ? , pin = ? WHERE id = ?1");
        assert_eq!(text(&format!("SELECT '{}'", "é".repeat(1_000))), "SELECT ? …");
    }
}
