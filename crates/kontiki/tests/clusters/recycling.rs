//! A node or host overwrites purged log segments once its state machines allow that, and erases them
//! when it stops.

use std::{fs, io, path::Path};

use kontiki::{Application, Command, Compaction, Context, EntryId, Raft, StateMachine, Typed};

use crate::{
    hosts::Hosts,
    support::{Cluster, eventually, quick, small_log, wiring},
};

const RAISE: &[u8] = b"raise";

/// Keeps no data, and allows recycling once it has applied [`RAISE`].
#[derive(Debug, Default)]
struct Levels {
    is_raised: bool,
}

impl StateMachine for Levels {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        self.is_raised |= command.data == RAISE;
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(vec![self.is_raised.into()])
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut flag = [0];
        from.read_exact(&mut flag)?;
        self.is_raised = flag == [1];
        Ok(())
    }

    fn allows_log_recycling(&self) -> bool {
        self.is_raised
    }
}

fn compaction() -> Compaction {
    Compaction { snapshot_after_bytes: 100_000, keep_bytes: 0, ..Compaction::default() }
}

async fn start(cluster: &Cluster) -> Raft<Levels> {
    let builder = wiring::node(Raft::builder(1, Levels::default()))
        .data_dir(cluster.data_dir(1))
        .bootstrap(cluster.members.clone())
        .log_options(small_log())
        .compaction(compaction())
        .tune(quick)
        .tune(|config| config.purge_entries_min = 1);
    builder.start().await.unwrap()
}

/// Returns the name and contents of each file of the log. A running node may remove some meanwhile.
fn files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let files = fs::read_dir(dir).unwrap().filter_map(|file| {
        let file = file.ok()?;
        Some((file.file_name().into_string().ok()?, fs::read(file.path()).ok()?))
    });
    files.collect()
}

fn is_recycled((name, content): &(String, Vec<u8>)) -> bool {
    name.contains(".wal") && content.get(8) == Some(&2)
}

fn is_pooled((name, _): &(String, Vec<u8>)) -> bool {
    name.starts_with("recycled-")
}

/// Writes to `busy` until the log in `dir` recycles, which it must not do before `last` has consented.
async fn assert_recycles_after_consent(dir: &Path, busy: &Raft<Levels>, last: &Raft<Levels>) {
    for _ in 0..40 {
        busy.propose(vec![1; 60_000]).await.unwrap();
        assert!(!files(dir).iter().any(|file| is_recycled(file) || is_pooled(file)));
    }
    last.propose(RAISE).await.unwrap();
    eventually("a segment is recycled while another waits", || async {
        busy.propose(vec![2; 60_000]).await.unwrap();
        let files = files(dir);
        (files.iter().any(is_recycled) && files.iter().any(is_pooled)).then_some(())
    })
    .await;
}

fn assert_is_erased(dir: &Path) {
    for file in files(dir) {
        // Erasing a segment ends with the removal of its table.
        let has_table = is_recycled(&file) && !file.1.len().is_power_of_two();
        assert!(!is_pooled(&file) && !has_table, "{}", file.0);
    }
}

#[tokio::test]
async fn a_node_recycles_only_when_allowed_and_leaves_no_purged_segment_at_shutdown() {
    let cluster = Cluster::new(1);
    let dir = cluster.data_dir(1).join("wal");
    let node = start(&cluster).await;
    assert_recycles_after_consent(&dir, &node, &node).await;
    node.shutdown().await.unwrap();
    assert_is_erased(&dir);
    let node = start(&cluster).await;
    assert!(node.read(|levels| levels.is_raised).await.unwrap());
    assert_eq!(node.status().await.unwrap().damaged, None);
}

#[tokio::test]
async fn a_host_recycles_only_when_all_its_replicas_allow_it() {
    let hosts = Hosts::new(1);
    let dir = hosts.dir.path().join("1/shared-wal");
    let builder = hosts.builder(1).machines("levels", |_| Ok(Levels::default()));
    let builder = builder.compaction(compaction()).tune(|config| config.purge_entries_min = 1);
    let host = builder.start().await.unwrap();
    let busy: Raft<Levels> = host.create(1, "levels", [1]).await.unwrap();
    let idle: Raft<Levels> = host.create(2, "levels", [1]).await.unwrap();
    busy.propose(RAISE).await.unwrap();
    assert_recycles_after_consent(&dir, &busy, &idle).await;
    host.shutdown().await.unwrap();
    assert_is_erased(&dir);
}

#[test]
fn a_pending_or_held_version_keeps_the_log_readable_for_an_earlier_library() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Release<const VERSION: u32>;

    impl<const VERSION: u32> Application for Release<VERSION> {
        type Command = ();
        type Response = ();

        const VERSION: u32 = VERSION;

        fn apply(&mut self, (): (), _: &Context) {}
    }

    assert!(Typed::new(Release::<1>).allows_log_recycling());
    assert!(!Typed::new(Release::<1>).hold_version(1).allows_log_recycling());
    assert!(!Typed::new(Release::<2>).allows_log_recycling());
}
