//! Runs queries on views of the database, outside of the state machine's thread.

use std::{sync::Arc, task::Poll, time::Duration};

use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, timeout_at},
};

use super::{Abort, Database, ErrorClass, Persistent, QueryError, Transactional};
use crate::{
    Raft, ReadError,
    api::client_session::{DEFAULT_TIMEOUT, deadline_after},
};

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    /// Runs a linearizable query, which observes every write acknowledged before this call. Works on
    /// any node, and retries across leader changes for up to 30 seconds.
    ///
    /// If the application returns [`Poll::Pending`], this waits for an answer without a time limit.
    /// Use [`tokio::time::timeout`] to set one.
    ///
    /// # Errors
    ///
    /// Fails if no quorum is reachable, the query is aborted, or the node stops or is removed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The query may still run after the future is dropped.
    pub async fn query(&self, query: A::Query) -> Result<A::Answer, QueryError> {
        self.prepare_query(A::version_of_query(&query), deadline_after(DEFAULT_TIMEOUT)).await?;
        let query = Arc::new(query);
        loop {
            let deadline = deadline_after(Duration::MAX);
            if let Poll::Ready(answer) = self.poll_view(&query, deadline).await? {
                return Ok(answer);
            }
        }
    }

    /// Runs `query` on the local state, and after each change until `deadline`.
    pub(crate) async fn poll_view(
        &self,
        query: &Arc<A::Query>,
        deadline: Instant,
    ) -> Result<Poll<A::Answer>, QueryError> {
        loop {
            let (answer, mut changed) = self.run_query(Arc::clone(query)).await?;
            if answer.is_ready() || deadline <= Instant::now() {
                return Ok(answer);
            }
            let change = async { changed.changed().await.map_err(|_| self.stopped_read()) };
            match timeout_at(deadline, self.while_member(change)).await {
                Ok(changed) => changed?,
                Err(_) => return Ok(Poll::Pending),
            }
        }
    }

    /// Also returns a receiver of the changes after the view.
    async fn run_query(
        &self,
        query: Arc<A::Query>,
    ) -> Result<(Poll<A::Answer>, watch::Receiver<()>), QueryError> {
        let permit = Arc::clone(&self.client().queries).acquire_owned().await;
        let (view, version, changed) =
            self.read_stale(|it| (it.view(), it.cluster_version(), it.changed.subscribe())).await?;
        let view = view.map_err(|error| QueryError::Database(Arc::new(error)))?;
        let answer = spawn_blocking(move || {
            let answer = A::query(&view, &query, version).map_err(query_error::<D>);
            drop((view, permit));
            answer
        });
        match answer.await {
            Ok(answer) => Ok((answer?, changed)),
            Err(error) if error.is_panic() => Err(ReadError::Panicked.into()),
            Err(_) => Err(self.stopped_read().into()),
        }
    }

    fn stopped_read(&self) -> ReadError {
        ReadError::Stopped(self.fault())
    }
}

fn query_error<D: Database>(abort: Abort<D::Error>) -> QueryError {
    match abort {
        Abort::Invalid(reason) => QueryError::Aborted(reason),
        Abort::Database(error) => match D::classify(error) {
            ErrorClass::Command(reason) => QueryError::Aborted(reason),
            ErrorClass::Node(error) => QueryError::Database(Arc::new(error)),
        },
    }
}
