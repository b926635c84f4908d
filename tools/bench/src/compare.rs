//! Runs the same workloads on two servers in alternating rounds, and writes the report.

mod chart;
mod summary;
mod table;
mod workloads;

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::Value;

use self::{
    summary::{Row, Summary},
    workloads::Workload,
};
use crate::{
    Result,
    cluster::Cluster,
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
    /// Directory for temporary server data; it must be on a disk (default: --out)
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Workloads to run, in this order (default: all but the watch and lease workloads)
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
    let baseline = Server::identify(&options.etcd, &options.etcd_flags)?;
    let mount = prepare_directories(options)?;
    let kontiki = Server::kontiki(options.kontiki.as_deref(), &options.server_flags)?;
    let names = ["Kontiki", if baseline.is_kontiki { "baseline" } else { "etcd" }];
    let workloads = workloads::select(&options.workloads);

    // Indexed by workload, side and round.
    let mut results: Vec<[Vec<Value>; 2]> = vec![Default::default(); workloads.len()];
    let mut lines = String::new();
    for round in 1..=options.rounds {
        for (side, server) in [&kontiki, &baseline].into_iter().enumerate() {
            let mut cluster = Cluster::new(options.data_dir())?;
            cluster.start(server, options.servers.into(), &[])?;
            cluster.run_checked("load --key-space 100000 --clients 4")?;
            for (workload, results) in workloads.iter().zip(&mut results) {
                let label = format!("{}/{}/{round}", names[side], workload.name);
                let (line, result) = cluster.run(&arguments(options, workload, &label, &mount))?;
                eprintln!("{label:36} {:>9.0}/s", summary::throughput(&result));
                lines += &(line + "\n");
                results[side].push(result);
            }
        }
    }

    let row = |(workload, sides): (&Workload, [Vec<Value>; 2])| Row {
        name: workload.name,
        sides: sides.map(|rounds| Summary::of(&rounds)),
    };
    let rows: Vec<_> = workloads.into_iter().zip(results).map(row).collect();
    let Options { servers, rounds, seconds, .. } = options;
    let report = [
        machine::describe(&mount),
        format!("- Measured: {}\n- Baseline: {}\n", kontiki.describe(), baseline.describe()),
        format!("- Servers per cluster: {servers}, on loopback with the load generator\n"),
        format!("- Rounds: {rounds}, of {seconds} s per workload; values are medians\n\n"),
        table::render(names, &rows),
    ]
    .concat();
    let chart = chart::render(names, &rows);
    for (name, text) in
        [("results.md", &report), ("results.jsonl", &lines), ("throughput.svg", &chart)]
    {
        let path = options.out.join(name);
        fs::write(&path, text).map_err(|it| format!("cannot write {}: {it}", path.display()))?;
        eprintln!("wrote {}", path.display());
    }
    Ok(report)
}

/// Creates the directories, and returns the mount of the data directory.
fn prepare_directories(options: &Options) -> Result<Mount> {
    for path in [&options.out, options.data_dir()] {
        fs::create_dir_all(path).map_err(|it| format!("cannot create {}: {it}", path.display()))?;
    }
    let mount = Mount::of(options.data_dir())?;
    if ["tmpfs", "ramfs"].contains(&mount.file_system.as_str()) {
        return Err(format!(
            "{} is on {}, where fsync does nothing; pass --data-dir with a directory on a disk",
            options.data_dir().display(),
            mount.file_system,
        ));
    }
    Ok(mount)
}

fn arguments(options: &Options, workload: &Workload, label: &str, mount: &Mount) -> String {
    let (arguments, seconds) = (workload.arguments, options.seconds);
    let disk = mount.block_device().unwrap_or_default();
    format!("{arguments} --duration={seconds} --warmup=1 --label={label} --disk={disk}")
}
