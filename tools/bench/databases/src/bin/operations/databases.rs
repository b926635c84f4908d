//! `kontiki admin`, and the other operations on a whole database.

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Command, Stdio},
};

use kontiki_http::Access;
use kontiki_sqlite::{Db, rusqlite::Connection, sql::Builder};
use kontiki_test_support::free_ports;
use tokio::task::{JoinSet, spawn_blocking};

use crate::{Outcome, Timings, against};

/// Adds about 1 MB.
const FILL: &str = "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT 9000)
    INSERT INTO events (tag, body) SELECT i, printf('%0100d', i) FROM n";

const TOKEN: &str = "secret";

pub(crate) async fn measure(
    dir: &Path,
    megabytes: u32,
    kontiki: &str,
    timings: &mut Timings,
) -> Outcome {
    let nodes = against::start(dir).await?;
    for _ in 0..megabytes {
        nodes[0].execute(FILL, ()).await?;
    }
    let mut servers = JoinSet::new();
    let mut endpoints = Vec::new();
    for db in &nodes {
        db.query_one::<i64>("SELECT 1", ()).await?;
        let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0]));
        let router = kontiki_http::admin_router(db.raft().clone(), Access::bearer(TOKEN));
        servers.spawn(kontiki_http::serve(address, router));
        endpoints.push(address.to_string());
    }
    let admin = async |args: &[&str]| -> Outcome {
        let mut command = Command::new(std::path::absolute(kontiki)?);
        command.current_dir(dir).arg("admin").args(args).stdout(Stdio::null());
        command.args(["--endpoints", &endpoints.join(","), "--token", TOKEN]);
        let status = spawn_blocking(move || command.status()).await??;
        if status.success() { Ok(()) } else { Err(status.to_string().into()) }
    };
    timings.measure("`admin status`", admin(&["status"])).await?;
    timings.measure("`admin backup`", admin(&["backup", "backup"])).await?;
    timings.measure("`admin verify`", admin(&["verify", "backup"])).await?;
    timings.measure("`admin export`", admin(&["export", "export"])).await?;
    timings.measure("`admin compare`", admin(&["compare"])).await?;
    timings
        .measure("`admin repair`", admin(&["repair", &nodes[1].raft().identity().id.to_string()]))
        .await?;
    timings.measure("`Db::vacuum`", async { Ok(nodes[0].vacuum().await?) }).await?;
    servers.shutdown().await;
    for db in nodes {
        db.shutdown().await?;
    }

    let restore = start(dir.join("restored"), |node| node.restore(dir.join("backup")));
    timings.measure("Start from a backup", restore).await?.shutdown().await?;
    let import = start(dir.join("imported"), |node| node.import(dir.join("export"), 1));
    timings.measure("Start from a SQLite file", import).await?.shutdown().await?;

    let plain = Connection::open(dir.join("export"))?;
    let copy = dir.join("copy").display().to_string();
    let vacuum = async { Ok(plain.execute("VACUUM INTO ?", [copy])?) };
    timings.measure("Plain SQLite: `VACUUM INTO`", vacuum).await?;
    let check = async { Ok(plain.query_one("PRAGMA integrity_check", [], |_| Ok(()))?) };
    timings.measure("Plain SQLite: `integrity_check`", check).await
}

/// Starts a single node.
async fn start(dir: impl AsRef<Path>, source: impl FnOnce(Builder) -> Builder) -> Outcome<Db> {
    let socket = TcpListener::bind("127.0.0.1:0")?;
    let address = socket.local_addr()?.to_string();
    let node = Db::builder(dir.as_ref(), &address, [&address]).migrations([against::schema()]);
    Ok(source(node).start_with(|node| node.listener(socket)).await?)
}
