//! How far a copy is: a bar on a terminal, and a line from time to time elsewhere. All of it goes to
//! stderr: stdout has the result.

use std::{
    cell::Cell,
    io::{self, Write as _},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::Instant;

/// Between two lines where there is no terminal.
const PAUSE: Duration = Duration::from_secs(10);

const BAR: &str = "{msg} {bar:30} {human_pos} of {human_len} keys, {per_sec}, {eta} left";

#[derive(Debug)]
pub(in crate::client) struct Progress {
    bar: ProgressBar,
    /// What is being done.
    work: Cell<&'static str>,
    told: Cell<Instant>,
}

impl Progress {
    pub(in crate::client) fn new() -> Self {
        let (work, told) = (Cell::new(""), Cell::new(Instant::now()));
        Self { bar: ProgressBar::no_length(), work, told }
    }

    /// A line that stays.
    pub(in crate::client) fn say(&self, text: &str) {
        // Whoever has closed stderr does not want to hear it.
        self.bar.suspend(|| drop(writeln!(io::stderr(), "{text}")));
    }

    /// Work on so many keys begins.
    pub(super) fn begin(&self, work: &'static str, keys: i64) {
        self.work.set(work);
        self.told.set(Instant::now());
        self.bar.reset();
        self.bar.set_length(u64::try_from(keys).unwrap_or_default());
        self.bar.set_message(work);
        if let Ok(style) = ProgressStyle::with_template(BAR) {
            self.bar.set_style(style);
        }
    }

    /// So many keys more are done.
    pub(super) fn add(&self, keys: u64) {
        self.bar.inc(keys);
        if self.bar.is_hidden() && PAUSE <= self.told.get().elapsed() {
            self.told.set(Instant::now());
            let (done, all) = (self.bar.position(), self.bar.length().unwrap_or_default());
            self.say(&format!("{}: {done} of {all} keys", self.work.get()));
        }
    }

    /// What goes on without an end that is known, on a terminal.
    pub(super) fn show(&self, text: String) {
        if self.bar.is_hidden() {
            return;
        }
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
            self.bar.set_style(style);
        }
        self.bar.set_message(text);
        self.bar.tick();
    }

    pub(in crate::client) fn end(&self) {
        self.bar.finish_and_clear();
    }
}
