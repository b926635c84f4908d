//! Runs a command on the node that accepts it, and rolls it back. Only what has finished there is logged.
//!
//! Applying cannot have a limit of time or space, because the nodes would reach it at different points.
//! A rehearsal occupies the thread that applies, so it has up to three stages:
//!
//! ```text
//!   brief, with the other waiting commands ─► passed
//!     ├ failed ─► read barrier ─► brief, alone ─► passed or refused
//!     │                             │ slow
//!     └ slow ─► one at a time ◄─────┘
//!                 └► read barrier ─► with the full limit ─► passed or refused
//! ```
//!
//! Each refusal thus rests on current data, and no ordinary command waits for more than one slow one.

mod run;
mod stage;

use std::{
    any::Any,
    collections::VecDeque,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use kontiki_raft::Bytes;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout_at},
};

use self::run::Verdict;
pub use self::stage::Stage;
use super::{
    Abort, Database, Interrupt, Persistent, QueryError, Transactional, interrupt::InterruptOnDrop,
};
use crate::{
    Context, ExecuteError, Raft, ReadError, Rejection, Retry, SessionError,
    api::client_session::RETRY_BACKOFF,
    platform::lock,
    typed::{
        FIRST_VERSION,
        encoding::invalid,
        protocol::{Attempt, Purpose},
        response::Outcome,
    },
};

/// The limit of a brief rehearsal, and the time after which no further one starts before the node applies.
const BRIEF: Duration = Duration::from_millis(100);

/// How long each stage waits for its turn, even after the caller's deadline.
const PATIENCE_MIN: Duration = Duration::from_millis(500);

const BUSY: SessionError = SessionError::Rejected(Rejection::Busy);

/// Decides which commands of one node are rehearsed, and runs them.
#[doc(hidden)] // public for `kontiki-sqlite`
pub trait Rehearser<A: Transactional<D>, D: Database>: Send + Sync {
    /// See [`Transactional::trial_timeout`].
    fn timeout(&self, command: &A::Command) -> Option<Duration> {
        A::trial_timeout(command)
    }

    /// Like [`Transactional::apply`], but it may abort more.
    fn run(
        &self,
        tx: &D::Transaction,
        command: A::Command,
        context: &Context,
    ) -> Result<A::Response, Abort<D::Error, A::Response>> {
        A::apply(tx, command, context)
    }

    /// Returns whether the next command may run on top of the last one, which might never be applied.
    fn has_changed_little(&self) -> bool {
        false
    }

    /// Called after an entry or a snapshot may have changed the schema or the query plans.
    fn on_schema_change(&self) {}

    /// Called with the response of each entry that the application has rejected.
    fn on_rejected(&self, response: &A::Response) {
        let _ = response;
    }
}

impl<A: Transactional<D>, D: Database> Rehearser<A, D> for () {}

/// A [`Rehearser`] whose type needs no bounds.
pub(super) struct AnyRehearser(Box<dyn Any + Send + Sync>);

impl AnyRehearser {
    pub(super) fn new<A: Transactional<D>, D: Database>(
        rehearser: Arc<dyn Rehearser<A, D>>,
    ) -> Self {
        Self(Box::new(rehearser))
    }

    pub(super) fn get<A: Transactional<D>, D: Database>(&self) -> &Arc<dyn Rehearser<A, D>> {
        self.0.downcast_ref().expect("it was created for this application")
    }

    pub(super) fn on_aborted<A: Transactional<D>, D: Database>(
        &self,
        outcome: &Outcome<A::Response>,
    ) {
        if let Outcome::Returned(response) = outcome {
            self.get::<A, D>().on_rejected(response);
        }
    }
}

/// The commands that wait for a node's rehearsals.
#[derive(Default)]
pub(super) struct Queue {
    brief: Mutex<VecDeque<(Candidate, oneshot::Sender<Verdict>)>>,
    /// Held by the caller that has asked the state machine for brief rehearsals.
    brief_turn: tokio::sync::Mutex<()>,
    slow_turn: tokio::sync::Mutex<()>,
}

impl Queue {
    /// Locks the queue of brief rehearsals, and drops those at its front whose callers have left.
    fn lock_brief(&self) -> MutexGuard<'_, VecDeque<(Candidate, oneshot::Sender<Verdict>)>> {
        let mut brief = lock(&self.brief);
        while brief.pop_front_if(|(_, reply)| reply.is_closed()).is_some() {}
        brief
    }
}

/// A log entry that is not yet proposed.
#[derive(Clone)]
struct Candidate {
    entry: Bytes,
    purpose: Purpose,
    timeout: Duration,
    /// Whether a read barrier has passed since it was submitted.
    is_current: bool,
    caller: Interrupt,
    is_running: Arc<AtomicBool>,
}

