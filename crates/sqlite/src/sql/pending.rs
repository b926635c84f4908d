//! Decides whether statements need a migration that the cluster has not run.
//!
//! SQLite takes an unknown name in double quotes for a string, so such a statement would succeed with a
//! wrong result. Turning that off would also break the strings of existing statements, views and triggers.
//! Only the names that occur in a pending script are therefore compiled as identifiers.

use std::collections::BTreeSet;

use rusqlite::{Connection, ErrorCode, fallible_iterator::FallibleIterator as _};

use super::Statement;
use crate::{
    errors::rejection,
    tokens::{replaced, unquoted, whole_tokens},
};

/// The usual words of a statement that a script shares with it, although they name nothing.
const KEYWORDS: [&str; 22] = [
    "and", "as", "by", "create", "delete", "from", "in", "index", "insert", "into", "is", "not",
    "null", "on", "or", "order", "select", "set", "table", "update", "values", "where",
];

/// The words and quoted texts of a script, in lowercase.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeSet<String>);

impl Names {
    pub(super) fn of(sql: &str) -> Self {
        let is_name = |token: &&str| token.contains(char::is_alphanumeric) || 1 < token.len();
        Self(whole_tokens(sql).into_iter().filter(is_name).map(name_of).collect())
    }
}

fn name_of(token: &str) -> String {
    unquoted(token).to_ascii_lowercase()
}

/// The names of the scripts that have not run.
#[derive(Clone, Copy)]
pub(super) struct Pending<'a>(pub(super) &'a [Names]);

impl Pending<'_> {
    fn has(self, name: &str) -> bool {
        self.0.iter().any(|names| names.0.contains(name))
    }

    fn is_quoted_name(self, token: &str) -> bool {
        token.starts_with('"') && self.has(&name_of(token))
    }

    fn is_quoted_in(self, statement: &Statement) -> bool {
        whole_tokens(&statement.sql).into_iter().any(|token| self.is_quoted_name(token))
    }

    /// Fails with the error of the first statement that may need one of the scripts.
    pub(super) fn check(self, db: &Connection, statements: &[Statement]) -> rusqlite::Result<()> {
        // Once the batch itself changes the schema, these are the names of both.
        let mut known: Option<Names> = None;
        for statement in statements {
            // SQLite resolves the names in their bodies only when they are used.
            if defines_view_or_trigger(statement) && self.is_quoted_in(statement) {
                return Err(rejection("the view or trigger has a name of a pending migration"));
            }
            // Backticks never enclose a string.
            let strict = replaced(statement.text(), |token| {
                self.is_quoted_name(token)
                    .then(|| format!("`{}`", unquoted(token).replace('`', "``")))
            });
            match rusqlite::Batch::new(db, &strict).next() {
                Ok(_) => {}
                Err(error)
                    if error.sqlite_error_code()
                        == Some(ErrorCode::AuthorizationForStatementDenied) => {}
                Err(_) if known.as_ref().is_some_and(|known| !self.adds_to(known, statement)) => {}
                Err(error) => return Err(error),
            }
            if statement.starts_with(&["create", "alter", "drop"]) {
                let mut names = known.map_or_else(|| schema_names(db), Ok)?;
                names.0.extend(Names::of(&statement.sql).0);
                known = Some(names);
            }
        }
        Ok(())
    }

    /// Whether a statement that cannot be compiled yet has a name from a script that is new, or that could
    /// become a string. A quoted name may be `known` from another table.
    fn adds_to(self, known: &Names, statement: &Statement) -> bool {
        let is_new = |name: &String| {
            self.has(name) && !KEYWORDS.contains(&&**name) && name.parse::<u64>().is_err()
        };
        self.is_quoted_in(statement) || Names::of(&statement.sql).0.difference(&known.0).any(is_new)
    }
}

fn defines_view_or_trigger(statement: &Statement) -> bool {
    let is_kind =
        |token: &&str| ["view", "trigger"].iter().any(|kind| kind.eq_ignore_ascii_case(token));
    statement.starts_with(&["create"]) && whole_tokens(statement.text()).get(1).is_some_and(is_kind)
}

fn schema_names(db: &Connection) -> rusqlite::Result<Names> {
    let sql = "SELECT ifnull(group_concat(sql, char(10)), '') FROM sqlite_schema";
    Ok(Names::of(&db.query_one(sql, [], |row| row.get::<_, String>(0))?))
}
