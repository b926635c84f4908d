//! Keeps the result of a query from depending on its plan, which can differ between releases of SQLite.
//! The nodes would otherwise disagree about a conflict.

use std::{fmt::Write as _, io, mem::replace};

use rusqlite::Connection;

use super::recording::{self, Reading};
use crate::{
    errors::{is_deterministic, to_io},
    sql::{Output, Statement},
    tokens::{span, unquoted, whole_tokens},
    writer::Writer,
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

pub(super) const AMBIGUOUS: &str = "a subquery or a view picks among rows in an unspecified order, so \
    the nodes could get different results; give it an ORDER BY without ties";

/// The window functions that do.
const ORDERED_WINDOWS: [&str; 7] =
    ["row_number", "ntile", "lag", "lead", "first_value", "last_value", "nth_value"];

/// The tables whose rows depend on a node's connection.
const LOCAL_TABLES: [&str; 3] = ["pragma_data_version", "sqlite_temp_master", "sqlite_temp_schema"];

/// The tokens of a statement or within a pair of parentheses, without those of inner pairs.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "each records other tokens")]
struct Level<'a> {
    /// The token before the parenthesis, or the function of a window.
    opener: &'a str,
    is_window: bool,
    /// Whether all of its rows are equal, as in `SELECT 1 FROM …`.
    is_constant: bool,
    is_compound: bool,
    has_order: bool,
    has_limit: bool,
}

impl Level<'_> {
    fn check(&self, has_window: bool) -> Result<(), String> {
        let is_listed = |names: &[&str]| names.iter().any(|name| is(self.opener, name));
        let shows_order = (is_listed(&ORDERED_AGGREGATES) && !has_window)
            || (is_listed(&ORDERED_WINDOWS) && self.is_window);
        let only_counts = (self.is_constant && !self.is_compound) || is(self.opener, "exists");
        if self.has_order || !(shows_order || (self.has_limit && !only_counts)) {
            return Ok(());
        }
        let part = if shows_order { self.opener } else { "a LIMIT" };
        Err(format!(
            "in a transaction, {part} needs an ORDER BY, so that all nodes get the same rows"
        ))
    }
}

/// Refuses a query that picks among rows in an order that it does not specify.
pub(super) fn check(sql: &str) -> Result<(), String> {
    let tokens = whole_tokens(sql);
    let mut outer = Vec::new();
    let mut level = Level::default();
    let mut function = "";
    for (at, token) in tokens.iter().enumerate() {
        level.has_order |= is(token, "order");
        level.has_limit |= is(token, "limit");
        if is(token, "select") {
            level.is_constant = is_constant(&tokens[at + 1..]);
        }
        if *token == "(" {
            let before = at.checked_sub(1).map_or("", |before| tokens[before]);
            let is_window = is(before, "over");
            let opener = if is_window { function } else { before };
            outer.push(replace(&mut level, Level { opener, is_window, ..Level::default() }));
        } else if let Some(enclosing) = outer.pop_if(|_| *token == ")") {
            level.check(tokens.get(at + 1).is_some_and(|next| is(next, "over")))?;
            function = replace(&mut level, enclosing).opener;
        }
        level.is_compound |= ["union", "except", "intersect"].iter().any(|word| is(token, word));
    }
    level.check(false)
}

/// Whether the tokens after a `SELECT` list only a number.
fn is_constant(tokens: &[&str]) -> bool {
    let is_number = |token: &str| token.bytes().all(|byte| byte.is_ascii_digit());
    match tokens {
        [number, alias, _, from, ..] if is(alias, "as") => is_number(number) && is(from, "from"),
        [number, from, ..] => is_number(number) && is(from, "from"),
        _ => false,
    }
}

