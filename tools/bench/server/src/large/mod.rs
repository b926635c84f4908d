//! Measures one member with a large store: restarts, compactions, a list and a backup.

mod data;
mod operations;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{ArgGroup, Args};

use self::{data::Data, operations::Member};
use crate::{
    Result,
    cluster::{Cluster, Layout},
    load::parse_positive,
    machine::{self, Mount},
    server::Server,
};

/// etcd's quota must not end the load.
const ETCD_QUOTA: &str = "--quota-backend-bytes=1099511627776";

#[derive(Args)]
#[command(group(ArgGroup::new("size").required(true)))]
pub(crate) struct Options {
    /// Load pods until they take this many gigabytes on disk
    #[arg(long, group = "size", value_parser = parse_positive, value_name = "GB")]
    pods_gb: Option<f64>,
    /// Load this many million keys of 64 bytes, with values of 100 bytes
    #[arg(long, group = "size", value_parser = parse_positive, value_name = "N")]
    million_keys: Option<f64>,
    /// Kontiki binary (default: build this checkout with the release profile)
    #[arg(long, value_name = "PATH")]
    kontiki: Option<PathBuf>,
    /// Additional flags for Kontiki, separated by spaces, such as --memory-limit-bytes
    #[arg(long, default_value = "", allow_hyphen_values = true, value_name = "FLAGS")]
    server_flags: String,
    /// Binary to measure afterwards: etcd, or another build of Kontiki
    #[arg(long, visible_alias = "baseline", value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Another size for --etcd, in the same unit
    #[arg(long, requires = "etcd", value_parser = parse_positive, value_name = "SIZE")]
    etcd_size: Option<f64>,
    /// Seconds of writes before each compaction
    #[arg(long, default_value_t = 20.0, value_parser = parse_positive)]
    seconds: f64,
    /// Seconds after which the list is abandoned
    #[arg(long, default_value_t = 900.0, value_parser = parse_positive, value_name = "SECONDS")]
    list_seconds: f64,
    /// Directory on a disk for the temporary server data
    #[arg(long, default_value = "target/bench", value_name = "DIR")]
    data_dir: PathBuf,
}

type Operation = fn(&mut Member) -> Result<String>;

/// The second restart follows writes and rewrites that no checkpoint may cover yet.
const OPERATIONS: [(&str, Operation); 6] = [
    ("Load", Member::load),
    ("Restart after `kill -9`", Member::restart),
    ("Compactions under writes", Member::compact),
    ("Restart after `kill -9`, again", Member::restart),
    ("List in pages of 500", Member::list),
    ("Backup", Member::back_up),
];

/// Runs the benchmark, and returns the Markdown report.
pub(crate) fn run(options: &Options) -> Result<String> {
    let data = options.pods_gb.map(Data::PodGigabytes);
    let data = data.or(options.million_keys.map(Data::MillionKeys)).ok_or("no size is given")?;
    let directory = &options.data_dir;
    fs::create_dir_all(directory)
        .map_err(|it| format!("cannot create {}: {it}", directory.display()))?;
    let baseline = options.etcd.as_deref().map(|path| Server::identify(path, "")).transpose()?;
    let mut runs =
        vec![(Server::kontiki(options.kontiki.as_deref(), &options.server_flags)?, data)];
    runs.extend(baseline.map(|it| (it, options.etcd_size.map_or(data, |it| data.with_size(it)))));
    for (server, data) in &runs {
        check_space(directory, data.disk_bytes(server))?;
    }
    let mut report = machine::describe(&Mount::of(directory)?);
    for (server, data) in &runs {
        report += &measure(server, *data, options)?;
    }
    Ok(report)
}

fn check_space(directory: &Path, needed: f64) -> Result {
    let shown = directory.display();
    let space = rustix::fs::statvfs(directory)
        .map_err(|error| format!("cannot read the free space of {shown}: {error}"))?;
    let free = space.f_bavail as f64 * space.f_frsize as f64;
    if free < needed {
        return Err(format!(
            "the benchmark needs {:.1} GB, but {shown} has {:.1} GB free; \
             choose a smaller size or another --data-dir",
            needed / 1e9,
            free / 1e9,
        ));
    }
    Ok(())
}

/// Returns the table of one server. Its data is deleted afterwards.
fn measure(server: &Server, data: Data, options: &Options) -> Result<String> {
    let mut cluster = Cluster::new(&options.data_dir)?;
    let flags: &[_] = if server.is_kontiki { &[] } else { &[ETCD_QUOTA] };
    cluster.start(server, Layout { members: 1, flags, ..Layout::default() })?;
    let interval = Duration::from_secs_f64(options.seconds);
    let list_time_max = Duration::from_secs_f64(options.list_seconds);
    let mut member = Member { cluster, data, namespaces: 0, interval, list_time_max };
    let mut table = format!(
        "\n{}\n\n| Operation | Result | Peak memory, MiB | Data in memory, MiB | Limit, MiB |\n\
         | --- | --- | ---: | ---: | ---: |\n",
        server.describe()
    );
    for (name, operation) in OPERATIONS {
        let (result, peak) = member.with_peak(operation);
        // A failure is a result too, and must not discard the earlier ones.
        let result = result.unwrap_or_else(|it| format!("**failed**: {}", it.replace('\n', " ")));
        let [used, limit] = ["kontiki_memory_data_bytes", "kontiki_memory_limit_bytes"]
            .map(|name| member.gauge(name).map(|it| format!("{it:.0}")).unwrap_or_default());
        let row = format!("| {name} | {result} | {peak} | {used} | {limit} |\n");
        eprint!("{row}");
        table += &row;
        if member.namespaces == 0 {
            break; // the load has failed
        }
    }
    Ok(table)
}
