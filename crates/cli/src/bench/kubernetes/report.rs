//! The result of a run, as text or JSON.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
};

use serde_json::json;

use super::checker::Counts;
use crate::{
    bench::{
        BenchArgs, draw,
        tally::{self, Tally},
    },
    failure::Failure,
};

pub(super) struct Report {
    /// The first row is that of the node updates.
    pub(super) rows: Vec<(&'static str, Tally)>,
    pub(super) watchers: usize,
    /// The sum over all watchers.
    pub(super) counts: Counts,
    pub(super) retries: BTreeMap<String, u64>,
}

impl Report {
    /// Returns the text to print. If the verification failed, prints the text and fails.
    pub(super) fn publish(&self, args: &BenchArgs) -> Result<String, Failure> {
        draw(args, &self.rows().collect::<Vec<_>>())?;
        let text = if args.json { self.json() } else { self.text() };
        if self.counts.is_correct() {
            return Ok(text);
        }
        io::stdout().write_all(text.as_bytes())?;
        Err(Failure::new(format!("watch verification failed: {}", self.violations())))
    }

    fn rows(&self) -> impl Iterator<Item = (&'static str, &Tally)> {
        self.rows.iter().map(|(name, tally)| (*name, tally))
    }

    fn violations(&self) -> String {
        let Counts { missed, duplicated, reordered, .. } = self.counts;
        format!("{missed} missed, {duplicated} duplicated, {reordered} reordered")
    }

    fn text(&self) -> String {
        let updates = &self.rows[0].1;
        let retries = self.retries.iter();
        let mut lines: Vec<String> =
            retries.map(|(error, count)| format!("retried: {count} × {error}")).collect();
        lines.push(format!(
            "watchers: {} received {} events and resumed {} times; {}",
            self.watchers,
            self.counts.events,
            self.counts.resumed,
            self.violations()
        ));
        let gap = updates.longest_gap().as_millis();
        lines.push(format!("longest gap: {gap} ms without a successful update"));
        if let Some(cpu) = updates.cpu_us() {
            lines.push(format!("client CPU: {cpu:.1} µs per update, including all other work"));
        }
        format!("{}{}\n", tally::table(self.rows()), lines.join("\n"))
    }

    fn json(&self) -> String {
        let mut report = tally::json_of_all(self.rows());
        report["watchers"] = json!(self.watchers);
        report["verification"] = json!(self.counts);
        report["retries"] = json!(self.retries);
        report["client_cpu_us"] = json!(self.rows[0].1.cpu_us());
        format!("{report}\n")
    }
}
