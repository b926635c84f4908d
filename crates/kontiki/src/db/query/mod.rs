//! Runs queries on views of the database, outside of the state machine's thread.

mod changes;
mod run;
mod sharing;
mod threads;
mod views;

use std::{sync::Arc, task::Poll, time::Duration};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use self::{
    changes::Changes,
    run::{Run, Start, THREAD_TIMEOUT},
    sharing::{Groups, Turn},
    threads::Threads,
    views::DirectViews,
};
use super::{Database, Persistent, QueryError, Transactional};
use crate::{
    Raft, ReadError, Retry,
    api::client_session::{DEFAULT_TIMEOUT, RETRY_BACKOFF},
};

/// How long a remote query may run on a node that has free threads.
const REMOTE_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// What the queries of a node share with each other and with its state machine.
#[derive(Default)]
pub(super) struct Queries {
    pub(super) threads: Arc<Threads>,
    pub(super) views: DirectViews,
    pub(super) changes: Changes,
    groups: Groups,
}

impl Queries {
    /// Makes every query, including the waiting ones, ask the state machine for its next view.
    pub(super) fn reset(&self) {
        self.views.revoke();
        self.changes.announce(None);
    }
}

/// Why one run of a query has no result.
enum Failure {
    Final(QueryError),
    /// It does not fit the schema of `version`.
    Outdated {
        version: u32,
        reason: String,
    },
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Self {
        Self::Final(error)
    }
}

