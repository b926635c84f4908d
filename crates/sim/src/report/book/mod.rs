//! The runs of the book *Raft in an evening*. Each chapter runs the real code on a small cluster.
//!
//! A chapter is a script whose remarks appear in the trace at the events that they explain. The
//! first seed that produces the scripted events is used. When the protocol changes, a chapter
//! therefore either stays accurate or fails.

mod agreement;
mod elections;
mod figure;
mod replay;
mod servers;
mod stage;

use std::{cell::RefCell, fmt, rc::Rc, time::Duration};

pub use figure::{FIGURES, Figure};
pub use replay::{Moment, Server, moments};

use crate::{
    report::trace::{
        Event, Failure, JsonLines, Listener, Listeners, Recorder, RunName, report_run,
    },
    world::Setup,
};
use stage::{Stage, Stop, Told};

/// The maximum number of seeds tried for a chapter.
const SEEDS_MAX: u64 = 2_000;

/// A chapter with a trace.
#[derive(Clone, Copy, Debug)]
pub struct Chapter {
    /// The name of its files.
    pub name: &'static str,
    /// The runs that it shows, one after the other.
    pub runs: &'static [Story],
}

/// A run with remarks.
#[derive(Clone, Copy)]
pub struct Story {
    /// Its title in the page.
    pub title: &'static str,
    /// How many servers there are at the beginning.
    pub nodes: u64,
    /// Each message carries one entry, and the next follows when it is answered.
    is_stepwise: bool,
    play: fn(&mut Stage) -> Told,
}

impl fmt::Debug for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Story").field("title", &self.title).finish_non_exhaustive()
    }
}

const fn story(title: &'static str, nodes: u64, play: fn(&mut Stage) -> Told) -> Story {
    Story { title, nodes, is_stepwise: false, play }
}

const fn stepwise(story: Story) -> Story {
    Story { is_stepwise: true, ..story }
}

/// The chapters in their order.
pub const CHAPTERS: [Chapter; 8] = [
    Chapter { name: "election", runs: &[story("An election", 3, elections::election)] },
    Chapter { name: "split-vote", runs: &[story("A split vote", 5, elections::split_vote)] },
    Chapter { name: "replication", runs: &[story("A write", 3, agreement::replication)] },
    Chapter { name: "repair", runs: &[story("Logs that differ", 7, agreement::repair)] },
    Chapter {
        name: "counting",
        runs: &[
            stepwise(story("On a majority, and replaced", 5, agreement::old_entry_is_replaced)),
            stepwise(story("Committed by a newer entry", 5, agreement::old_entry_is_committed)),
        ],
    },
    Chapter { name: "partition", runs: &[story("A partition", 5, elections::partition)] },
    Chapter { name: "members", runs: &[story("A change of members", 3, servers::members)] },
    Chapter { name: "damage", runs: &[story("A damaged log", 3, servers::damage)] },
];

/// The chapter of this name.
#[must_use]
pub fn chapter_named(name: &str) -> Option<&'static Chapter> {
    CHAPTERS.iter().find(|chapter| chapter.name == name)
}

impl Chapter {
    /// Plays its runs and reports each event to the listeners.
    ///
    /// # Errors
    ///
    /// When an invariant breaks, after the listeners were told so; or when its story does not
    /// happen under any seed.
    pub fn play(&self, listeners: &Listeners) -> Result<(), Failure> {
        self.runs.iter().try_for_each(|story| self.play_one(story, listeners))
    }

    /// As [`play`](Self::play), and returns the trace of each run.
    ///
    /// # Errors
    ///
    /// As [`play`](Self::play).
    pub fn traces(&self) -> Result<Vec<String>, Failure> {
        self.runs
            .iter()
            .map(|story| {
                let trace = Rc::new(RefCell::new(Text::default()));
                let mut listeners = Listeners::default();
                listeners.add(Rc::clone(&trace) as Rc<RefCell<dyn Listener>>);
                self.play_one(story, &listeners)?;
                let text = std::mem::take(&mut trace.borrow_mut().0.text);
                Ok(text)
            })
            .collect()
    }

    fn play_one(&self, story: &Story, listeners: &Listeners) -> Result<(), Failure> {
        let mut missed = String::new();
        let seed = (1..=SEEDS_MAX).find(|&seed| {
            match play(story, seed, Recorder::default()) {
                Err(Stop::OtherStory(what)) => {
                    missed = what;
                    false
                }
                // A run that violates an invariant must be shown.
                Ok(()) | Err(Stop::Violation(_)) => true,
            }
        });
        let Some(seed) = seed else {
            let what = format!("{} does not happen: {missed}", story.title);
            return Err(Failure { what, at: Duration::ZERO, events: Vec::new() });
        };
        let replay = format!("cargo run -p kontiki-sim --example book -- {}", self.name);
        let run = RunName { name: story.title.to_owned(), seed, nodes: story.nodes, replay };
        let broken = |told: &Told| match told {
            Err(Stop::Violation(failure)) => Some(failure.what.clone()),
            Ok(()) | Err(Stop::OtherStory(_)) => None,
        };
        let recorder = Recorder::telling(listeners.clone());
        match report_run(listeners, &run, || play(story, seed, recorder), broken) {
            Err(Stop::Violation(failure)) => Err(*failure),
            Ok(()) | Err(Stop::OtherStory(_)) => Ok(()),
        }
    }
}

fn play(story: &Story, seed: u64, recorder: Recorder) -> Told {
    let mut setup = Setup::new(seed, story.nodes);
    if story.is_stepwise {
        setup.config.append_bytes_max = 1;
        setup.config.inflight_messages_max = 1;
    }
    (story.play)(&mut Stage::new(setup, recorder))
}

/// Keeps a trace in memory.
#[derive(Debug, Default)]
struct Text(JsonLines);

impl Listener for Text {
    fn begin(&mut self, run: &RunName) {
        self.0.begin(run);
    }

    fn event(&mut self, event: &Event<'_>) {
        self.0.event(event);
    }

    fn end(&mut self, at: Duration, failure: Option<&str>) {
        self.0.end(at, failure);
    }
}
