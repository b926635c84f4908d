//! What a program stored through the library opens in every later version, whole.
//!
//! `tests/released/program.rs` is the program that wrote it. `.ci/run` compiles it, unchanged,
//! against today's library.

use std::{
    collections::BTreeMap,
    fs, io,
    panic::{RefUnwindSafe, UnwindSafe},
    path::Path,
};

use kontiki::{Command, Compaction, EntryId, LogOptions, NumberedCommand, Raft, StateMachine};

/// The state machine of the program: names with counts. A command is a name, its answer the new
/// count.
#[derive(Default)]
struct Counts(BTreeMap<String, u64>);

impl StateMachine for Counts {
    type Response = u64;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> u64 {
        let name = String::from_utf8(command.data.to_vec()).unwrap();
        let count = self.0.entry(name).or_default();
        *count += 1;
        *count
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        let lines = self.0.iter().map(|(name, count)| format!("{name} {count}\n"));
        Ok(lines.collect::<String>().into_bytes())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let text = io::read_to_string(from)?;
        let pairs = text.lines().map(|line| line.rsplit_once(' ').unwrap());
        self.0 = pairs.map(|(name, count)| (name.to_owned(), count.parse().unwrap())).collect();
        Ok(())
    }
}

fn unpack(archive: &[u8], into: &Path) {
    let unpacked = ruzstd::decoding::StreamingDecoder::new(archive).unwrap();
    tar::Archive::new(unpacked).unpack(into).unwrap();
}

#[tokio::test]
async fn a_node_of_033d645_opens_with_all_that_it_stored() {
    check_fixture(include_bytes!("../released/033d645-library.tar.zst")).await;
}

#[tokio::test]
async fn a_node_of_206c5d1_opens_with_all_that_it_stored() {
    check_fixture(include_bytes!("../released/206c5d1-library.tar.zst")).await;
}

/// Each fixture holds a snapshot, later log entries, client sessions, and an applied command
/// whose response was never delivered.
async fn check_fixture(archive: &[u8]) {
    let dir = tempfile::tempdir().unwrap();
    unpack(archive, dir.path());
    let raft = Raft::builder(1, Counts::default())
        .data_dir(dir.path().join("node"))
        .listen("127.0.0.1:0")
        .bootstrap([(1, "127.0.0.1:35190")]) // as it was; nobody else is asked
        .sessions()
        .log_options(LogOptions { segment_bytes: 1 << 18, ..LogOptions::default() })
        .compaction(Compaction { keep_bytes: 4096, ..Compaction::default() })
        .start()
        .await
        .unwrap();

    let pending = fs::read(dir.path().join("pending")).unwrap();
    let pending = NumberedCommand::from_bytes(pending).unwrap();
    let answer = raft.propose_numbered(&pending).await.unwrap();
    assert_eq!(answer.response, 1, "it was applied a second time");

    let counts = raft.read(|counts| counts.0.clone()).await.unwrap();
    let expected = [("after the snapshot", 30), ("before the snapshot", 50), ("numbered", 1)];
    assert_eq!(counts, expected.map(|(name, count)| (name.to_owned(), count)).into());
    raft.shutdown().await.unwrap();
}

/// The released handles have these auto traits. This fails at compile time.
const _: () = {
    const fn has_auto_traits<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
    has_auto_traits::<Raft<Counts>>();
    has_auto_traits::<kontiki::ClientSession<Counts>>();
};
