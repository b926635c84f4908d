//! Runs the transactions of one node in rounds.
//!
//! A round rehearses all waiting transactions, each on top of the earlier ones, and proposes them in that
//! order. The next round starts once they are applied, so those of one node do not conflict.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use kontiki::{Context, ExecuteError, Raft, Rejection, SessionError, db::Persistent};
use tokio::{
    runtime::Handle,
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

use super::{Body, End, Recording, round};
use crate::{
    Sqlite, lock,
    sql::{
        Error, Extension, Sql, SqlCommand, SqlResponse, migrations::Scripts, rehearsal::Rehearsals,
    },
};

/// How long an entry that is being retried delays the next round.
const ROUND_TIME_MAX: Duration = Duration::from_secs(1);

const ROUND_SIZE_MAX: usize = 1_024;

type Node<E> = Raft<Persistent<Sql<E>, Sqlite>>;

#[derive(Debug)]
pub(in crate::sql) struct Queue {
    rehearsals: Arc<Rehearsals>,
    pub(in crate::sql) scripts: Scripts,
    /// That of the node, because a caller's may end.
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Job>,
    has_task: bool,
    last_round: Duration,
}

#[derive(Debug)]
struct Job {
    body: Body,
    deadline: Instant,
    conflicts: u32,
    /// Whether its last run has logged nothing, and has seen writes that were not committed.
    goes_first: bool,
    reply: oneshot::Sender<Result<Verdict, Error>>,
}

#[derive(Debug)]
pub(super) enum Verdict {
    /// The closure's latest result is that of the transaction.
    Done,
    /// It needs a migration beyond this version.
    Outdated(u32),
}

impl Queue {
    pub(in crate::sql) fn new(rehearsals: Arc<Rehearsals>, scripts: Scripts) -> Self {
        Self { rehearsals, scripts, runtime: Handle::current(), state: Mutex::default() }
    }

    pub(in crate::sql) fn timeout(&self) -> Duration {
        self.rehearsals.timeout
    }

    pub(super) async fn run<E: Extension>(
        self: &Arc<Self>,
        raft: &Node<E>,
        body: Body,
        deadline: Instant,
    ) -> Result<Verdict, Error> {
        let (reply, verdict) = oneshot::channel();
        self.push(raft, Job { body, deadline, conflicts: 0, goes_first: false, reply });
        // Only the end of the runtime drops a job.
        verdict.await.unwrap_or_else(|_| Err(ExecuteError::from(SessionError::Unknown).into()))
    }

    fn push<E: Extension>(self: &Arc<Self>, raft: &Node<E>, job: Job) {
        let mut state = lock(&self.state);
        state.waiting.push(job);
        if !std::mem::replace(&mut state.has_task, true) {
            drop(state);
            self.runtime.spawn(Self::run_rounds(Task(Some(Arc::clone(self))), raft.clone()));
        }
    }

    async fn run_rounds<E: Extension>(mut task: Task, raft: Node<E>) {
        let Some(queue) = task.0.clone() else { return };
        loop {
            if let Some(pause) = queue.pause() {
                sleep(pause).await;
            }
            let Some(jobs) = queue.take() else { break };
            let started = Instant::now();
            queue.run_round(&raft, jobs).await;
            lock(&queue.state).last_round = started.elapsed();
        }
        task.0 = None;
    }

    fn pause(&self) -> Option<Duration> {
        let state = lock(&self.state);
        let own = state.waiting.iter().map(|job| job.conflicts).max()?;
        lock(&self.rehearsals.contention).pause(Instant::now(), own, state.last_round)
    }

    /// Returns the jobs of the next round. After `None`, the task must end.
    fn take(&self) -> Option<Vec<Job>> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let mut jobs = std::mem::take(&mut state.waiting);
        let ended: Vec<_> =
            jobs.extract_if(.., |job| job.deadline <= now || job.reply.is_closed()).collect();
        jobs.sort_by_key(|job| (!job.goes_first, job.deadline));
        state.waiting = jobs.split_off(jobs.len().min(ROUND_SIZE_MAX));
        state.has_task = !jobs.is_empty();
        drop(state);
        for job in ended {
            let busy = ExecuteError::from(SessionError::Rejected(Rejection::Busy));
            let error =
                if job.conflicts == 0 { busy.into() } else { Error::Conflict(job.conflicts) };
            drop(job.reply.send(Err(error)));
        }
        (!jobs.is_empty()).then_some(jobs)
    }

    async fn run_round<E: Extension>(self: &Arc<Self>, raft: &Node<E>, mut jobs: Vec<Job>) {
        let started = Instant::now();
        let limit = self.timeout();
        let deadline = jobs.iter().map(|job| job.deadline).min().unwrap_or_else(Instant::now);
        let bodies = jobs.iter().map(|job| job.body.clone()).collect();
        let queue = Arc::clone(self);
        let rehearsed = raft.on_stage(limit, deadline, move |stage| {
            round::rehearse(stage, bodies, limit, &queue.scripts)
        });
        let mut ends = match rehearsed.await.flatten() {
            Ok(ends) => ends.into_iter(),
            // The others get a round of their own, until their deadline.
            Err(error) => {
                for job in jobs {
                    if job.deadline == deadline {
                        drop(job.reply.send(Err(error.clone().into())));
                    } else {
                        self.push(raft, job);
                    }
                }
                return;
            }
        };
        // A slow closure must not use up the time of those behind it.
        if limit <= started.elapsed() {
            let mut state = lock(&self.state);
            let behind = jobs.iter_mut().skip(ends.len()).chain(&mut state.waiting);
            behind.for_each(|job| job.deadline += limit);
        }
        let mut commits = Vec::new();
        for job in jobs {
            match ends.next() {
                Some(End::Write(recording, context)) => {
                    commits.push(Arc::clone(self).commit(raft.clone(), job, recording, context));
                }
                Some(End::Done) => drop(job.reply.send(Ok(Verdict::Done))),
                Some(End::Outdated(version)) => {
                    drop(job.reply.send(Ok(Verdict::Outdated(version))));
                }
                Some(End::Refused(error)) => drop(job.reply.send(Err(error))),
                Some(End::Conflict) => self.push(raft, Job { goes_first: true, ..job }),
                None => self.push(raft, job),
            }
        }
        if !commits.is_empty() {
            // The first poll of each proposes its entry.
            drop(timeout(ROUND_TIME_MAX, self.runtime.spawn(join_all(commits))).await);
        }
    }

    async fn commit<E: Extension>(
        self: Arc<Self>,
        raft: Node<E>,
        job: Job,
        mut recording: Recording,
        context: Context,
    ) {
        recording.conflicts = job.conflicts;
        // A timeout during the last attempt would leave the outcome unknown.
        let deadline = job.deadline.max(Instant::now() + self.timeout());
        let command = SqlCommand::Transaction(recording);
        let result = match raft.execute_rehearsed(command, &context, deadline).await {
            Ok(SqlResponse::Conflict(conflicts)) => {
                return self.push(&raft, Job { conflicts, goes_first: false, ..job });
            }
            Ok(_) => Ok(Verdict::Done),
            Err(error) => Err(error.into()),
        };
        drop(job.reply.send(result));
    }
}

/// Fails the waiting jobs if their task is dropped with its runtime.
struct Task(Option<Arc<Queue>>);

impl Drop for Task {
    fn drop(&mut self) {
        let state = self.0.as_ref().map(|queue| std::mem::take(&mut *lock(&queue.state)));
        drop(state); // a closure's destructor must not run under the lock
    }
}
