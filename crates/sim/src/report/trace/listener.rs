//! Observers of a run, such as trace writers and diagrams.

use std::{
    cell::{Cell, RefCell},
    fmt,
    rc::Rc,
    time::Duration,
};

use kontiki_raft::{Recovered, WriteBatch};

use super::{Note, line};

/// Identifies a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunName {
    /// The name of the scenario or scenario file.
    pub name: String,
    /// The seed.
    pub seed: u64,
    /// The initial number of nodes.
    pub nodes: u64,
    /// The command that replays the run.
    pub replay: String,
}

/// An event of a run. [`Display`](fmt::Display) formats it as one line.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    pub(super) at: Duration,
    pub(super) note: &'a Note,
    pub(super) detail: Detail<'a>,
}

/// Event data that does not fit on one line.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Detail<'a> {
    None,
    Write(&'a WriteBatch),
    Open(&'a Recovered),
}

impl fmt::Display for Event<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&line(self.at, self.note))
    }
}

/// Observes a sequence of runs.
pub trait Listener {
    /// Called when a run starts.
    fn begin(&mut self, run: &RunName);
    /// Called for each event.
    fn event(&mut self, event: &Event<'_>);
    /// Called when the run ends, with its failure, if any.
    fn end(&mut self, at: Duration, failure: Option<&str>);
}

/// A group of listeners that receive the same events.
#[derive(Clone, Default)]
pub struct Listeners {
    all: Vec<Rc<RefCell<dyn Listener>>>,
    /// The time of the last event, or `None` between runs.
    last: Rc<Cell<Option<Duration>>>,
}

impl fmt::Debug for Listeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listeners").field("count", &self.all.len()).finish_non_exhaustive()
    }
}

impl Listeners {
    /// Adds a listener. The caller can keep a reference to collect its result.
    pub fn add(&mut self, listener: Rc<RefCell<dyn Listener>>) {
        self.all.push(listener);
    }

    /// Whether there are no listeners.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn event(&self, event: &Event<'_>) {
        self.last.set(Some(event.at));
        self.all.iter().for_each(|listener| listener.borrow_mut().event(event));
    }

    fn begin(&self, run: &RunName) {
        self.last.set(Some(Duration::ZERO));
        self.all.iter().for_each(|listener| listener.borrow_mut().begin(run));
    }

    /// Ends a run only once, even if a panic has already ended it.
    fn end(&self, failure: Option<&str>) {
        let Some(at) = self.last.take() else { return };
        for listener in &self.all {
            // Skip a listener that has panicked.
            if let Ok(mut listener) = listener.try_borrow_mut() {
                listener.end(at, failure);
            }
        }
    }
}

thread_local! {
    /// The listeners of the run on this thread.
    static CURRENT: RefCell<Option<Listeners>> = const { RefCell::new(None) };
}

/// Reports a run from start to end. `failure` extracts its failure.
pub(crate) fn report_run<T>(
    listeners: &Listeners,
    run: &RunName,
    play: impl FnOnce() -> T,
    failure: impl FnOnce(&T) -> Option<String>,
) -> T {
    listeners.begin(run);
    CURRENT.set(Some(listeners.clone()));
    let result = play();
    CURRENT.set(None);
    listeners.end(failure(&result).as_deref());
    result
}

/// Installs a panic hook that reports a panic to the current run's listeners.
pub fn fail_on_panic() {
    let former = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        former(panic);
        let what = panic.payload_as_str().unwrap_or("panic without a message");
        let place = panic.location().map(|place| format!(" ({place})")).unwrap_or_default();
        CURRENT.with(|current| {
            if let Ok(Some(listeners)) = current.try_borrow().as_deref() {
                listeners.end(Some(&format!("{what}{place}")));
            }
        });
    }));
}

/// Formats runs as readable text.
pub struct TextTrace<F>(F);

impl<F> fmt::Debug for TextTrace<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextTrace").finish_non_exhaustive()
    }
}

impl<F: FnMut(&str)> TextTrace<F> {
    /// Creates a listener that calls `tell` with each line.
    pub const fn new(tell: F) -> Self {
        Self(tell)
    }
}

impl<F: FnMut(&str)> Listener for TextTrace<F> {
    fn begin(&mut self, run: &RunName) {
        (self.0)(&format!("{}, {} servers, seed {}", run.name, run.nodes, run.seed));
    }

    fn event(&mut self, event: &Event<'_>) {
        (self.0)(&event.to_string());
    }

    fn end(&mut self, _: Duration, failure: Option<&str>) {
        (self.0)(&match failure {
            None => "passed\n".to_owned(),
            Some(what) => format!("failed: {what}\n"),
        });
    }
}
