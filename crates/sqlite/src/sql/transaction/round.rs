//! Rehearses the closures of one round on a thread of their own, while the state machine's thread waits.

use std::{
    cell::RefCell,
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use kontiki::{
    Context, ExecuteError,
    db::{Database as _, ErrorClass, Interrupt, Stage, Step, Transactional, panic_message},
};

use super::{Recording, State, Transaction, recording::key_of};
use crate::{
    Sqlite,
    errors::to_io,
    lock,
    sql::{Error, migrations::Scripts, rehearsal::SHARED_CHANGES_MAX},
    understudy::Understudy,
};

/// No closure starts after this time, so that the node can apply.
const ROUND_TIME: Duration = Duration::from_millis(100);

/// How often the waiting thread checks the interrupt. A closure has this long to notice it.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const SAVE: &str = "SAVEPOINT closure /* kontiki */";
pub(super) const UNDO: &str = "ROLLBACK TO closure /* kontiki */";
pub(super) const RELEASE: &str = "RELEASE closure /* kontiki */";

/// The closure of a transaction. It returns whether to commit.
#[derive(Clone)]
pub(super) struct Body(Arc<Mutex<BodyFn>>);

type BodyFn = dyn FnMut(&Transaction) -> bool + Send;

impl Body {
    pub(super) fn new(body: impl FnMut(&Transaction) -> bool + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Body")
    }
}

/// What follows from one run of a closure.
#[derive(Debug)]
pub(super) enum End {
    /// Propose this, after the earlier ones of the round.
    Write(Recording, Context),
    /// It logs nothing, and has seen only committed data.
    Done,
    /// It logs nothing, and has seen a write of the round.
    Conflict,
    /// It needs a migration beyond this version.
    Outdated(u32),
    Refused(Error),
}

/// One run of a closure.
struct Run {
    state: State,
    context: Context,
    interrupt: Interrupt,
    /// Whether the closure has succeeded, or why the transaction is aborted anyway.
    result: Result<bool, Error>,
    /// Whether it has run on top of writes that are not committed.
    is_speculative: bool,
}

#[derive(Default)]
struct Progress {
    runs: Vec<Run>,
    running: Option<Interrupt>,
}

/// Returns the ends of the first few `bodies`, and at least one.
pub(super) fn rehearse<A: Transactional<Sqlite>>(
    stage: &Stage<'_, A, Sqlite>,
    bodies: Vec<Body>,
    timeout: Duration,
    scripts: &Scripts,
) -> Result<Vec<End>, ExecuteError> {
    let database = stage.database()?;
    let interrupt = stage.interrupt();
    let refusal =
        |error: io::Error, interrupt: &Interrupt| stage.refusal(error, interrupt, timeout);
    let start = || {
        let stamped = bodies.into_iter().map(|body| Ok((body, stage.context()?)));
        let jobs = stamped.collect::<io::Result<_>>()?;
        supervise(&database.understudy()?, jobs, &interrupt, timeout)
    };
    let Progress { runs, running } = start().map_err(|error| refusal(error, &interrupt))?;
    let limit = interrupt.with_timeout(timeout);
    let end = |run: Run| {
        let Run { state, context, interrupt, result, is_speculative } = run;
        let is_outdated = (state.is_outdated && stage.has_pending_migration())
            || state.missing_fields.iter().any(|field| scripts.may_add(context.version, field));
        match (state.failure, result) {
            (Some(error), _) => End::Refused(refusal(error, &interrupt).into()),
            _ if is_outdated => End::Outdated(context.version),
            (_, Ok(true)) if state.has_written => End::Write(state.recording, context),
            _ if is_speculative && !holds(database, &state.recording, &context, &limit) => {
                End::Conflict
            }
            (_, result) => result.map_or_else(End::Refused, |_| End::Done),
        }
    };
    let stuck = running.map(|interrupt| {
        tracing::warn!("the closure of a transaction has not returned; its thread keeps running");
        End::Refused(refusal(io::Error::other("it was interrupted"), &interrupt).into())
    });
    Ok(runs.into_iter().map(end).chain(stuck).collect())
}

/// Runs the closures on a new thread, and leaves it behind if one ignores its interrupt.
fn supervise(
    understudy: &Understudy,
    jobs: Vec<(Body, Context)>,
    interrupt: &Interrupt,
    timeout: Duration,
) -> io::Result<Progress> {
    let progress = Arc::new(Mutex::new(Progress::default()));
    let (reply, ended) = mpsc::channel();
    let shared = (understudy.clone(), interrupt.clone(), Arc::clone(&progress));
    thread::Builder::new().name("kontiki-transaction".to_owned()).spawn(move || {
        let (understudy, interrupt, progress) = shared;
        drop(reply.send(run_all(&understudy, jobs, &interrupt, timeout, &progress)));
    })?;
    let mut was_interrupted = false;
    let result = loop {
        match ended.recv_timeout(CHECK_INTERVAL) {
            Ok(result) => break result,
            Err(RecvTimeoutError::Disconnected) => {
                break Err(io::Error::other("SQLite has panicked"));
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
        let is_interrupted = lock(&progress).running.as_ref().is_some_and(Interrupt::is_set);
        if std::mem::replace(&mut was_interrupted, is_interrupted) && is_interrupted {
            break Err(io::Error::other("the transaction was interrupted"));
        }
    };
    understudy.end(result.is_ok());
    let progress = std::mem::take(&mut *lock(&progress));
    let has_end = !progress.runs.is_empty() || progress.running.is_some();
    if has_end { Ok(progress) } else { result.map(|()| progress) }
}

fn run_all(
    understudy: &Understudy,
    jobs: Vec<(Body, Context)>,
    interrupt: &Interrupt,
    timeout: Duration,
    progress: &Mutex<Progress>,
) -> io::Result<()> {
    let size_before = understudy.with(|database| database.writer()?.begin_rehearsal())?;
    let until = Instant::now() + ROUND_TIME;
    let mut is_speculative = false;
    for (body, context) in jobs {
        let interrupt = interrupt.with_timeout(timeout);
        understudy.with(|database| begin(database, &context, &interrupt))?;
        lock(progress).running = Some(interrupt.clone());
        let state = State::new(key_of(&context));
        let tx =
            Transaction { database: understudy.clone(), interrupt, state: RefCell::new(state) };
        // The outer one finds the panics of SQL functions, which the closure sees only as errors.
        let returned = Sqlite::watch_panics(|| {
            let returned = catch_unwind(AssertUnwindSafe(|| lock(&body.0)(&tx)));
            returned.map_err(|panic| panic_message(&*panic).to_owned())
        });
        let result = returned.flatten().map_err(Error::Panicked);
        let Transaction { interrupt, state, .. } = tx;
        let mut run = Run { state: state.into_inner(), context, interrupt, result, is_speculative };
        let finished = understudy.with(|database| finish(database, &mut run, size_before));
        let can_continue = finished.unwrap_or_else(|error| {
            run.state.failure.get_or_insert(error);
            false
        });
        is_speculative |= run.commits();
        let mut progress = lock(progress);
        progress.running = None;
        progress.runs.push(run);
        if !can_continue || until <= Instant::now() {
            break;
        }
    }
    Ok(())
}

impl Run {
    fn commits(&self) -> bool {
        matches!(self.result, Ok(true)) && self.state.has_written
    }
}

fn begin(database: &Sqlite, context: &Context, interrupt: &Interrupt) -> io::Result<()> {
    let writer = database.writer()?;
    database.begin_step(writer.connection(), Step::Command, interrupt)?;
    database.set_context(context);
    writer.execute(SAVE)
}

/// Checks a closure's changes as a command's, and keeps or undoes them. Returns whether another closure
/// can run in the same transaction.
fn finish(database: &Sqlite, run: &mut Run, size_before: u64) -> io::Result<bool> {
    run.interrupt.check()?;
    if run.state.failure.is_some() {
        return Ok(false);
    }
    let writer = database.writer()?;
    match database.check(writer.connection(), None).map_err(Sqlite::classify) {
        Err(ErrorClass::Node(error)) => return Err(error),
        Err(ErrorClass::Command(reason)) if matches!(run.result, Ok(true)) => {
            run.result = Err(Error::Aborted(reason));
        }
        _ => {}
    }
    if let Some(reason) = run.state.abort.take().filter(|_| run.commits()) {
        run.result = Err(Error::Aborted(reason));
    }
    // A conflict clause can roll back the whole transaction.
    if writer.connection().is_autocommit() {
        return Ok(false);
    }
    if run.commits() {
        writer.check_space(size_before)?;
    } else {
        writer.execute(UNDO)?;
    }
    writer.execute(RELEASE)?;
    let has_changed_little = !run.commits() || run.state.changes <= SHARED_CHANGES_MAX;
    Ok(has_changed_little && !database.needs_commit() && !run.state.is_outdated)
}

/// Whether the committed data gives each statement its recorded result.
fn holds(
    database: &Sqlite,
    recording: &Recording,
    context: &Context,
    interrupt: &Interrupt,
) -> bool {
    let mut is_equal = false;
    let replayed = database.rehearse(|tx| {
        database.begin_step(tx, Step::Command, interrupt)?;
        database.set_context(context);
        is_equal = recording.replay(tx, context).map_err(to_io)?;
        Ok(())
    });
    replayed.is_ok() && is_equal
}