impl From<Failure> for QueryError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Final(error) => error,
            Failure::Outdated { reason, .. } => Self::Aborted(reason),
        }
    }
}

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    /// Runs a linearizable query, which observes every write acknowledged before this call. Works on
    /// any node, and retries across leader changes until the [timeout](Self::with_timeout).
    ///
    /// If the application returns [`Poll::Pending`], this waits for an answer without a time limit.
    /// Use [`tokio::time::timeout`] to set one.
    ///
    /// Up to eight queries run at once on a node. An interrupt ends a SQL statement, but not a loop
    /// in your own code.
    ///
    /// # Errors
    ///
    /// Fails if no quorum is reachable, the query is aborted, or the node stops or is removed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Dropping the future interrupts the query, if the database allows that.
    pub async fn query(&self, query: A::Query) -> Result<A::Answer, QueryError> {
        self.prepare_query(A::version_of_query(&query), self.retry_deadline()).await?;
        let query = Arc::new(query);
        loop {
            match self.answer(&query).await {
                Err(Failure::Outdated { version, reason }) => {
                    let deadline = self.retry_deadline();
                    Box::pin(self.wait_for_schema(version, reason, false, deadline)).await?;
                }
                result => return Ok(result?),
            }
        }
    }

    /// Like [`query`](Self::query), on this node's copy as it is. It needs no quorum, and **may miss
    /// acknowledged writes and migrations**.
    ///
    /// # Errors
    ///
    /// Fails if the query is aborted, or the node stops or is removed.
    ///
    /// # Cancel safety
    ///
    /// See [`query`](Self::query).
    pub async fn query_stale(&self, query: A::Query) -> Result<A::Answer, QueryError> {
        Ok(self.answer(&Arc::new(query)).await?)
    }

    async fn answer(&self, query: &Arc<A::Query>) -> Result<A::Answer, Failure> {
        self.check_query_size(&**query)?;
        self.until_stopped(async {
            loop {
                match self.poll_until(query, None).await {
                    Ok(Poll::Ready(answer)) => return Ok(answer),
                    Ok(Poll::Pending) => {}
                    // The node is overloaded, or its copy is being replaced.
                    Err(Failure::Final(error)) if error.retry() == Retry::Safe => {
                        sleep(RETRY_BACKOFF).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        })
        .await
    }

    /// Runs the query of a remote client on the local state, and after each change until `deadline`.
    pub(crate) async fn poll_view(
        &self,
        query: A::Query,
        deadline: Instant,
    ) -> Result<Poll<A::Answer>, QueryError> {
        let query = Arc::new(query);
        let answer = self.until_stopped(async {
            match self.poll_until(&query, Some(deadline)).await {
                Err(Failure::Outdated { version, reason }) => {
                    Box::pin(self.wait_for_schema(version, reason, true, deadline)).await?;
                    Ok(Poll::Pending)
                }
                result => Ok(result?),
            }
        });
        // A server may not notice that its client has left.
        let overdue = async {
            sleep(DEFAULT_TIMEOUT).await;
            while !self.shared().queries.threads.is_exhausted() {
                sleep(THREAD_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            answer = answer => answer,
            _ = timeout(REMOTE_TIME_MAX, overdue) => {
                Err(QueryError::Aborted("it has run for too long; split it, or add an index".to_owned()))
            }
        }
    }

    /// Runs `query` until it has an answer. Only a remote query has a `deadline`.
    async fn poll_until(
        &self,
        query: &Arc<A::Query>,
        deadline: Option<Instant>,
    ) -> Result<Poll<A::Answer>, Failure> {
        let Some(key) = A::sharing_key(query) else {
            return self.rerun_until(query, deadline, None).await;
        };
        let raft = self.clone();
        let query = Arc::clone(query);
        let member = async move {
            let shared = raft.shared();
            let member = shared.queries.groups.join(key, shared.queries.changes.count());
            let Some(turn) = before(deadline, member.turn()).await else {
                return Ok(Poll::Pending);
            };
            match turn.answer().and_then(A::copy_answer) {
                Some(answer) => Ok(Poll::Ready(answer)),
                None => raft.rerun_until(&query, deadline, Some(turn)).await,
            }
        };
        // A member must not hold up its group if its caller stops polling it, or its caller's runtime idles.
        let mut task = JoinSet::new();
        task.spawn_on(member, self.shared().queries.threads.runtime());
        let error = match task.join_next().await {
            Some(Ok(result)) => return result,
            Some(Err(error)) if error.is_panic() => ReadError::Panicked,
            _ => ReadError::Stopped(self.fault()),
        };
        Err(Failure::Final(error.into()))
    }

    async fn rerun_until(
        &self,
        query: &Arc<A::Query>,
        deadline: Option<Instant>,
        mut turn: Option<Turn<'_>>,
    ) -> Result<Poll<A::Answer>, Failure> {
        let shared = self.shared();
        let changes = &shared.queries.changes;
        // Remote members take turns until their deadlines, so none might reach the head of the reruns.
        let mut awaited =
            turn.as_ref().and_then(Turn::dependency).filter(|found| !changes.has_changed(found));
        loop {
            let mut start = Start { is_remote: deadline.is_some(), rerun: None };
            if let Some(awaited) = &awaited {
                start.rerun = before(deadline, Box::pin(changes.rerun(awaited))).await;
                if start.rerun.is_none() {
                    return Ok(Poll::Pending);
                }
            }
            let Run { answer, dependency } = self.run_query(&shared, query, start).await?;
            if let Poll::Ready(answer) = answer {
                if let Some(turn) = turn {
                    turn.on_answer(dependency.seen, || A::copy_answer(&answer));
                }
                return Ok(Poll::Ready(answer));
            }
            turn = turn.and_then(|turn| turn.on_pending(&dependency));
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Ok(Poll::Pending);
            }
            awaited = Some(dependency);
        }
    }

    /// Waits for the migration after `version`. Without one, the query is aborted for `reason`.
    async fn wait_for_schema(
        &self,
        version: u32,
        reason: String,
        is_remote: bool,
        deadline: Instant,
    ) -> Result<(), QueryError> {
        let is_final = self.read_stale(move |machine| {
            machine.cluster_version() == version && !machine.has_pending_migration(is_remote)
        });
        if is_final.await? {
            return Err(QueryError::Aborted(reason));
        }
        self.wait_for_migration(version, deadline).await.map_err(QueryError::of_wait)
    }

    async fn until_stopped<T, E: From<QueryError>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        tokio::select! {
            biased;
            result = work => result,
            fault = self.stopped() => Err(QueryError::from(ReadError::Stopped(fault)).into()),
        }
    }
}

/// Returns `None` if `work` does not finish before `deadline`.
async fn before<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, work).await.ok(),
        None => Some(work.await),
    }
}
