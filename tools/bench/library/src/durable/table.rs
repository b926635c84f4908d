//! The Markdown table of the results.

use crate::{Library, cluster::Measured, load::Workload};

pub const HEADER: &str = "\
| Environment | Bytes | Load | Library | Commands/s | min to max | Ratio | Ratio by round | Ratio to bare \
| p50, µs | p99, µs | CPU, µs | Syncs | Encodings |
| --- | --- | --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |";

/// The peers on logs that their users deploy.
pub const DEPLOYABLE: [Library; 2] = [Library::OpenraftRaftLog, Library::RaftRsEngine];
pub const BARE: [Library; 2] = [Library::Openraft, Library::RaftRs];

/// The runs of one library under one workload.
pub struct Series {
    pub name: String,
    pub library: Library,
    pub rounds: Vec<Measured>,
}

impl Series {
    pub fn new(name: String, library: Library) -> Self {
        Self { name, library, rounds: Vec::new() }
    }

    fn figures(&self, figure: impl Fn(&Measured) -> f64) -> Spread {
        Spread::of(self.rounds.iter().map(figure))
    }

    fn rate(&self) -> f64 {
        self.figures(|run| run.rate).median
    }

    fn ratio_to(&self, peer: &Self) -> String {
        format!("{:.2}", self.rate() / peer.rate())
    }

    /// Compares only runs of the same round, which removes a drift in the machine's speed.
    fn ratio_by_round_to(&self, peer: &Self) -> String {
        let pairs = self.rounds.iter().zip(&peer.rounds);
        let Spread { min, median, max } =
            Spread::of(pairs.map(|(ours, theirs)| ours.rate / theirs.rate));
        format!("{median:.2} ({min:.2} to {max:.2})")
    }
}

struct Spread {
    min: f64,
    median: f64,
    max: f64,
}

impl Spread {
    fn of(figures: impl Iterator<Item = f64>) -> Self {
        let mut figures: Vec<f64> = figures.collect();
        figures.sort_by(f64::total_cmp);
        let last = figures.len() - 1;
        let median = figures[last / 2].midpoint(figures[last.div_ceil(2)]);
        Self { min: figures[0], median, max: figures[last] }
    }
}

/// Returns a line for each series. A ratio is a dash if none of its peers has run.
pub fn rows(environment: &str, workload: Workload, all: &[Series]) -> String {
    let deployable = fastest(all, &DEPLOYABLE);
    let bare = fastest(all, &BARE);
    let row = |series: &Series| {
        let rates = series.figures(|run| run.rate);
        let syncs = series.figures(|run| run.syncs_per_command.unwrap_or(f64::NAN)).median;
        let cells = [
            environment.to_owned(),
            workload.bytes.to_string(),
            workload.load.to_string(),
            series.name.clone(),
            format!("{:.0}", rates.median),
            format!("{:.0} to {:.0}", rates.min, rates.max),
            or_dash(deployable.map(|peer| series.ratio_to(peer))),
            or_dash(deployable.map(|peer| series.ratio_by_round_to(peer))),
            or_dash(bare.map(|peer| series.ratio_to(peer))),
            format!("{:.0}", series.figures(|run| run.p50_micros).median),
            format!("{:.0}", series.figures(|run| run.p99_micros).median),
            format!("{:.1}", series.figures(|run| run.cpu_micros).median),
            or_dash(syncs.is_finite().then(|| format!("{syncs:.2}"))),
            format!("{:.0}", series.figures(|run| run.encodings).median),
        ];
        format!("| {} |\n", cells.join(" | "))
    };
    all.iter().map(row).collect()
}

fn fastest<'a>(all: &'a [Series], libraries: &[Library]) -> Option<&'a Series> {
    let peers = all.iter().filter(|series| libraries.contains(&series.library));
    peers.max_by(|one, other| one.rate().total_cmp(&other.rate()))
}

fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".to_owned())
}
