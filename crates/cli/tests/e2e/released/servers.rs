//! The three-member cluster that each release has stored serves its keys and their history.
//!
//! A fixture holds three data directories, and in `seen` what their clients saw. The data includes
//! history, deletions, a compaction, and large and unusual keys. The third server had replaced
//! another. The first was shut down cleanly, and the others were killed.
//!
//! The recorded ports may be in use, so the members move to new ones, as `--initial-cluster` lists.

use std::fs;

use super::{CURRENT_LEVEL, LOWEST_LEVEL, ask, unpack, until_level, until_level_at};
use crate::servers::{Servers, kontiki, run, shared, until};

const ALL_KEYS: [&str; 5] = ["get", "--prefix", "", "-w", "json"];

#[test]
fn the_cluster_of_033d645_opens_intact() {
    assert_cluster_opens(include_bytes!("../../released/033d645-servers.tar.zst"));
}

#[test]
fn the_cluster_of_206c5d1_opens_intact() {
    assert_cluster_opens(include_bytes!("../../released/206c5d1-servers.tar.zst"));
}

#[test]
fn the_cluster_of_462a811_opens_intact() {
    assert_cluster_opens(include_bytes!("../../released/462a811-servers.tar.zst"));
}

#[test]
fn the_cluster_of_bf7de4f_opens_intact() {
    assert_cluster_opens(include_bytes!("../../released/bf7de4f-servers.tar.zst"));
}

#[test]
fn the_cluster_of_1cd2fe9_opens_intact() {
    assert_cluster_opens(include_bytes!("../../released/1cd2fe9-servers.tar.zst"));
}

#[test]
fn the_cluster_of_6f7399b_opens_intact() {
    assert_cluster_opens(include_bytes!("../../released/6f7399b-servers.tar.zst"));
}

#[test]
fn the_cluster_of_c922dd5_opens_intact() {
    assert_cluster_opens(include_bytes!("../../released/c922dd5-servers.tar.zst"));
}

fn assert_cluster_opens(fixture: &[u8]) {
    let _shared = shared();
    run(Box::pin(async {
        Cluster::unpack(fixture).assert_serves_whole().await;
        for missing in 0..3 {
            Cluster::unpack(fixture).assert_serves_without(missing).await;
        }
        Cluster::unpack(fixture).assert_each_member_rebuilds().await;
    }));
}

/// A stored cluster, and the responses that its release gave.
struct Cluster {
    servers: Servers,
    keys: String,
    old_revision: String,
    old_keys: String,
    compacted_revision: String,
    compaction_error: String,
    member_ids: Vec<String>,
}

impl Cluster {
    fn unpack(fixture: &[u8]) -> Self {
        let mut servers = unpack(fixture);
        servers.set_flag("--initial-cluster-token=formats");
        let read = |name: &str| fs::read_to_string(servers.dir.path().join(name)).unwrap();
        let seen = read("seen");
        let mut lines = seen.lines();
        let first_retained: u64 = read("compacted").trim().parse().unwrap();
        Self {
            keys: lines.next().unwrap().to_owned(),
            old_revision: read("old").trim().to_owned(),
            old_keys: lines.next().unwrap().to_owned(),
            compacted_revision: (first_retained - 1).to_string(),
            compaction_error: lines.next().unwrap().to_owned(),
            member_ids: sorted_ids(lines),
            servers,
        }
    }

    /// The second start reads whatever the first one has migrated.
    async fn assert_serves_whole(&mut self) {
        for _ in 0..2 {
            self.assert_serves(&[0, 1, 2]).await;
            until_level(&self.servers, CURRENT_LEVEL).await;
            (0..3).for_each(|index| self.servers.kill(index));
        }
    }

    async fn assert_serves_without(&mut self, missing: usize) {
        let present: Vec<usize> = (0..3).filter(|&index| index != missing).collect();
        self.assert_serves(&present).await;
        until_level_at(&self.servers, &present, LOWEST_LEVEL).await;
        self.assert_serves(&[missing]).await;
        until_level(&self.servers, CURRENT_LEVEL).await;
    }

    /// Starts these members, and checks their data and that they accept writes.
    async fn assert_serves(&mut self, indexes: &[usize]) {
        for &index in indexes {
            self.servers.start(index);
        }
        for &index in indexes {
            self.servers.until_ready(index).await;
            self.until_moved(index, indexes).await;
            let name = self.servers.name(index);
            let at = self.servers.endpoint(index);
            let at_revision = |revision| ask(&at, &[&ALL_KEYS[..], &["--rev", revision]].concat());
            let keys = ask(&at, &ALL_KEYS);
            assert!(keys == self.keys, "{name}: the keys differ: {keys:.300}");
            assert!(
                at_revision(&self.old_revision) == self.old_keys,
                "{name}: the history differs"
            );
            let rejection = at_revision(&self.compacted_revision);
            assert!(rejection.contains(&self.compaction_error), "{name}: {rejection}");
            assert_eq!(sorted_ids(ask(&at, &["members"]).lines()), self.member_ids, "{name}");
            assert_eq!(ask(&at, &["put", "probe", "value"]), "OK", "{name}");
            assert_eq!(ask(&at, &["del", "probe"]), "1", "{name}");
        }
    }

    /// Waits until a member knows the new ports. Each move closes connections, which can lose a request.
    async fn until_moved(&self, at: usize, indexes: &[usize]) {
        until("the members have moved", async || {
            let members = ask(&self.servers.endpoint(at), &["members"]);
            let has_moved = |&index: &usize| members.contains(&self.servers.peer_url(index));
            indexes.iter().all(has_moved).then_some(())
        })
        .await;
    }

    /// No peer can repair a rebuilt member, so each directory must hold all keys.
    async fn assert_each_member_rebuilds(&mut self) {
        for index in 0..3 {
            let rebuilt = kontiki(&[
                "rebuild",
                &format!("--data-dir={}", self.servers.data_dir(index).display()),
                &format!("--peer-url={}", self.servers.peer_url(index)),
                "--i-accept-data-loss",
            ]);
            assert!(rebuilt.status.success(), "{rebuilt:?}");
            self.servers.become_joiner(index); // its address differs from that of the founder
            self.servers.start(index);
            self.servers.until_ready(index).await;
            let keys = ask(&self.servers.endpoint(index), &ALL_KEYS);
            assert!(keys == self.keys, "{}: the keys differ", self.servers.name(index));
            self.servers.stop(index).await;
        }
    }
}

/// Takes the lines of `kontiki members`.
fn sorted_ids<'a>(members: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut ids: Vec<_> = members.map(|line| line.split(',').next().unwrap().to_owned()).collect();
    ids.sort();
    ids
}
