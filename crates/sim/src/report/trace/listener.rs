//! Who is told of a run while it happens. Traces and pictures of runs are listeners.

use std::{
    cell::{Cell, RefCell},
    fmt,
    rc::Rc,
    time::Duration,
};

use kontiki_raft::{Recovered, WriteBatch};

use super::{Note, line};

/// Which run it is that one is told of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunName {
    /// The scenario, or the file that it was read from.
    pub name: String,
    /// The seed.
    pub seed: u64,
    /// How many nodes it begins with.
    pub nodes: u64,
    /// The command that runs it once more.
    pub replay: String,
}

/// Something that happened in a world. [`Display`](fmt::Display) puts it into a line.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    pub(super) at: Duration,
    pub(super) note: &'a Note,
    pub(super) detail: Detail<'a>,
}

/// What belongs to an event and has no place in a line.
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

/// Is told of runs, one after the other.
pub trait Listener {
    /// A run begins.
    fn begin(&mut self, run: &RunName);
    /// Something has happened in it.
    fn event(&mut self, event: &Event<'_>);
    /// It is over, and this is what went wrong, if anything did.
    fn end(&mut self, at: Duration, failure: Option<&str>);
}

/// Listeners that are told the same.
#[derive(Clone, Default)]
pub struct Listeners {
    all: Vec<Rc<RefCell<dyn Listener>>>,
    /// When the last event was. `None` between runs.
    last: Rc<Cell<Option<Duration>>>,
}

impl fmt::Debug for Listeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listeners").field("count", &self.all.len()).finish_non_exhaustive()
    }
}

impl Listeners {
    /// One more. The caller keeps it, too, to ask what became of it.
    pub fn add(&mut self, listener: Rc<RefCell<dyn Listener>>) {
        self.all.push(listener);
    }

    /// Whether nobody listens.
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

    /// Each run ends once, also if it is a panic that has ended it, and was caught later.
    fn end(&self, failure: Option<&str>) {
        let Some(at) = self.last.take() else { return };
        for listener in &self.all {
            // One that has panicked itself is told nothing more.
            if let Ok(mut listener) = listener.try_borrow_mut() {
                listener.end(at, failure);
            }
        }
    }
}

thread_local! {
    /// Those who are told of the run on this thread.
    static CURRENT: RefCell<Option<Listeners>> = const { RefCell::new(None) };
}

/// Tells of a run from its beginning to its end. `failure` says what went wrong in it.
pub(crate) fn tell_run<T>(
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

/// From now on a panic inside of a run is told to those who listen to it, before it ends the
/// process.
pub fn fail_on_panic() {
    let former = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        former(panic);
        let what = panic.payload_as_str().unwrap_or("a panic without words");
        let place = panic.location().map(|place| format!(" ({place})")).unwrap_or_default();
        CURRENT.with(|current| {
            if let Ok(Some(listeners)) = current.try_borrow().as_deref() {
                listeners.end(Some(&format!("{what}{place}")));
            }
        });
    }));
}

/// Puts runs into lines for a person.
pub struct TextTrace<F>(F);

impl<F> fmt::Debug for TextTrace<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextTrace").finish_non_exhaustive()
    }
}

impl<F: FnMut(&str)> TextTrace<F> {
    /// `tell` gets each line.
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
