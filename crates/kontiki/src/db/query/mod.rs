//! Runs queries on views of the database, outside of the state machine's thread.

use std::{pin::pin, sync::Arc, task::Poll, time::Duration};

use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    Abort, Database, ErrorClass, Persistent, QueryError, Transactional,
    error::catch_panic,
    interrupt::InterruptOnDrop,
    query_slots::{NextChange, Slot, TURN_TIME},
};
use crate::{
    Raft, ReadError, Rejection, Retry,
    api::client_session::{DEFAULT_TIMEOUT, RETRY_BACKOFF},
    runtime::request::Request,
};

/// How long a remote query may run on a node that has free slots.
const REMOTE_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// How long a remote query waits for a slot before its client tries another server.
const SLOT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a query needs from the state machine.
struct Opened<V> {
    view: V,
    version: u32,
    change: NextChange,
    is_inline: bool,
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
        let slots = &self.shared().slots;
        self.until_stopped(async {
            let mut slot = slots.first_run().await;
            loop {
                slot = match self.run_query(query, slot).await {
                    Ok((Poll::Ready(answer), _)) => return Ok(answer),
                    Ok((Poll::Pending, change)) => slots.rerun(&change).await,
                    // The node is overloaded, or its copy is being replaced.
                    Err(Failure::Final(error)) if error.retry() == Retry::Safe => {
                        sleep(RETRY_BACKOFF).await;
                        slots.first_run().await
                    }
                    Err(error) => return Err(error),
                };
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
        let slots = &self.shared().slots;
        let answer = self.until_stopped(async {
            let slot = timeout(SLOT_TIMEOUT, slots.first_run()).await;
            let mut slot = slot.map_err(|_| ReadError::Rejected(Rejection::Busy))?;
            loop {
                let (answer, change) = match self.run_query(&query, slot).await {
                    Err(Failure::Outdated { version, reason }) => {
                        Box::pin(self.wait_for_schema(version, reason, true, deadline)).await?;
                        return Ok(Poll::Pending);
                    }
                    result => result?,
                };
                if answer.is_ready() || deadline <= Instant::now() {
                    return Ok(answer);
                }
                let Ok(next) = timeout_at(deadline, slots.rerun(&change)).await else {
                    return Ok(Poll::Pending);
                };
                slot = next;
            }
        });
        // A server may not notice that its client has left.
        let overdue = async {
            sleep(DEFAULT_TIMEOUT).await;
            while !slots.is_exhausted() {
                sleep(SLOT_TIMEOUT).await;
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

    /// Runs `query` once. Also returns the change that follows its view.
    async fn run_query(
        &self,
        query: &Arc<A::Query>,
        mut slot: Slot,
    ) -> Result<(Poll<A::Answer>, NextChange), Failure> {
        let Opened { mut view, version, change, is_inline } = self.open_view().await?;
        let abandoned = InterruptOnDrop::default();
        D::set_interrupt(&mut view, &abandoned.interrupt());
        let turn = slot.turn.take();
        let query = Arc::clone(query);
        let run = move || {
            let read = |db: &D::Reader| match A::query(db, &query, version) {
                Err(Abort::Outdated(reason)) => Err(Failure::Outdated { version, reason }),
                answer => Ok(answer.map_err(query_error::<D>)?),
            };
            let answer = catch_panic(|| D::read(&view, read));
            drop((view, slot));
            answer.unwrap_or(Err(Failure::Final(ReadError::Panicked.into())))
        };
        let answer = if is_inline {
            run()
        } else {
            let mut running = pin!(spawn_blocking(run));
            let early = match turn {
                Some(_turn) => timeout(TURN_TIME, &mut running).await.ok(),
                None => None,
            };
            let joined = if let Some(joined) = early { joined } else { running.await };
            joined.map_err(|_| QueryError::from(ReadError::Stopped(self.fault())))?
        };
        if let Err(Failure::Final(
            QueryError::Database(_) | QueryError::Read(ReadError::Panicked),
        )) = answer
        {
            self.suspect_corruption().await;
        }
        Ok((answer?, change))
    }

    async fn open_view(&self) -> Result<Opened<D::View>, QueryError> {
        let id = self.identity().id;
        self.read_stale(move |machine| {
            if machine.membership.has_removed(id) {
                return Err(ReadError::Rejected(Rejection::Stopped).into());
            }
            Ok(Opened {
                view: machine.view().map_err(|error| QueryError::Database(Arc::new(error)))?,
                version: machine.cluster_version(),
                change: machine.changes.subscribe(),
                is_inline: machine.inspector.is_inline,
            })
        })
        .await?
    }

    /// The error of a query is no proof, because its view may precede a repair.
    async fn suspect_corruption(&self) {
        let verify = |machine: Result<&Persistent<A, D>, ReadError>| {
            if let Ok(machine) = machine
                && machine.status().corruption.is_none()
            {
                machine.inspector.suspect(machine.database.verifier());
            }
        };
        self.send(Request::ReadStale(Box::new(verify))).await;
    }
}

fn query_error<D: Database>(abort: Abort<D::Error>) -> QueryError {
    let class = match abort {
        Abort::Invalid(reason) | Abort::Outdated(reason) | Abort::Input { reason, .. } => {
            ErrorClass::Command(reason)
        }
        Abort::Other(error) => error.classify::<D>(),
        Abort::Database(error) => D::classify_query(error),
    };
    match class {
        ErrorClass::Command(reason) => QueryError::Aborted(reason),
        ErrorClass::Node(error) => QueryError::Database(Arc::new(error)),
    }
}
