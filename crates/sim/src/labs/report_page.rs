//! Renders a batch of runs as an HTML page. Each scenario has one dot per run, so outliers stand
//! out.

use std::fmt::Write as _;

use super::{Report, Run, SCENARIOS};

const STYLE: &str = include_str!("report_page.css");

/// The course's parts and their topics.
const PARTS: [(&str, &str); 6] = [
    ("2a", "2A elections"),
    ("2b", "2B replication"),
    ("2c", "2C persistence"),
    ("2d", "2D snapshots"),
    ("3a", "3A key/value"),
    ("3b", "3B key/value with snapshots"),
];

/// A plotted metric of a run.
struct Figure {
    name: &'static str,
    of: fn(&Run) -> f64,
    shown: fn(f64) -> String,
}

const FIGURES: [Figure; 4] = [
    Figure { name: "virtual time", of: |run| run.virtual_time.as_secs_f64(), shown: seconds },
    Figure { name: "real time", of: |run| run.real_time.as_secs_f64(), shown: seconds },
    Figure { name: "elections", of: |run| as_f64(run.elections), shown: rounded },
    Figure { name: "messages", of: |run| as_f64(run.sent.messages), shown: rounded },
];

/// The width of a strip plot, in pixels.
const STRIP: f64 = 132.0;

fn seconds(value: f64) -> String {
    if value < 0.1 { format!("{:.1} ms", value * 1e3) } else { format!("{value:.1} s") }
}

fn rounded(value: f64) -> String {
    format!("{value:.0}")
}

/// Converts a count, which is far below 2^32.
fn as_f64(count: u64) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

impl Report {
    /// Renders the report as a self-contained HTML page. It shows the run times, election counts,
    /// message counts and slowest seed of each scenario, grouped by lab part.
    #[must_use]
    pub fn page(&self) -> String {
        let total = self.total();
        let verdict = match total.failed {
            0 => "all passed".to_owned(),
            failed => format!("<b class=\"bad\">✕ {failed} failed</b>"),
        };
        let mut page = format!(
            "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width\">\n\
             <title>Labs – Kontiki</title>\n<style>\n{STYLE}</style>\n\
             <h1>Labs</h1>\n<p>{} runs of {} scenarios, {verdict}; {:.0} s of virtual time, \
             {:.1} s of real time. Each dot is one run, plotted on a logarithmic scale per \
             column. The number next to the dots is the median. To view a run, use \
             <code>kontiki labs NAME --seed N --open</code>.</p>\n\
             <table>\n<thead><tr><th>scenario<th>runs",
            self.runs.len(),
            self.rows.len(),
            total.virtual_time.as_secs_f64(),
            self.real_time.as_secs_f64(),
        );
        for figure in &FIGURES {
            page.push_str(&format!("<th colspan=\"2\">{}", figure.name));
        }
        page.push_str("<th>slowest seed</tr></thead>\n");
        for (part, title) in PARTS {
            self.part(&mut page, part, title);
        }
        page.push_str("</table>\n");
        page
    }

    fn part(&self, page: &mut String, part: &str, title: &str) {
        let of_part: Vec<&Run> = self.runs.iter().filter(|run| part_of(run.name) == part).collect();
        if of_part.is_empty() {
            return;
        }
        let elections: u64 = of_part.iter().map(|run| run.elections).sum();
        let messages: u64 = of_part.iter().map(|run| run.sent.messages).sum();
        let time: f64 = of_part.iter().map(|run| run.virtual_time.as_secs_f64()).sum();
        write!(
            page,
            "<tbody>\n<tr class=\"part\"><th colspan=\"11\">{title} <span>{} runs, {time:.0} s, \
             {elections} elections, {messages} messages</span></tr>\n",
            of_part.len()
        )
        .expect("writing to a String cannot fail");
        for scenario in SCENARIOS.iter().filter(|scenario| scenario.part() == part) {
            let runs: Vec<&Run> =
                of_part.iter().copied().filter(|run| run.name == scenario.name).collect();
            self.scenario(page, &runs);
        }
        page.push_str("</tbody>\n");
    }

    fn scenario(&self, page: &mut String, runs: &[&Run]) {
        // Use virtual time, which is the same on every machine.
        let Some(slowest) = runs.iter().max_by_key(|run| (run.virtual_time, run.events)) else {
            return;
        };
        let failed: Vec<String> =
            runs.iter().filter(|run| run.result.is_err()).map(|run| run.seed.to_string()).collect();
        let verdict = match failed.len() {
            0 => format!("✓ {}", runs.len()),
            count => format!(
                "<b class=\"bad\" title=\"seeds {}\">✕ {count} of {}</b>",
                failed.join(", "),
                runs.len()
            ),
        };
        page.push_str(&format!("<tr><th>{}<td>{verdict}", slowest.name));
        for figure in &FIGURES {
            let mut values: Vec<f64> = runs.iter().map(|run| (figure.of)(run)).collect();
            values.sort_by(f64::total_cmp);
            let median = values.get(values.len() / 2).copied().unwrap_or_default();
            page.push_str(&format!(
                "<td>{}<td class=\"number\">{}",
                self.strip(figure, runs),
                (figure.shown)(median)
            ));
        }
        page.push_str(&format!(
            "<td>seed {}, {}</tr>\n",
            slowest.seed,
            seconds(slowest.virtual_time.as_secs_f64())
        ));
    }

    /// Plots one dot per run. Failed runs are larger and drawn on top.
    fn strip(&self, figure: &Figure, runs: &[&Run]) -> String {
        let all = || self.runs.iter().map(figure.of);
        let log = |value: f64| value.max(1e-4).ln();
        let (low, high) =
            (log(all().fold(f64::INFINITY, f64::min)), log(all().fold(0.0, f64::max)));
        let dots = |has_failed: bool| -> String {
            let chosen = runs.iter().filter(|run| run.result.is_err() == has_failed);
            let places = chosen.map(|run| {
                let share = (log((figure.of)(run)) - low) / (high - low).max(1e-9);
                format!("M{:.0} 9h0", 5.0 + share * (STRIP - 10.0))
            });
            places.collect()
        };
        format!(
            "<svg width=\"{STRIP}\" height=\"18\" aria-hidden=\"true\"><path class=\"dots\" \
             d=\"{}\"/><path class=\"dots bad\" d=\"{}\"/></svg>",
            dots(false),
            dots(true)
        )
    }
}

fn part_of(name: &str) -> &str {
    name.rsplit('_').next().unwrap_or_default()
}
