//! Runs one command or migration of the application, and decides what its error means.

use std::io;

use super::{
    Abort, Database, DatabaseError, ErrorClass, Interrupt, Rules, Step, abort::local_failure,
    error::catch_panic, legacy::Quirk,
};
use crate::{Context, runtime::worker::abandonable, typed::response::Outcome, with_causes};

pub(super) struct Runner<'a, D: Database> {
    pub(super) database: &'a D,
    pub(super) tx: &'a D::Transaction,
    pub(super) rules: Rules,
    pub(super) interrupt: &'a Interrupt,
}

impl<D: Database> Runner<'_, D> {
    /// The outer error stops the node, and the inner one rolls the transaction back.
    pub(super) fn run<T, R>(
        &self,
        step: Step,
        context: &Context,
        work: impl FnOnce(&D::Transaction) -> Result<T, Abort<D::Error, R>>,
    ) -> io::Result<Result<T, Outcome<R>>> {
        let run = || self.run_step(step, context, work);
        if Quirk::UnwatchedPanics.is_in(self.rules) {
            return run();
        }
        D::watch_panics(run)
            .map_err(|message| DatabaseError::Panicked { at: context.at, message })?
    }

    fn run_step<T, R>(
        &self,
        step: Step,
        context: &Context,
        work: impl FnOnce(&D::Transaction) -> Result<T, Abort<D::Error, R>>,
    ) -> io::Result<Result<T, Outcome<R>>> {
        self.database.begin_step(self.tx, step, self.interrupt)?;
        self.database.set_context(context);
        let at = context.at;
        let result = abandonable(|| catch_panic(|| work(self.tx)));
        // The application may have ignored the error of an interrupted statement.
        self.interrupt.check()?;
        let outcome = match result.map_err(|message| DatabaseError::Panicked { at, message })? {
            Ok(value) => {
                return Ok(self
                    .check(None)?
                    .map_or(Ok(value), |reason| Err(Outcome::Aborted(reason))));
            }
            Err(Abort::Reject(response)) => Outcome::Returned(response),
            Err(Abort::Invalid(reason) | Abort::Outdated(reason)) => Outcome::Aborted(reason),
            Err(Abort::Other(error)) => Outcome::Aborted(reason_of(error.classify::<D>())?),
            Err(Abort::Input { reason, .. }) if !Quirk::InputAsDatabaseError.is_in(self.rules) => {
                Outcome::Aborted(reason)
            }
            Err(Abort::Input { converted: error, .. } | Abort::Database(error)) => {
                return Ok(Err(Outcome::Aborted(self.check_error(error)?)));
            }
        };
        self.check(None)?;
        Ok(Err(outcome))
    }

    fn check_error(&self, error: D::Error) -> io::Result<String> {
        // A function or a conversion of the application may have wrapped a local failure.
        let source =
            std::error::Error::source(&error).filter(|_| !Quirk::WrappedFailures.is_in(self.rules));
        let wrapped = source
            .filter(|_| !D::is_storage_error(&error)) // the adapter judges its own errors
            .and_then(local_failure::<D>)
            .map(|kind| io::Error::new(kind, with_causes(&error)));
        let reason = self.check(Some(error))?;
        wrapped.map_or(Ok(()), Err)?;
        reason.ok_or_else(|| io::Error::other("`Database::check` has discarded an error"))
    }

    /// Returns the adapter's reason for an abort, if it has one.
    fn check(&self, error: Option<D::Error>) -> io::Result<Option<String>> {
        self.database.check(self.tx, error).err().map(D::classify).map(reason_of).transpose()
    }
}

fn reason_of(class: ErrorClass) -> io::Result<String> {
    match class {
        ErrorClass::Command(reason) => Ok(reason),
        ErrorClass::Node(error) => Err(error),
    }
}