impl Candidate {
    fn while_running(&self, work: impl FnOnce() -> Verdict) -> Verdict {
        self.is_running.store(true, Relaxed);
        let verdict = work();
        self.is_running.store(false, Relaxed);
        verdict
    }
}

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    /// Returns the entry to propose.
    pub(super) async fn rehearse(&self, attempt: Attempt) -> Result<Vec<u8>, ExecuteError> {
        let Attempt { command, purpose, timeout, deadline } = attempt;
        let is_remote = matches!(purpose, Purpose::Serve(..));
        let caller = InterruptOnDrop::default();
        loop {
            let entry = Bytes::from(self.stamp(command.clone())?);
            let candidate = Candidate {
                entry: entry.clone(),
                purpose,
                timeout,
                is_current: false,
                caller: caller.interrupt(),
                is_running: Arc::default(),
            };
            match self.run_stages(candidate, deadline).await {
                Ok(Verdict::Passed) => return Ok(entry.into()),
                Ok(Verdict::Replaced(refusal)) => return Ok(refusal),
                Ok(Verdict::Outdated(version)) => {
                    self.wait_for_migration(version, deadline).await?;
                }
                // A remote client takes an abort for final, but an earlier attempt may still be applied.
                Ok(Verdict::Aborted(reason)) if is_remote => return Err(refusal(reason)),
                Ok(Verdict::NoSpace | Verdict::Full(_)) if is_remote => {
                    return Err(refusal(NO_SPACE));
                }
                Ok(verdict) => return Err(verdict.into_error(timeout)),
                Err(error) if error.retry() != Retry::Safe => return Err(error),
                Err(error) if deadline <= Instant::now() + RETRY_BACKOFF => return Err(error),
                Err(_) => sleep(RETRY_BACKOFF).await,
            }
        }
    }

    async fn run_stages(
        &self,
        candidate: Candidate,
        deadline: Instant,
    ) -> Result<Verdict, ExecuteError> {
        let current = Candidate { is_current: true, ..candidate.clone() };
        let mut verdict = self.run_briefly(candidate, deadline).await?;
        if !matches!(verdict, Verdict::Passed | Verdict::TimedOut) {
            self.catch_up(deadline).await?;
            verdict = self.run_briefly(current.clone(), deadline).await?;
        }
        if !matches!(verdict, Verdict::TimedOut) {
            return Ok(verdict);
        }
        let shared = self.shared();
        let _turn = within(deadline, shared.rehearsals.slow_turn.lock()).await?;
        self.catch_up(deadline).await?;
        // The deadline of a remote request only covers the wait for its turn.
        let is_remote = matches!(current.purpose, Purpose::Serve(..));
        let run = self.occupy(current.timeout, move |machine| machine.rehearse_slow(&current));
        if is_remote { run.await } else { within(deadline, run).await? }
    }

    async fn run_briefly(
        &self,
        candidate: Candidate,
        deadline: Instant,
    ) -> Result<Verdict, ExecuteError> {
        let shared = self.shared();
        let queue = &shared.rehearsals;
        let is_remote = matches!(candidate.purpose, Purpose::Serve(..));
        let is_running = Arc::clone(&candidate.is_running);
        let (reply, mut verdict) = oneshot::channel();
        queue.lock_brief().push_back((candidate, reply));
        let mut served = pin!(async {
            loop {
                let _turn = tokio::select! {
                    biased;
                    verdict = &mut verdict => return verdict.map_err(|_| BUSY.into()),
                    turn = queue.brief_turn.lock() => turn,
                };
                self.read_stale(Persistent::rehearse_brief).await.map_err(unsent)?;
            }
        });
        loop {
            let result = within(deadline, &mut served).await;
            // Decoding and the application's code cannot be interrupted, so a retry would be as slow.
            if result.is_ok() || !(is_remote && is_running.load(Relaxed)) {
                return result?;
            }
        }
    }

    async fn catch_up(&self, deadline: Instant) -> Result<(), ExecuteError> {
        self.prepare_query(FIRST_VERSION, deadline).await.map_err(unsent)
    }

    /// Runs `work`, which repeats a command at most twice within `timeout`, in place of applying.
    async fn occupy<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce(&Persistent<A, D>) -> T + Send + 'static,
    ) -> Result<T, ExecuteError> {
        let run = self.read_stale(move |machine| {
            let _excused = machine.shared.excuse.begin(timeout.saturating_mul(2));
            work(machine)
        });
        run.await.map_err(unsent)
    }

    /// Waits until the cluster has left `version`.
    #[doc(hidden)] // public for `kontiki-sqlite`
    pub async fn wait_for_migration(
        &self,
        version: u32,
        deadline: Instant,
    ) -> Result<(), ExecuteError> {
        let next = version.saturating_add(1);
        tokio::select! {
            biased;
            result = self.wait_until_admitted(deadline, |current| current.check_version(next)) => result,
            failure = self.failed_migration() => Err(ExecuteError::Migration(failure)),
        }
    }
}

const NO_SPACE: &str = "it would not fit on the disk of the node that has rehearsed it";

impl Verdict {
    /// Describes a refusal to a caller that has made no earlier attempt.
    fn into_error(self, timeout: Duration) -> ExecuteError {
        match self {
            Self::Aborted(reason) => ExecuteError::Aborted(reason),
            Self::TimedOut => refusal(format!(
                "it did not finish within {timeout:?} when it was rehearsed, and would block every \
                 node; check that it ends, split it, or raise the limit (`write_timeout` of a `Db`)"
            )),
            Self::NoSpace | Self::Full(_) => SessionError::Rejected(Rejection::NoSpace).into(),
            Self::Failed(reason) => refusal(format!("it failed when it was rehearsed: {reason}")),
            Self::Unavailable(why) => SessionError::Rejected(why).into(),
            Self::Passed | Self::Replaced(_) | Self::Rejected(_) | Self::Outdated(_) => BUSY.into(),
        }
    }
}

fn refusal(reason: impl Into<String>) -> ExecuteError {
    ExecuteError::Invalid(Arc::new(invalid(reason.into())))
}

async fn within<T>(deadline: Instant, work: impl Future<Output = T>) -> Result<T, SessionError> {
    timeout_at(deadline.max(Instant::now() + PATIENCE_MIN), work).await.map_err(|_| BUSY)
}

/// Converts the error of a read that precedes a proposal.
fn unsent(error: impl Into<QueryError>) -> ExecuteError {
    let why = match error.into() {
        QueryError::Read(ReadError::Rejected(why)) => why,
        QueryError::Read(ReadError::Stopped(_)) => Rejection::Stopped,
        _ => Rejection::NoQuorum,
    };
    SessionError::Rejected(why).into()
}
