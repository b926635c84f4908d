//! Runs the same workloads on two servers in alternating rounds, and writes the report.

mod bulk_writes;
mod catch_up;
mod chart;
mod delays;
mod history;
mod kubernetes;
mod library;
mod metrics;
mod million_keys;
mod network;
mod schedule;
mod steady_writer;
mod stopwatch;
mod summary;
mod table;
mod workloads;

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;

use self::{
    delays::Delays,
    schedule::{Results, Schedule},
    summary::{Row, Summary},
    workloads::Kind,
};
use crate::{
    Result,
    cluster::sync_delay_wrapper,
    load::parse_positive,
    machine::{self, Mount},
    server::Server,
};

#[derive(Args)]
pub(crate) struct Options {
    /// Binary to compare with: etcd, or another build of Kontiki
    #[arg(long, visible_alias = "baseline", value_name = "PATH")]
    etcd: PathBuf,
    /// Kontiki binary (default: build this checkout with the release profile)
    #[arg(long, value_name = "PATH")]
    kontiki: Option<PathBuf>,
    /// Number of rounds; each starts a new cluster of each system
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Seconds to measure per workload and round, after one second of warm-up
    #[arg(long, default_value_t = 4.0, value_parser = parse_positive)]
    seconds: f64,
    /// Number of servers per cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    servers: u8,
    /// Make one of Kontiki's three servers a witness; etcd keeps three data nodes
    #[arg(long)]
    witness: bool,
    #[command(flatten)]
    delays: Delays,
    /// Additional flags for the --kontiki servers, separated by spaces
    #[arg(long, default_value = "", allow_hyphen_values = true, value_name = "FLAGS")]
    server_flags: String,
    /// Additional flags for the --etcd servers, separated by spaces
    #[arg(long, visible_alias = "baseline-flags", default_value = "")]
    #[arg(allow_hyphen_values = true, value_name = "FLAGS")]
    etcd_flags: String,
    /// Directory for results.md, results.jsonl and throughput.svg
    #[arg(long, default_value = "target/bench", value_name = "DIR")]
    out: PathBuf,
    /// Directory for temporary server data; on a disk unless --sync-ms is set (default: --out)
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Workloads to run, in this order (default: all but put-100k-32, empty-follower, kubernetes, watch-*, lease-*, library-* and network-*)
    #[arg(value_name = "WORKLOAD", value_parser = workloads::names())]
    workloads: Vec<String>,
}

impl Options {
    fn data_dir(&self) -> &Path {
        self.data_dir.as_ref().unwrap_or(&self.out)
    }
}

/// Runs the comparison, and returns the Markdown report.
pub(crate) fn run(options: &Options) -> Result<String> {
    if options.witness && options.servers != 3 {
        return Err("--witness needs --servers 3: two data nodes and the witness".into());
    }
    let baseline = Server::identify(&options.etcd, &options.etcd_flags)?;
    let mount = prepare_directories(options)?;
    let wrapper = sync_delay_wrapper(options.delays.sync)?;
    let kontiki = Server::kontiki(options.kontiki.as_deref(), &options.server_flags)?;
    let names = ["Kontiki", if baseline.is_kontiki { "baseline" } else { "etcd" }];
    let schedule = Schedule {
        options,
        mount: &mount,
        servers: [&kontiki, &baseline],
        names,
        wrapper: &wrapper,
    };
    let (mut workloads, mut skipped) = (Vec::new(), String::new());
    for workload in workloads::select(&options.workloads) {
        match schedule.check(workload) {
            Ok(()) => workloads.push(workload),
            Err(reason) => skipped += &format!("\nSkipped {}: {reason}.\n", workload.name),
        }
    }
    eprint!("{skipped}");
    let results = schedule.run(&workloads)?;

    let lines: String =
        results.iter().flatten().flatten().map(|it| it.to_string() + "\n").collect();
    let named = workloads.iter().map(|workload| workload.name).zip(&results);
    let row = |(name, sides): (_, &Results)| Row {
        name,
        sides: sides.each_ref().map(|rounds| Summary::of(rounds)),
    };
    let mut rows: Vec<_> = named.clone().map(row).collect();
    let network_rows = workloads.iter().zip(&results).filter_map(|(workload, sides)| {
        let Kind::Network(measurement) = workload.kind else { return None };
        Some((measurement, sides))
    });
    let tables = [
        table::render(names, &rows),
        metrics::render(names, named),
        network::render(names, network_rows),
    ];
    let tables: Vec<_> = tables.iter().map(|it| it.trim()).filter(|it| !it.is_empty()).collect();
    let Options { servers, rounds, seconds, .. } = options;
    let witness = if options.witness { " (Kontiki: one is a witness)" } else { "" };
    let report = [
        machine::describe(&mount),
        format!("- Measured: {}\n- Baseline: {}\n", kontiki.describe(), baseline.describe()),
        format!("- Servers per cluster: {servers}{witness}, on loopback with the load generator\n"),
        options.delays.describe(),
        format!("- Rounds: {rounds}, with `--seconds {seconds}`; values are medians\n\n"),
        tables.join("\n\n") + "\n",
        skipped,
    ]
    .concat();
    rows.retain(Row::has_throughput);
    let chart = chart::render(names, &rows);
    write(&options.out.join("results.md"), &report)?;
    write(&options.out.join("results.jsonl"), &lines)?;
    write(&options.out.join("throughput.svg"), &chart)?;
    Ok(report)
}

fn write(path: &Path, text: &str) -> Result {
    fs::write(path, text).map_err(|it| format!("cannot write {}: {it}", path.display()))?;
    eprintln!("wrote {}", path.display());
    Ok(())
}

/// Creates the directories, and returns the mount of the data directory.
fn prepare_directories(options: &Options) -> Result<Mount> {
    for path in [&options.out, options.data_dir()] {
        fs::create_dir_all(path).map_err(|it| format!("cannot create {}: {it}", path.display()))?;
    }
    let mount = Mount::of(options.data_dir())?;
    // In memory, an added delay is the whole cost of a sync, so results do not depend on the disk.
    if ["tmpfs", "ramfs"].contains(&mount.file_system.as_str()) && options.delays.sync.is_zero() {
        return Err(format!(
            "{} is on {}, where fsync does nothing; pass --data-dir with a directory on a disk, \
             or --sync-ms",
            options.data_dir().display(),
            mount.file_system,
        ));
    }
    Ok(mount)
}