/// Refuses a statement that may read what differs between the nodes.
pub(super) fn check_source(statement: &Statement) -> Result<(), String> {
    let sql = statement.text().to_ascii_lowercase();
    if !sql.contains("sqlite_") && !sql.contains("data_version") {
        return Ok(());
    }
    let names: Vec<_> = whole_tokens(&sql).into_iter().map(unquoted).collect();
    let has = |wanted: &[&str]| names.iter().any(|name| wanted.contains(&&**name));
    let has_all_columns = names.windows(2).any(|pair| pair[1] == "*" && pair[0] != "(");
    let has_pages =
        has(&["sqlite_master", "sqlite_schema"]) && (has(&["rootpage"]) || has_all_columns);
    let has_pragma = has(&["pragma"]) && has(&["data_version"]);
    if has_pages || has_pragma || has(&LOCAL_TABLES) {
        return Err(
            "a transaction cannot read `rootpage`, `data_version` or the temporary schema, \
            which differ between nodes; name other columns, or use a query"
                .to_owned(),
        );
    }
    Ok(())
}

/// If a query has an order, sorts the rows that it leaves equal by all columns.
pub(super) fn fix(tx: &Connection, statement: Statement, reading: Reading) -> (Statement, Reading) {
    match (reading == Reading::Rows).then(|| with_total_order(tx, statement.text())).flatten() {
        Some(sql) => (Statement { sql, ..statement }, Reading::OrderedRows),
        None => (statement, reading),
    }
}

/// Whether a subquery or a view makes the `result` of a query depend on the direction of its scans.
pub(super) fn depends_on_scans(
    writer: &Writer,
    statement: &Statement,
    reading: Reading,
    result: &rusqlite::Result<Output>,
) -> io::Result<bool> {
    const REVERSE: &str = "reverse_unordered_selects";
    const VIEWS: &str = "SELECT name, sql FROM sqlite_schema WHERE type = 'view' /* kontiki */";
    let views: Vec<(String, String)> = writer
        .trusted(|db| db.prepare_cached(VIEWS)?.query_map([], |row| row.try_into())?.collect())?;
    let names: Vec<_> = whole_tokens(statement.text()).into_iter().map(unquoted).collect();
    let has_view = views.iter().any(|(view, _)| names.iter().any(|name| is(name, view)));
    let has_subquery = names.iter().skip(1).any(|name| is(name, "select"));
    // Another run would use up values that the entry's later statements get.
    let mut texts = views.iter().filter(|_| has_view).map(|(_, sql)| sql).chain([&statement.sql]);
    if !(has_view || has_subquery) || texts.any(|sql| sql.to_ascii_lowercase().contains("random")) {
        return Ok(false);
    }
    if !writer.connection().prepare(statement.text()).is_ok_and(|prepared| prepared.readonly()) {
        return Ok(false);
    }
    let reverse = || {
        writer.trusted(|db| {
            let is_reversed: bool = db.pragma_query_value(None, REVERSE, |row| row.get(0))?;
            db.pragma_update(None, REVERSE, !is_reversed)
        })
    };
    reverse()?;
    let other = recording::run(writer.connection(), statement);
    reverse()?;
    match other {
        Err(error) if !is_deterministic(&error) => Err(to_io(error)),
        other => Ok(reading.differs(result, &other)),
    }
}

/// Returns `None` if `sql` has no order, or is no valid query.
fn with_total_order(tx: &Connection, sql: &str) -> Option<String> {
    let tokens = whole_tokens(sql);
    let end = tokens.iter().position(|token| *token == ";").unwrap_or(tokens.len());
    let mut depth = 0_i64;
    let (mut has_order, mut limit) = (false, None);
    for (at, token) in tokens[..end].iter().enumerate() {
        depth += i64::from(*token == "(") - i64::from(*token == ")");
        has_order |= depth == 0 && is(token, "order");
        limit = limit.or((depth == 0 && is(token, "limit")).then_some(at));
    }
    if !has_order || sql.contains('\0') {
        return None;
    }
    let prepared = tx.prepare_cached(span(sql, &tokens[..end])).ok()?;
    let (head, tail) = tokens.split_at(limit.unwrap_or(end));
    let mut sorted = span(sql, head).to_owned();
    for column in 1..=prepared.column_count() {
        write!(sorted, ", {column} COLLATE BINARY").ok()?;
    }
    prepared.readonly().then(|| format!("{sorted} {}", span(sql, tail)))
}

fn is(token: &str, word: &str) -> bool {
    token.eq_ignore_ascii_case(word)
}
