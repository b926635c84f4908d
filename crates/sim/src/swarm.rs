//! Random worlds: random size, random weather, random faults, clients with a history.
//!
//! Each seed is drawn into a [`Scenario`], which is then played. A run has two phases. In the
//! *safety* phase anything may go wrong at any time, and the invariants must hold. In the
//! *liveness* phase the faults end, at least for a quorum: within bounded time there must be a
//! leader, a fresh write must be acknowledged, all must catch up, every request must be answered,
//! and what the clients have seen must be linearizable.

mod bounds;
mod clients;
mod draw;
mod kind;
mod members;
mod play;
mod runner;
mod seen;
mod shrink;
mod versions;

pub use bounds::Trial;
pub use draw::{draw, draw_with};
pub use kind::Kind;
pub use runner::{FailedWorld, Options, Progress, Report, current, run_many};
pub use seen::Seen;
pub use shrink::{Shrunk, fails_here, kind_of, shrink};

use std::{cell::RefCell, rc::Rc};

use crate::{
    report::trace::{Failure, Listeners, Recorder, RunName, report_run},
    scenario::Scenario,
};
pub(crate) use play::Play;
#[cfg(feature = "server")]
pub(crate) use runner::run_seeds;

/// Runs the world of this seed.
///
/// # Errors
///
/// When an invariant breaks, the cluster does not come round, or the history is not
/// linearizable.
pub fn run(seed: u64) -> Result<Seen, Failure> {
    play(&draw(seed))
}

/// As [`run`], with the digest of all that happened.
///
/// # Errors
///
/// As [`run`].
pub fn run_with_digest(seed: u64) -> Result<(Seen, u64), Failure> {
    Play::new(&draw(seed)).run()
}

/// Plays a scenario.
///
/// # Errors
///
/// As [`run`].
pub fn play(scenario: &Scenario) -> Result<Seen, Failure> {
    play_recorded(scenario, Recorder::default())
}

fn play_recorded(scenario: &Scenario, recorder: Recorder) -> Result<Seen, Failure> {
    let recorder = Rc::new(RefCell::new(recorder));
    #[cfg(feature = "server")]
    if scenario.trial == Trial::Server {
        return crate::server::play(scenario, recorder).map(|summary| summary.seen);
    }
    let mut play = Play::new(scenario);
    if scenario.trial == Trial::Server {
        return Err(play.world.failure("this scenario needs the `server` feature of kontiki-sim"));
    }
    play.world.set_recorder(recorder);
    play.run().map(|(seen, _)| seen)
}

/// As [`play()`], and tells the listeners every event when it happens. `replay` is the command that
/// plays the scenario once more.
///
/// # Errors
///
/// As [`run`].
pub fn play_told(
    scenario: &Scenario,
    (name, replay): (String, String),
    listeners: &Listeners,
) -> Result<Seen, Failure> {
    let run = RunName { name, seed: scenario.setup.seed, nodes: scenario.setup.nodes, replay };
    let play = || play_recorded(scenario, Recorder::telling(listeners.clone()));
    report_run(listeners, &run, play, |played| Some(played.as_ref().err()?.what.clone()))
}
