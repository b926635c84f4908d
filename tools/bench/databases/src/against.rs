//! What the programs share that the script `against` also builds against a release.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use kontiki::Role;
use kontiki_sqlite::Db;
use tokio::task::JoinSet;

use crate::{Outcome, load};

/// The size of the table `accounts`.
pub(crate) const ROWS: usize = 10_000;

/// Alternates between this tree's program and the release's, if there is one. Returns the table cells of
/// their results and the ratio, unless there are no rounds.
pub(crate) fn compare(
    programs: &[PathBuf],
    dir: &str,
    case: usize,
    rounds: usize,
) -> Outcome<Option<String>> {
    let mut results = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for build in (0..programs.len()).map(|turn| (round + turn) % programs.len()) {
            let mut command = Command::new(&programs[build]);
            command.args(["measure", dir, &case.to_string()]).stderr(Stdio::inherit());
            let result = String::from_utf8(command.output()?.stdout)?.trim().parse();
            results[build].push(result.map_err(|_| format!("{command:?} has failed"))?);
        }
    }
    let [Some((median, text)), released] = results.map(summarize) else { return Ok(None) };
    let (ratio, released) =
        released.map(|(base, text)| (format!("{:.2}", median / base), text)).unwrap_or_default();
    Ok(Some(format!("{text} | {released} | {ratio}")))
}

/// Returns the median, and a text that adds the range.
fn summarize(mut results: Vec<f64>) -> Option<(f64, String)> {
    results.sort_by(f64::total_cmp);
    let low = results.first()?;
    let high = results.last()?;
    let median = results[(results.len() - 1) / 2].midpoint(results[results.len() / 2]);
    let digits = usize::from(median < 100.0);
    Some((median, format!("{median:.digits$} ({low:.digits$} to {high:.digits$})")))
}

pub(crate) fn schema() -> String {
    format!(
        "{};
        CREATE TABLE accounts (id INTEGER PRIMARY KEY, owner INTEGER, balance INTEGER);
        CREATE INDEX owners ON accounts (owner);
        WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT {ROWS})
        INSERT INTO accounts SELECT i, i, 0 FROM n",
        load::CREATE
    )
}

/// Starts three nodes in this process. The leader comes first.
pub(crate) async fn start(dir: &Path) -> Outcome<Vec<Db>> {
    let mut sockets = Vec::new();
    let mut seeds = Vec::new();
    for _ in 0..3 {
        let socket = TcpListener::bind("127.0.0.1:0")?;
        seeds.push(socket.local_addr()?.to_string());
        sockets.push(socket);
    }
    let mut starts = JoinSet::new();
    for (id, socket) in sockets.into_iter().enumerate() {
        let node = Db::builder(dir.join(id.to_string()), &seeds[id], &seeds).migrations([schema()]);
        starts.spawn(node.start_with(|node| node.listener(socket)));
    }
    let mut nodes = starts.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    for db in &nodes {
        db.execute("UPDATE accounts SET balance = balance + 1 WHERE id = 0", ()).await?;
    }
    nodes.sort_by_key(|db| db.raft().watch().borrow().role != Role::Leader);
    Ok(nodes)
}
