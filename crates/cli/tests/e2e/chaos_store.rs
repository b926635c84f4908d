//! Corrupts a server's store, which is then resynchronized from its peers.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use kontiki_test_support::incompressible;

use crate::{
    load::{CLIENTS, Load, pause},
    servers::{Servers, kontiki, run, shared, until},
};

/// The store is corrupted while the server is down. After a restart, the server reports the
/// corruption, serves no corrupt data, and is automatically resynchronized from its peers.
#[test]
fn store_corruption_is_detected_and_the_store_is_resynchronized() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        // Retain so little that the start of the log is purged.
        for flag in ["--log-keep-bytes=0", "--log-bytes-max=1048576", "--cache-bytes=65536"] {
            servers.set_flag(flag);
        }
        servers.start_all().await;
        let mut client = servers.client(0).await;
        for number in 0..400 {
            client.put(format!("filler{number}"), incompressible(8000), None).await.unwrap();
        }
        let load = Load::start(&servers, CLIENTS).await;
        pause(Duration::from_secs(1)).await;
        let victim = (servers.leader().await + 1) % 3;
        let other = (victim + 1) % 3;
        servers.kill(victim);
        flip_bytes(&store(&servers.data_dir(victim)));

        servers.start(victim);
        until("the alarm reaches all members", async || {
            servers.log(victim).contains("quarantined the corrupt store").then_some(())
        })
        .await;
        servers.until_ready(victim).await;
        until("the repaired member clears its alarm", async || {
            servers.log(victim).contains("clearing the CORRUPT alarm").then_some(())
        })
        .await;
        let endpoint = servers.endpoint(other);
        until("the alarm is cleared", async || {
            let output = kontiki(&["alarm", "list", "--endpoints", &endpoint]);
            (output.status.success() && output.stdout.is_empty()).then_some(())
        })
        .await;
        // It has all the data, and participates as before.
        servers.kill(other);
        pause(Duration::from_secs(1)).await;
        servers.start(other);
        servers.until_ready(other).await;
        load.finish().await;
        let aside = store(&servers.data_dir(victim)).with_extension("damaged-1");
        assert!(aside.is_dir(), "nothing is deleted");
    });
}

/// Corrupts several bytes in the middle of the largest file under `dir`, because some of its data
/// may be obsolete.
fn flip_bytes(dir: &Path) {
    let path = files(dir).into_iter().max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let written: Vec<usize> = (0..bytes.len()).filter(|&at| bytes[at] != 0).collect();
    let middle = &written[written.len() / 4..written.len() / 4 * 3];
    for &at in middle.iter().step_by(middle.len() / 8) {
        bytes[at] ^= 0x10;
    }
    eprintln!("corrupting {}", path.display());
    fs::write(path, bytes).unwrap();
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let (dirs, mut found): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    found.extend(dirs.iter().flat_map(|dir| files(dir)));
    found
}

fn store(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("store")
}
