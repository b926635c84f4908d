//! The simulation runs shown in the *Learning Raft* chapters of the manual.
//!
//! Each chapter is a script that runs the real code on a small cluster and adds annotations to the
//! trace. It uses the first seed that produces the scripted events. After a protocol change, a
//! chapter therefore either remains accurate or fails.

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
    report::trace::{Failure, JsonLines, Listener, Listeners, Recorder, RunName, report_run},
    world::Setup,
};
use stage::{ScriptResult, Stage, Stop};

/// The maximum number of seeds tried for a chapter.
const SEEDS_MAX: u64 = 2_000;

/// A Learning Raft chapter and its simulation runs.
#[derive(Clone, Copy, Debug)]
pub struct Chapter {
    /// The base name of the chapter's Markdown and HTML files.
    pub name: &'static str,
    /// The chapter's runs, in order.
    pub runs: &'static [Story],
}

/// A scripted simulation run with annotations.
#[derive(Clone, Copy)]
pub struct Story {
    /// The title shown in the trace viewer.
    pub title: &'static str,
    /// The initial number of nodes.
    pub nodes: u64,
    /// Each message carries one entry, and the next is sent only after the response.
    is_stepwise: bool,
    play: fn(&mut Stage) -> ScriptResult,
}

impl fmt::Debug for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Story").field("title", &self.title).finish_non_exhaustive()
    }
}

const fn story(title: &'static str, nodes: u64, play: fn(&mut Stage) -> ScriptResult) -> Story {
    Story { title, nodes, is_stepwise: false, play }
}

const fn stepwise(story: Story) -> Story {
    Story { is_stepwise: true, ..story }
}

/// All chapters, in reading order.
pub const CHAPTERS: [Chapter; 8] = [
    Chapter { name: "election", runs: &[story("Leader election", 3, elections::election)] },
    Chapter { name: "split-vote", runs: &[story("Split votes", 5, elections::split_vote)] },
    Chapter { name: "replication", runs: &[story("Log replication", 3, agreement::replication)] },
    Chapter { name: "repair", runs: &[story("Log repair", 7, agreement::repair)] },
    Chapter {
        name: "counting",
        runs: &[
            stepwise(story("An old entry is overwritten", 5, agreement::old_entry_is_replaced)),
            stepwise(story("An old entry is committed", 5, agreement::old_entry_is_committed)),
        ],
    },
    Chapter { name: "partition", runs: &[story("Network partitions", 5, elections::partition)] },
    Chapter { name: "members", runs: &[story("Membership changes", 3, servers::members)] },
    Chapter { name: "damage", runs: &[story("Log corruption", 3, servers::damage)] },
];

/// Looks up a chapter by name.
#[must_use]
pub fn chapter_named(name: &str) -> Option<&'static Chapter> {
    CHAPTERS.iter().find(|chapter| chapter.name == name)
}

impl Chapter {
    /// Executes the chapter's runs and passes each event to `listeners`.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated, after notifying the listeners. Also returns an
    /// error if no seed produces the scripted events.
    pub fn play(&self, listeners: &Listeners) -> Result<(), Failure> {
        self.runs.iter().try_for_each(|story| self.play_one(story, listeners))
    }

    /// Executes the chapter's runs and returns the JSON trace of each.
    ///
    /// # Errors
    ///
    /// See [`play`](Self::play).
    pub fn traces(&self) -> Result<Vec<String>, Failure> {
        self.runs
            .iter()
            .map(|story| {
                let trace = Rc::new(RefCell::new(JsonLines::default()));
                let mut listeners = Listeners::default();
                listeners.add(Rc::clone(&trace) as Rc<RefCell<dyn Listener>>);
                self.play_one(story, &listeners)?;
                let text = std::mem::take(&mut trace.borrow_mut().text);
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
            let what = format!("no seed produces the run \"{}\": {missed}", story.title);
            return Err(Failure { what, at: Duration::ZERO, events: Vec::new() });
        };
        let replay = format!("cargo run -p kontiki-sim --example book -- {}", self.name);
        let run = RunName { name: story.title.to_owned(), seed, nodes: story.nodes, replay };
        let broken = |told: &ScriptResult| match told {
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

fn play(story: &Story, seed: u64, recorder: Recorder) -> ScriptResult {
    let mut setup = Setup::new(seed, story.nodes);
    // The book explains the paper's algorithm, in which a majority also elects the first leader.
    setup.config.awaits_all_founders = false;
    if story.is_stepwise {
        setup.config.append_bytes_max = 1;
        setup.config.inflight_messages_max = 1;
    }
    (story.play)(&mut Stage::new(setup, recorder))
}
