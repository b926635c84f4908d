//! How earlier rules check statements and run scripts. See [`Quirk`](crate::legacy::Quirk).

use rusqlite::Connection;

use super::{
    Statement,
    script::execute_batch,
    statement::{RESERVED, only_in_query},
};
use crate::{
    Abort,
    tokens::{span, tokens},
    without_foreign_keys,
};

/// Replaces [`Statement::check_replicable`].
pub(super) fn check_words(statement: &Statement) -> rusqlite::Result<()> {
    let sql = statement.text().to_ascii_lowercase();
    let tokens = tokens(&sql);
    let mut names = tokens.iter().map(|token| token.trim_matches(['"', '\'', '`', '[', ']']));
    let explain = names.clone().find(|name| *name != ";").filter(|first| *first == "explain");
    match explain.or_else(|| names.find(|name| RESERVED.contains(name))) {
        Some(name) => Err(only_in_query(name)),
        None => Ok(()),
    }
}

/// Settings that every node already has.
const ALWAYS_SET: [&str; 3] =
    ["pragma foreign_keys = on", "pragma foreign_keys = 1", "pragma journal_mode = wal"];

/// Such statements can only be at the start and the end.
pub(super) fn execute_enclosed(tx: &Connection, script: &str) -> Result<(), Abort> {
    let tokens = tokens(script);
    let mut body = &tokens[..];
    while strip(&mut body, &ALWAYS_SET, First) {}
    let suspends_keys =
        strip(&mut body, &["pragma foreign_keys = off", "pragma foreign_keys = 0"], First);
    strip(&mut body, &ALWAYS_SET, Last);
    if strip(&mut body, &["begin", "begin transaction", "begin immediate"], First) {
        strip(&mut body, &["commit", "commit transaction"], Last);
    }
    let execute = |tx: &Connection| Ok(execute_batch(tx, span(script, body))?);
    if suspends_keys { without_foreign_keys(tx, execute) } else { execute(tx) }
}

#[derive(Clone, Copy)]
enum End {
    First,
    Last,
}

use End::{First, Last};

/// Removes the first or the last statement if it is one of `forms`, and returns whether it was.
fn strip(tokens: &mut &[&str], forms: &[&str], end: End) -> bool {
    let mut statements = tokens.split_inclusive(|token| *token == ";");
    let (statement, rest) = match end {
        First => statements.next().map(|first| (first, &tokens[first.len()..])),
        Last => statements.next_back().map(|last| (last, &tokens[..tokens.len() - last.len()])),
    }
    .unwrap_or_default();
    let text = statement.strip_suffix(&[";"]).unwrap_or(statement).join(" ");
    let is_listed = forms.iter().any(|form| form.eq_ignore_ascii_case(&text));
    if is_listed {
        *tokens = rest;
    }
    is_listed
}
