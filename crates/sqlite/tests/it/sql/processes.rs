//! The examples, as separate processes.

use std::{
    collections::BTreeSet,
    env, fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use kontiki_sqlite::{Db, export_backup, sql::Sql};
use kontiki_test_support::{Process, example, free_ports, raw};
use tokio::task::JoinSet;

use super::bank::{Bank, Transfer, TransfersAfter};
use crate::{
    app::{soon, until},
    site::dump,
};

/// The arguments of node `at`.
fn own_first(ports: &[u16], at: usize) -> impl Iterator<Item = String> {
    ports.iter().cycle().skip(at).take(ports.len()).map(u16::to_string)
}

#[test]
fn the_program_of_the_readme_runs_on_three_nodes() {
    let (_, code) = include_str!("../../../examples/notes.rs").split_once(")]\n\n").unwrap();
    assert!(fs::read_to_string("../../README.md").unwrap().contains(code));
    assert!(code.split_once("async fn main").unwrap().1.lines().count() <= 15);
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(3);
    let start = |at| Process::piped(example("notes").args(own_first(&ports, at)).current_dir(&dir));
    for rows in [3, 6] {
        let mut nodes = [0, 1, 2].map(start);
        let counts = nodes.iter_mut().map(|node| node.lines().next().unwrap().matches('(').count());
        assert_eq!(counts.max(), Some(rows));
    }
}

/// If `KONTIKI_FAKETIME` is the path of libfaketime, the clocks of the nodes are a year apart.
fn faketime() -> Option<String> {
    env::var("KONTIKI_FAKETIME").ok().filter(|path| !path.is_empty())
}

fn start_bank(dir: &Path, ports: &[u16], at: usize) -> Process {
    let mut command = example("bank");
    command.args(["serve", &format!("127.0.0.1:{}", ports[at])]).args(own_first(&ports[3..], at));
    if let Some(library) = faketime() {
        command.env("LD_PRELOAD", library).env("FAKETIME", ["-400d", "+0", "+400d"][at]);
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_DISABLE_SHM", "1");
    }
    Process::start(command.env("BANK_TOKEN", "secret").current_dir(dir))
}

#[tokio::test]
async fn kills_lose_and_duplicate_no_command_or_event() {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(6);
    let urls = [0, 1, 2].map(|at| format!("http://127.0.0.1:{}", ports[at]));
    let connect = |urls: &[String]| {
        Db::remote(kontiki_http::connect(urls).bearer("secret").build::<Sql<Bank>>().unwrap())
    };
    let mut nodes = [0, 1, 2].map(|at| Some(start_bank(dir.path(), &ports, at)));
    let is_done = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for writer in 0..8 {
        let (db, is_done) = (connect(&urls), Arc::clone(&is_done));
        writers.spawn(async move {
            let mut acknowledged = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                let memo = format!("{writer}/{}", acknowledged.len());
                let id =
                    db.call(Transfer { payer: 1, payee: 2, amount: 1, memo: memo.clone() }).await;
                acknowledged.push((id.unwrap(), memo));
            }
            acknowledged
        });
    }
    let db = connect(&urls);
    let mut feed = db.feed(None);
    let mut events: Vec<(i64, String)> = Vec::new();
    let mut read_until = async |count| {
        while events.len() < count {
            let cursor = events.last().map_or(0, |event| event.0);
            events.extend(soon(feed.next(TransfersAfter(cursor))).await.unwrap());
        }
    };
    let count = "SELECT count(*) FROM transfers";
    for kill in 0..if env::var_os("KONTIKI_SLOW_TESTS").is_some() { 100 } else { 6 } {
        let at = kill % 3;
        read_until(connect(&urls[at..=at]).query_one::<usize>(count, ()).await.unwrap() + 50).await;
        nodes[at] = None;
        nodes[at] = Some(start_bank(dir.path(), &ports, at));
    }
    is_done.store(true, Ordering::Relaxed);
    let acknowledged: BTreeSet<_> = writers.join_all().await.into_iter().flatten().collect();
    for url in urls.chunks(1) {
        assert_eq!(connect(url).query_one::<usize>(count, ()).await.unwrap(), acknowledged.len());
    }
    read_until(acknowledged.len()).await;
    assert!(events.iter().eq(&acknowledged));
    let years =
        db.query_one::<i64>("SELECT count(DISTINCT substr(created, 1, 4)) FROM transfers", ());
    assert!(1 < years.await.unwrap() || faketime().is_none());

    let exported = download(&urls[0], &dir.path().join("plain"));
    drop(nodes);
    for port in &ports[3..] {
        let mut rows = dump(&dir.path().join(format!("bank-data/{port}/data.sqlite")));
        rows.retain(|row| !row.contains("_kontiki_migrations"));
        assert!(rows == exported, "the node on port {port} differs");
    }
    println!("{} transfers", events.len());
}

/// Exports a backup of the node at `url`, and returns its contents.
fn download(url: &str, to: &Path) -> Vec<String> {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    let mut stream = std::net::TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    stream.write_all(b"POST /kontiki/backup HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer secret\r\n\r\n").unwrap();
    let mut response = BufReader::new(stream);
    let mut backup = Vec::new();
    loop {
        // An empty line ends the headers and each chunk. The length of the next chunk follows.
        let mut lines =
            (&mut response).lines().map(Result::unwrap).skip_while(|line| !line.is_empty());
        let length = u64::from_str_radix(&lines.nth(1).unwrap(), 16).unwrap();
        if (&mut response).take(length).read_to_end(&mut backup).unwrap() == 0 {
            export_backup(&backup[..], to).unwrap();
            return dump(to);
        }
    }
}

#[tokio::test]
async fn the_service_of_the_guide_runs_on_three_nodes() {
    let (_, code) =
        include_str!("../../../examples/ledger/transfer.rs").split_once("\n\n").unwrap();
    assert!(fs::read_to_string("../../docs/library/sql.md").unwrap().contains(code));
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cluster.secret"), "0123456789abcdef".repeat(4)).unwrap();
    fs::write(dir.path().join("admin.token"), "token").unwrap();
    let seeds: Vec<_> = free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let start = |at: usize| {
        Process::start(
            example("ledger").arg(at.to_string()).arg(&seeds[at]).args(&seeds).current_dir(&dir),
        )
    };
    let _nodes = [0, 1, 2].map(start);
    for (at, path, expected) in [
        (0, "1/2/30", "70"),
        (1, "1/2/71", "funds"),
        (2, "1/9/1", "funds"),
        (0, "1/1/71", "funds"),
        (1, "1/2/70", "\n0"),
    ] {
        until(async || raw::try_get(&seeds[at], "/").is_ok_and(|reply| reply.contains(" 404 ")))
            .await;
        let reply = raw::exchange(
            &seeds[at],
            &format!("POST /transfer/{path} HTTP/1.1\r\nhost: localhost"),
            &[],
        )
        .unwrap();
        assert!(reply.ends_with(expected), "{reply}");
    }
}
