//! Runs a query once, on a view of the database.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::timeout,
};

use super::{
    Failure,
    changes::{Dependency, Rerun, TURN_TIME},
};
use crate::{
    Raft, ReadError, Rejection,
    db::{
        Abort, Database, ErrorClass, Interrupt, Persistent, QueryError, Transactional,
        control::Shared, error::catch_panic, interrupt::InterruptOnDrop,
    },
    runtime::request::Request,
};

/// How long a remote query waits for a thread before its client tries another server.
pub(super) const THREAD_TIMEOUT: Duration = Duration::from_secs(1);

const BUSY: QueryError = QueryError::Read(ReadError::Rejected(Rejection::Busy));

/// How a run waits for its thread.
pub(super) struct Start {
    /// Whether it waits for at most [`THREAD_TIMEOUT`].
    pub(super) is_remote: bool,
    pub(super) rerun: Option<Rerun>,
}

pub(super) struct Run<T> {
    pub(super) answer: Poll<T>,
    /// It has tables only if the answer is pending.
    pub(super) dependency: Dependency,
}

struct Opened<V> {
    view: V,
    version: u32,
    /// See [`Dependency::seen`].
    seen: u64,
    /// Set if the state machine has opened the view.
    _reserved: Option<OwnedSemaphorePermit>,
}

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    pub(super) async fn run_query(
        &self,
        shared: &Arc<Shared>,
        query: &Arc<A::Query>,
        mut start: Start,
    ) -> Result<Run<A::Answer>, Failure> {
        let mut is_direct = shared.queries.views.is_granted();
        let result = loop {
            let opened = if is_direct {
                None
            } else {
                Some(Box::pin(self.request_view(shared, start.is_remote)).await?)
            };
            match self.run_on_thread(shared, query, opened, &mut start).await? {
                Some(result) => break result,
                None => is_direct = false,
            }
        };
        if let Err(Failure::Final(
            QueryError::Database(_) | QueryError::Read(ReadError::Panicked),
        )) = result
        {
            self.suspect_corruption().await;
        }
        result
    }

    /// Returns `None` if nothing was `opened`, and the thread could not open a view either.
    async fn run_on_thread(
        &self,
        shared: &Arc<Shared>,
        query: &Arc<A::Query>,
        opened: Option<Opened<D::View>>,
        start: &mut Start,
    ) -> Result<Option<Result<Run<A::Answer>, Failure>>, QueryError> {
        let abandoned = InterruptOnDrop::default();
        let has_started = Arc::new(AtomicBool::new(false));
        let (reply, result) = oneshot::channel();
        let job = {
            let shared = Arc::clone(shared);
            let query = Arc::clone(query);
            let interrupt = abandoned.interrupt();
            let has_started = Arc::clone(&has_started);
            let slot = start.rerun.as_ref().map(|rerun| Arc::clone(&rerun.slot));
            move || {
                has_started.store(true, Relaxed);
                let opened = opened.or_else(|| open_directly::<D>(&shared));
                let result = opened.map(|opened| evaluate::<A, D>(opened, &query, &interrupt));
                drop(slot);
                drop(reply.send(result)); // the caller may have been cancelled
            }
        };
        shared.queries.threads.submit(abandoned.interrupt(), Box::new(job));
        let mut result = pin!(result);
        let mut early = None;
        if let Some(_turn) = start.rerun.as_mut().and_then(|rerun| rerun.turn.take()) {
            early = timeout(TURN_TIME, &mut result).await.ok();
        }
        if early.is_none() && start.is_remote {
            early = timeout(THREAD_TIMEOUT, &mut result).await.ok();
            if early.is_none() && !has_started.load(Relaxed) {
                return Err(BUSY);
            }
        }
        let received = if let Some(received) = early { received } else { result.await };
        received.map_err(|_| ReadError::Stopped(self.fault()).into())
    }

    async fn request_view(
        &self,
        shared: &Shared,
        is_remote: bool,
    ) -> Result<Opened<D::View>, QueryError> {
        let reserve = shared.queries.views.reserve();
        let reserved = if is_remote {
            timeout(THREAD_TIMEOUT, reserve).await.map_err(|_| BUSY)?
        } else {
            reserve.await
        };
        let id = self.identity().id;
        let opened = self.read_stale(move |machine| {
            if machine.membership.has_removed(id) {
                return Err(ReadError::Rejected(Rejection::Stopped).into());
            }
            let queries = &machine.shared.queries;
            let seen = queries.changes.count();
            let view = machine.view().map_err(|error| QueryError::Database(Arc::new(error)))?;
            let version = machine.cluster_version();
            if machine.shared.is_intact() {
                queries.views.grant(&machine.database, version);
            }
            Ok::<_, QueryError>(Opened { view, version, seen, _reserved: None })
        });
        Ok(Opened { _reserved: Some(reserved), ..opened.await?? })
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

fn open_directly<D: Database>(shared: &Shared) -> Option<Opened<D::View>> {
    let seen = shared.queries.changes.count();
    let (view, version) = shared.is_intact().then(|| shared.queries.views.open::<D>())??;
    Some(Opened { view, version, seen, _reserved: None })
}

fn evaluate<A: Transactional<D>, D: Database>(
    mut opened: Opened<D::View>,
    query: &A::Query,
    interrupt: &Interrupt,
) -> Result<Run<A::Answer>, Failure> {
    D::set_interrupt(&mut opened.view, interrupt);
    let Opened { ref view, version, seen, .. } = opened;
    let run = || {
        let answer = D::read(view, |db| match A::query(db, query, version) {
            Err(Abort::Outdated(reason)) => Err(Failure::Outdated { version, reason }),
            answer => Ok(answer.map_err(query_error::<D>)?),
        })?;
        let tables = if answer.is_pending() { A::tables_read(view, query) } else { None };
        Ok(Run { answer, dependency: Dependency { seen, tables } })
    };
    catch_panic(run).unwrap_or(Err(Failure::Final(ReadError::Panicked.into())))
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
