//! Tries a command before it is proposed. See [`Transactional::trial_timeout`].

use std::{sync::Arc, time::Duration};

use kontiki_raft::EntryId;
use tokio::time::{Instant, timeout_at};

use super::{
    Database, Persistent, QueryError, Transactional, error::catch_engine_panic, rows::Stored,
    runner::Runner,
};
use crate::{
    Command, ExecuteError, Raft, ReadError, Rejection, SessionError, SessionTable,
    machine::session_batch::Fresh,
    typed::{FIRST_VERSION, encoding::invalid, protocol::Attempt},
    with_causes,
};

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    pub(super) async fn try_command(
        &self,
        attempt: Attempt,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<(), ExecuteError> {
        // Commands are applied between trials, and a caller that has left queues none.
        let shared = self.shared();
        let turn = timeout_at(deadline, shared.trial.lock()).await;
        let _turn = turn.map_err(|_| SessionError::Rejected(Rejection::Busy))?;
        let tried = async {
            self.prepare_query(FIRST_VERSION, deadline).await?;
            Ok(self.read_stale(move |machine| machine.try_command(&attempt, timeout)).await?)
        };
        tried.await.map_err(|error| {
            SessionError::Rejected(match error {
                QueryError::Read(ReadError::Rejected(why)) => why,
                QueryError::Read(ReadError::Stopped(_)) => Rejection::Stopped,
                _ => Rejection::NoQuorum,
            })
        })?
    }
}

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    /// An abort passes, because the command may be a retry that has already been applied.
    fn try_command(&self, attempt: &Attempt, timeout: Duration) -> Result<(), ExecuteError> {
        let Self { database, state, .. } = self;
        let interrupt = self.interrupt.with_timeout(timeout);
        let id = EntryId { index: state.applied.next(), ..EntryId::ZERO };
        let command = Fresh::unnumbered(Command { id, data: &attempt.entry });
        let tried = catch_engine_panic(|| {
            database.write(|tx| {
                let runner = Runner { database, tx, rules: state.rules, interrupt: &interrupt };
                Self::run_command(&runner, state.version, &command).map(|_| None)
            })
        });
        let reason = match tried {
            Ok(()) => return Ok(()),
            Err(_) if self.interrupt.is_set() => {
                return Err(SessionError::Rejected(Rejection::Stopped).into());
            }
            Err(_) if self.has_response_to(attempt) => return Ok(()),
            Err(_) if interrupt.is_set() => format!(
                "it did not finish within {timeout:?} when it was tried, and could block every node; \
                 check that it ends, or split it"
            ),
            Err(error) => {
                self.shared.on_error(&error);
                format!("it failed when it was tried: {}", with_causes(&error))
            }
        };
        Err(ExecuteError::Invalid(Arc::new(invalid(reason))))
    }

    /// Whether the command was applied, so that its retry will not run. This reads all sessions.
    fn has_response_to(&self, attempt: &Attempt) -> bool {
        attempt.number.is_some_and(|(session, sequence)| {
            let stored = self.database.rows().ok().and_then(|rows| Stored::decode(rows).ok());
            let table = stored.and_then(|stored| SessionTable::from_rows(stored.sessions));
            table.is_some_and(|table| table.has_response(session, sequence))
        })
    }
}
