//! Keeps the result of a query from depending on its plan, which can differ between releases of SQLite.
//! The nodes would otherwise disagree about a conflict.

use std::fmt::Write as _;

use rusqlite::Connection;

use super::recording::Reading;
use crate::{
    sql::Statement,
    tokens::{span, tokens},
};

/// The aggregates whose results show the order of their rows.
const ORDERED_AGGREGATES: [&str; 6] = [
    "group_concat",
    "string_agg",
    "json_group_array",
    "json_group_object",
    "jsonb_group_array",
    "jsonb_group_object",
];

/// The tokens within a pair of parentheses, without those of inner pairs.
#[derive(Default)]
struct Level<'a> {
    /// The token before the parenthesis.
    opener: &'a str,
    has_order: bool,
    has_limit: bool,
}

/// Refuses a query whose inner parts depend on an order that it does not specify.
pub(super) fn check(sql: &str) -> Result<(), String> {
    let tokens = tokens(sql);
    let mut levels: Vec<Level<'_>> = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        if *token == "(" {
            let opener = at.checked_sub(1).map_or("", |before| tokens[before]);
            levels.push(Level { opener, ..Level::default() });
        }
        let Some(level) = levels.last_mut() else { continue };
        level.has_order |= is(token, "order");
        level.has_limit |= is(token, "limit");
        let Some(level) = levels.pop_if(|_| *token == ")").filter(|level| !level.has_order) else {
            continue;
        };
        // A window has its own order.
        let is_window = tokens.get(at + 1).is_some_and(|next| is(next, "over"));
        let part = match ORDERED_AGGREGATES.iter().find(|name| is(level.opener, name)) {
            Some(name) if !is_window => name,
            _ if level.has_limit && !is(level.opener, "exists") => "a subquery with LIMIT",
            _ => continue,
        };
        return Err(format!("in a transaction, {part} needs an ORDER BY within its parentheses"));
    }
    Ok(())
}

/// If the order of a query's rows matters, sorts those that are otherwise equal by all columns.
pub(super) fn fix(tx: &Connection, statement: Statement, reading: Reading) -> (Statement, Reading) {
    match (reading == Reading::Rows).then(|| with_total_order(tx, statement.text())).flatten() {
        Some(sql) => (Statement { sql, ..statement }, Reading::OrderedRows),
        None => (statement, reading),
    }
}

/// Returns `None` if `sql` has neither an order nor a limit, or is no valid query.
fn with_total_order(tx: &Connection, sql: &str) -> Option<String> {
    let tokens = tokens(sql);
    let end = tokens.iter().position(|token| *token == ";").unwrap_or(tokens.len());
    let mut depth = 0_i64;
    let (mut has_order, mut limit) = (false, None);
    for (at, token) in tokens[..end].iter().enumerate() {
        depth += i64::from(*token == "(") - i64::from(*token == ")");
        has_order |= depth == 0 && is(token, "order");
        limit = limit.or((depth == 0 && is(token, "limit")).then_some(at));
    }
    if !has_order && limit.is_none() || sql.contains('\0') {
        return None;
    }
    let prepared = tx.prepare_cached(span(sql, &tokens[..end])).ok()?;
    let (head, tail) = tokens.split_at(limit.unwrap_or(end));
    let mut sorted = span(sql, head).to_owned();
    for column in 1..=prepared.column_count() {
        let separator = if has_order || 1 < column { "," } else { " ORDER BY" };
        write!(sorted, "{separator} {column} COLLATE BINARY").ok()?;
    }
    prepared.readonly().then(|| format!("{sorted} {}", span(sql, tail)))
}

fn is(token: &str, word: &str) -> bool {
    token.eq_ignore_ascii_case(word)
}
