//! Corrupts a byte of a server's log. The server detects this, and its peers repair the log.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use crate::{
    load::{CLIENTS, Load, pause},
    servers::{Servers, run, shared, until},
};

/// Pitfall D7: corruption of an acknowledged entry is not mistaken for a torn write. The server
/// starts and reports the corruption. It does not vote until its peers have restored the entries.
#[test]
fn a_flipped_byte_in_the_log_is_found_and_repaired() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let load = Load::start(&servers, CLIENTS).await;
        pause(Duration::from_secs(1)).await;
        let victim = (servers.leader().await + 1) % 3;
        let (other, third) = ((victim + 1) % 3, (victim + 2) % 3);
        for index in [victim, other, third] {
            servers.kill(index);
        }
        let (damaged, at) = flip_a_byte(&servers.data_dir(victim));

        // Two of three servers are up, and one has a corrupt log. It may have lost acknowledged
        // entries, so its vote must not elect a leader.
        servers.start(victim);
        servers.start(other);
        until("the server reports its corrupt log", async || {
            servers.log(victim).contains("log is corrupt; this node").then_some(())
        })
        .await;
        assert_corruption_is_logged(&servers.log(victim), &damaged, at);
        let mut client = servers.client(other).await;
        let read = client.get("k", None);
        let answer = tokio::time::timeout(Duration::from_secs(3), read).await;
        assert!(!matches!(answer, Ok(Ok(_))), "a server with a corrupt log has voted");

        servers.start(third);
        servers.until_ready(victim).await;
        // Once repaired, it forms a quorum with either peer.
        until("the server is repaired", async || {
            servers.log(victim).contains("repaired").then_some(())
        })
        .await;
        servers.kill(other);
        let gap = load.resumed_after(Instant::now()).await;
        eprintln!("writes resumed {gap:?} after the repaired server became needed for quorum");
        servers.start(other);
        servers.until_ready(other).await;
        load.finish().await;
    });
}

/// Asserts that the logged error names the file and the record that contains the corrupt byte.
fn assert_corruption_is_logged(log: &str, damaged: &Path, at: usize) {
    let mut lines = log.lines().filter_map(|line| serde_json::from_str(line).ok());
    let told = lines.find(|line: &serde_json::Value| {
        line["level"] == "error" && line["file"] == damaged.to_str().unwrap()
    });
    let told =
        told.unwrap_or_else(|| panic!("{} is missing from the log:\n{log}", damaged.display()));
    let offset = usize::try_from(told["offset"].as_u64().unwrap()).unwrap();
    assert!(4096 <= offset && offset <= at && at - offset < 1 << 20, "byte {at}: {told}");
}

/// Corrupts the middle of the data in the newest log segment. Returns the file and the offset.
fn flip_a_byte(data_dir: &Path) -> (PathBuf, usize) {
    let mut segments: Vec<PathBuf> = fs::read_dir(wal(data_dir))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .collect();
    // A server may be killed before it writes the first record of a new segment.
    segments.retain(|path| fs::read(path).unwrap()[4096..].iter().any(|&byte| byte != 0));
    segments.sort();
    let path = segments.pop().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let end = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    let at = 4096 + (end - 4096) / 2;
    bytes[at] ^= 0x10;
    fs::write(&path, bytes).unwrap();
    (path, at)
}

/// The directory of the log's segments.
fn wal(data_dir: &Path) -> PathBuf {
    let is_wal = |dir: &PathBuf| dir.file_name().is_some_and(|name| name == "wal");
    let mut open = vec![data_dir.to_owned()];
    while let Some(dir) = open.pop() {
        if is_wal(&dir) {
            return dir;
        }
        let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        open.extend(entries.filter(|path| path.is_dir()));
    }
    panic!("{} holds no log", data_dir.display());
}
