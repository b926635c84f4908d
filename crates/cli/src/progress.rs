//! Reports progress on stderr: a bar on a terminal, and periodic lines otherwise.

use std::{
    cell::Cell,
    io::{self, Write as _},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::Instant;

/// Interval between lines without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

const BAR: &str = "{msg} {bar:30} {human_pos} of {human_len} keys, {per_sec}, {eta} left";

#[derive(Debug)]
pub(crate) struct Progress {
    bar: ProgressBar,
    /// The current phase.
    work: Cell<&'static str>,
    printed_at: Cell<Instant>,
}

impl Progress {
    pub(crate) fn new() -> Self {
        let (work, printed_at) = (Cell::new(""), Cell::new(Instant::now()));
        Self { bar: ProgressBar::no_length(), work, printed_at }
    }

    /// Prints a permanent line.
    pub(crate) fn print_line(&self, text: &str) {
        // A closed stderr is not an error.
        self.bar.suspend(|| drop(writeln!(io::stderr(), "{text}")));
    }

    /// Starts a phase with the given number of keys.
    pub(crate) fn begin(&self, work: &'static str, keys: i64) {
        self.work.set(work);
        self.printed_at.set(Instant::now());
        self.bar.reset();
        self.bar.set_length(u64::try_from(keys).unwrap_or_default());
        self.bar.set_message(work);
        if let Ok(style) = ProgressStyle::with_template(BAR) {
            self.bar.set_style(style);
        }
    }

    /// Advances by the given number of keys.
    pub(crate) fn add(&self, keys: u64) {
        self.bar.inc(keys);
        if self.is_line_due() {
            let (done, all) = (self.bar.position(), self.bar.length().unwrap_or_default());
            self.print_line(&format!("{}: {done} of {all} keys", self.work.get()));
        }
    }

    fn is_line_due(&self) -> bool {
        let is_due = self.bar.is_hidden() && LINE_INTERVAL <= self.printed_at.get().elapsed();
        if is_due {
            self.printed_at.set(Instant::now());
        }
        is_due
    }

    /// Returns a callback for the completed and the total work. Dropping it clears the bar.
    pub(crate) fn percent(work: &'static str) -> impl FnMut(u64, u64) {
        let progress = Self::new();
        if let Ok(style) = ProgressStyle::with_template("{msg} {bar:40} {percent} %, {eta} left") {
            progress.bar.set_style(style);
        }
        progress.bar.set_message(work);
        move |done, total| {
            progress.bar.set_length(total);
            progress.bar.set_position(done);
            if progress.is_line_due() {
                progress.print_line(&format!("{work}: {} %", 100 * done / total.max(1)));
            }
        }
    }

    /// Shows the status of an open-ended phase on a terminal.
    pub(crate) fn show(&self, text: String) {
        if self.bar.is_hidden() {
            return;
        }
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
            self.bar.set_style(style);
        }
        self.bar.set_message(text);
        self.bar.tick();
    }

    pub(crate) fn end(&self) {
        self.bar.finish_and_clear();
    }
}
