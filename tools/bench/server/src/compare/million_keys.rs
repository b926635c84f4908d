//! Backup, restore, restart and a paginated list, on one server with a million keys.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use serde_json::{Value, json};

use super::{
    history, steady_writer,
    stopwatch::{self, milliseconds_since},
};
use crate::{
    Result,
    cluster::Cluster,
    load::proc_sample,
    server::{Server, output_of},
};

const KEYS: u64 = 1_000_000;

#[derive(Clone, Copy)]
pub(super) enum Operation {
    Backup,
    Restore,
    Restart,
    List,
    ListUnderWrites,
}

pub(super) fn load(cluster: &mut Cluster) -> Result {
    cluster.run_checked(&format!("load --key-space {KEYS} --clients 8"))?;
    history::add(cluster, KEYS)
}

impl Operation {
    /// Fails if a tool that the operation needs is missing.
    pub(super) fn check_tools(self, server: &Server) -> Result {
        let tools: &[_] = match self {
            _ if server.is_kontiki => &[],
            Self::Backup => &["etcdctl"],
            Self::Restore => &["etcdctl", "etcdutl"],
            Self::Restart | Self::List | Self::ListUnderWrites => &[],
        };
        tools.iter().try_for_each(|name| output_of(server.tool(name).arg("--help")).map(drop))
    }

    pub(super) fn run(self, cluster: &mut Cluster, server: &Server) -> Result<Value> {
        match self {
            Self::Backup => backup(cluster, server),
            Self::Restore => restore(cluster, server),
            Self::Restart => Ok(json!({
                "first_response_ms": milliseconds_since(cluster.restart()?),
                "memory_mb": proc_sample(cluster.pid()).rss_kb as f64 * 1024.0 / 1e6,
            })),
            Self::List => {
                cluster.restart()?;
                stopwatch::measure(cluster.pid(), || list(cluster))
            }
            Self::ListUnderWrites => {
                cluster.restart()?;
                let list = || stopwatch::measure(cluster.pid(), || list(cluster));
                steady_writer::during(cluster.endpoint(), KEYS, list)
            }
        }
    }
}

fn backup_file(cluster: &Cluster) -> PathBuf {
    cluster.directory().join("backup.db")
}

/// Runs a `snapshot` subcommand, and returns its duration in milliseconds.
fn snapshot(mut tool: Command, verb: &str, file: &Path, flag: &str) -> Result<f64> {
    let start = Instant::now();
    output_of(tool.args(["snapshot", verb, flag]).arg(file))?;
    Ok(milliseconds_since(start))
}

fn backup(cluster: &Cluster, server: &Server) -> Result<Value> {
    let file = backup_file(cluster);
    fs::remove_file(&file).ok(); // it exists after the first round
    let flag = format!("--endpoints={}", cluster.endpoint());
    let wall_ms = snapshot(server.tool("etcdctl"), "save", &file, &flag)?;
    let size = fs::metadata(&file).map_err(|it| format!("cannot read the backup: {it}"))?.len();
    Ok(json!({"wall_ms": wall_ms, "file_mb": size as f64 / 1e6}))
}

fn restore(cluster: &Cluster, server: &Server) -> Result<Value> {
    let (file, target) = (backup_file(cluster), cluster.directory().join("restored"));
    if !file.exists() {
        backup(cluster, server)?;
    }
    let flag = format!("--data-dir={}", target.display());
    let wall_ms = snapshot(server.tool("etcdutl"), "restore", &file, &flag)?;
    fs::remove_dir_all(&target)
        .map_err(|it| format!("cannot remove {}: {it}", target.display()))?;
    Ok(json!({"wall_ms": wall_ms}))
}

fn list(cluster: &Cluster) -> Result {
    let keys = cluster.connect()?.list(|keys| keys <= KEYS)?;
    if keys == KEYS { Ok(()) } else { Err(format!("the list returned {keys} of {KEYS} keys")) }
}
