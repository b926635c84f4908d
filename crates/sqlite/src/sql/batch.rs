//! Runs the statements of a command. One that is repeated is checked and compiled only once.

use std::borrow::Cow;

use kontiki::db::Rules;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::{Error, Output, Params, Statement, Value, checks, legacy, statement::Budget};
use crate::legacy::Quirk;

/// One statement with several rows of parameters. It has the effects of a batch that repeats the statement.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(unnameable_types, reason = "only this crate can make a valid one")]
pub struct Repetition {
    /// It has the parameters of all rows.
    pub(super) statement: Statement,
    pub(super) count: usize,
    /// The migration that it waits for, or 0.
    pub(super) version: u32,
    /// Whether this node has seen rules that allow it in the log. A client cannot claim that.
    #[serde(skip)]
    pub(super) is_allowed: bool,
}

impl Repetition {
    /// Checks the limits of a batch while it takes the `rows`.
    pub(super) fn new(
        sql: &str,
        rows: impl IntoIterator<Item = impl Params>,
        version: u32,
    ) -> Result<Self, Error> {
        let mut statement = Statement::new(sql, &())?;
        checks::check_statement(&statement).map_err(Error::Aborted)?;
        let mut size = checks::BatchSize::default();
        let mut count = 0;
        for row in rows {
            let values = row.to_values().map_err(Error::Parameter)?;
            if values.len() * count != statement.params.len() {
                let reason = "every row needs the same number of parameters";
                return Err(Error::Aborted(reason.to_owned()));
            }
            count += 1;
            checks::check_parameter_count(values.len()).map_err(Error::Aborted)?;
            size.add(values.len()).map_err(Error::Aborted)?;
            statement.params.extend(values);
        }
        checks::check_repeated_text(count.saturating_mul(sql.len())).map_err(Error::Aborted)?;
        Ok(Self { statement, count, version, is_allowed: false })
    }

    pub(super) fn to_statements(&self) -> Vec<Statement> {
        self.rows().map(|params| with_params(&self.statement, params)).collect()
    }

    fn rows(&self) -> impl Iterator<Item = &[Value]> {
        let params = &self.statement.params;
        let width = params.len().checked_div(self.count).unwrap_or(0);
        (0..self.count).map(move |row| &params[row * width..][..width])
    }
}

fn with_params(statement: &Statement, params: &[Value]) -> Statement {
    Statement { sql: statement.sql.clone(), params: params.to_vec() }
}

/// Combines the outputs of a [`Repetition`].
pub(super) fn merge(outputs: Vec<Output>) -> Output {
    let merged = outputs.into_iter().reduce(|mut merged, output| {
        merged.changes += output.changes;
        merged.last_insert_rowid = output.last_insert_rowid;
        merged.rows.extend(output.rows);
        merged
    });
    merged.unwrap_or_default()
}

/// Checks each statement as the rules require, and passes it to `run`.
pub(super) struct Runner<'a, F> {
    tx: &'a Connection,
    rules: Rules,
    run: F,
    budget: Budget,
    outputs: Vec<Output>,
}

impl<'a, E, F> Runner<'a, F>
where
    E: From<rusqlite::Error>,
    F: Fn(&Statement, &mut Budget) -> Result<Output, E>,
{
    pub(super) fn new(tx: &'a Connection, rules: Rules, run: F) -> Self {
        Self { tx, rules, run, budget: Budget::COMMAND, outputs: Vec::new() }
    }

    pub(super) fn run_batch(mut self, statements: &[Statement]) -> Result<Vec<Output>, E> {
        if Quirk::WordCheck.is_in(self.rules) {
            statements.iter().try_for_each(legacy::check_words)?;
        }
        for equal in statements.chunk_by(|one, next| one.sql == next.sql) {
            let rest = equal[1..].iter().map(|statement| &statement.params[..]);
            self.run_repeatedly(&equal[0], rest)?;
        }
        Ok(self.outputs)
    }

    pub(super) fn run_repetition(mut self, repetition: &Repetition) -> Result<Vec<Output>, E> {
        let mut rows = repetition.rows();
        if let Some(first) = rows.next() {
            self.run_repeatedly(&with_params(&repetition.statement, first), rows)?;
        }
        Ok(vec![merge(self.outputs)])
    }

    /// Runs `first`, and then its text with each of the `rest`.
    fn run_repeatedly<'p>(
        &mut self,
        first: &Statement,
        rest: impl Iterator<Item = &'p [Value]>,
    ) -> Result<(), E> {
        self.run_checked(first)?;
        let mut rest = rest.peekable();
        if rest.peek().is_none() || !first.is_repeatable() {
            return rest.try_for_each(|params| self.run_checked(&with_params(first, params)));
        }
        let strict = first.in_backticks().filter(|_| !Quirk::QuotedStrings.is_in(self.rules));
        let sql = strict.map_or(Cow::Borrowed(first.text()), Cow::Owned);
        // The names of expressions follow the original text.
        let columns = self.outputs.last().map(|output| output.columns.clone()).unwrap_or_default();
        Ok(first.prepare(&sql, self.tx, |prepared| {
            rest.try_for_each(|params| {
                let output = prepared.run(params, &mut self.budget)?;
                self.outputs.push(Output { columns: columns.clone(), ..output });
                Ok(())
            })
        })?)
    }

    fn run_checked(&mut self, statement: &Statement) -> Result<(), E> {
        if !Quirk::WordCheck.is_in(self.rules) {
            statement.check_replicable(self.tx)?;
        }
        self.outputs.push((self.run)(statement, &mut self.budget)?);
        Ok(())
    }
}
