//! Swarm testing: simulation runs with a random cluster size, random faults and concurrent clients.
//!
//! Each seed is expanded into a [`Scenario`], which runs in two phases:
//!
//! - In the *safety* phase, any fault can occur at any time and the invariants must hold.
//! - In the *liveness* phase, faults stop for at least a quorum. Within a bounded time, the cluster
//!   must elect a leader, acknowledge a new write, bring the connected nodes up to date and
//!   complete every request.
//!
//! Finally, the client history is checked for linearizability.

mod backups;
mod batches;
mod bounds;
mod clients;
mod draw;
mod failover;
mod kind;
mod members;
mod play;
pub(crate) mod runner;
mod seen;
mod shrink;
mod versions;

pub use draw::{draw, draw_with};
pub use kind::Kind;
pub use runner::{FailedWorld, Options, Progress, Report, current, run_many};
pub use seen::Seen;
pub use shrink::{fails_here, shrink};

pub use crate::kernel::{Shrunk, kind_of};

use std::{cell::RefCell, rc::Rc};

use crate::{
    report::trace::{Failure, Listeners, Recorder, RunName, report_run},
    scenario::Scenario,
};
pub(crate) use draw::draw_for_application;
pub(crate) use play::Play;
#[cfg(feature = "server")]
pub(crate) use runner::run_seeds;

/// Runs the scenario generated from `seed`.
///
/// # Errors
///
/// Returns an error if an invariant is violated, the cluster does not recover, or the client
/// history is not linearizable.
pub fn run(seed: u64) -> Result<Seen, Failure> {
    play(&draw(seed))
}

/// Like [`run`], but also returns a hash of all events.
///
/// # Errors
///
/// See [`run`].
pub fn run_with_digest(seed: u64) -> Result<(Seen, u64), Failure> {
    Play::new(&draw(seed)).run()
}

/// Runs a scenario.
///
/// # Errors
///
/// See [`run`].
#[doc(alias = "replay")]
pub fn play(scenario: &Scenario) -> Result<Seen, Failure> {
    play_recorded(scenario, Recorder::default())
}

fn play_recorded(scenario: &Scenario, recorder: Recorder) -> Result<Seen, Failure> {
    let recorder = Rc::new(RefCell::new(recorder));
    #[cfg(feature = "server")]
    if scenario.trial.is_server() {
        return crate::server::play(scenario, recorder).map(|summary| summary.seen);
    }
    let mut play = Play::new(scenario);
    if scenario.trial.is_server() {
        return Err(play
            .world
            .failure("this scenario requires the `server` feature of kontiki-sim"));
    }
    play.world.set_recorder(recorder);
    play.run().map(|(seen, _)| seen)
}

/// Like [`play()`], but passes each event to `listeners` as it occurs. `replay` is the command that
/// reproduces the run.
///
/// # Errors
///
/// See [`run`].
#[doc(alias = "play_with_listeners", alias = "play_traced")]
pub fn play_told(
    scenario: &Scenario,
    (name, replay): (String, String),
    listeners: &Listeners,
) -> Result<Seen, Failure> {
    let run = RunName { name, seed: scenario.setup.seed, nodes: scenario.setup.nodes, replay };
    let play = || play_recorded(scenario, Recorder::telling(listeners.clone()));
    report_run(listeners, &run, play, |played| Some(played.as_ref().err()?.what.clone()))
}
