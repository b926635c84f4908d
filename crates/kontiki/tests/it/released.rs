//! Tests that data written by a released version of the library opens intact in every later one.
//!
//! `tests/released/program.rs` is the program that wrote it.

#[path = "../released/shop.rs"]
mod shop;

use std::{
    collections::BTreeMap,
    fs, io,
    panic::{RefUnwindSafe, UnwindSafe},
    path::Path,
};

use kontiki::{
    Application, Command, Compaction, Context, EntryId, GroupError, Host, LogOptions,
    NumberedCommand, Raft, StateMachine, Typed,
};
use serde::{Deserialize, Serialize};

use crate::support::free_port;

/// The program's state machine: a count per name. A command is a name, and its response is the new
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
async fn data_of_033d645_opens_intact() {
    check_fixture(include_bytes!("../released/033d645-library.tar.zst")).await;
}

#[tokio::test]
async fn data_of_206c5d1_opens_intact() {
    check_fixture(include_bytes!("../released/206c5d1-library.tar.zst")).await;
}

#[tokio::test]
async fn data_of_462a811_opens_intact() {
    check_fixture(include_bytes!("../released/462a811-library.tar.zst")).await;
}

#[tokio::test]
async fn data_of_bf7de4f_opens_intact() {
    check_fixture(include_bytes!("../released/bf7de4f-library.tar.zst")).await;
}

#[tokio::test]
async fn data_of_1cd2fe9_opens_intact() {
    check_fixture(include_bytes!("../released/1cd2fe9-library.tar.zst")).await;
}

#[tokio::test]
async fn data_of_6f7399b_opens_intact() {
    check_fixture(include_bytes!("../released/6f7399b-library.tar.zst")).await;
}

#[tokio::test]
async fn data_of_c922dd5_opens_intact() {
    check_fixture(include_bytes!("../released/c922dd5-library.tar.zst")).await;
}

/// Each fixture holds a snapshot, later log entries, client sessions, and an applied command
/// whose response was never delivered.
async fn check_fixture(archive: &[u8]) {
    let dir = tempfile::tempdir().unwrap();
    unpack(archive, dir.path());
    let raft = Raft::builder(1, Counts::default())
        .data_dir(dir.path().join("node"))
        .listen("127.0.0.1:0")
        .bootstrap([(1, "127.0.0.1:35190")]) // the original address; there are no peers
        .sessions()
        .log_options(LogOptions { segment_bytes: 1 << 18, ..LogOptions::default() })
        .compaction(Compaction { keep_bytes: 4096, ..Compaction::default() })
        .start()
        .await
        .unwrap();

    let pending = fs::read(dir.path().join("pending")).unwrap();
    let pending = NumberedCommand::from_bytes(pending).unwrap();
    let answer = raft.propose_numbered(&pending).await.unwrap();
    assert_eq!(answer.response, 1, "the command was applied twice");

    let counts = raft.read(|counts| counts.0.clone()).await.unwrap();
    let expected = [("after the snapshot", 30), ("before the snapshot", 50), ("numbered", 1)];
    assert_eq!(counts, expected.map(|(name, count)| (name.to_owned(), count)).into());
    raft.shutdown().await.unwrap();
}

/// The application of the fixture with groups: a balance per account.
#[derive(Default, Serialize, Deserialize)]
struct Ledger(BTreeMap<String, u64>);

#[derive(Serialize, Deserialize)]
enum Entry {
    Add { account: String, amount: u64 },
}

impl Application for Ledger {
    type Command = Entry;
    type Response = u64;

    fn apply(&mut self, Entry::Add { account, amount }: Entry, _: &Context) -> u64 {
        let balance = self.0.entry(account).or_default();
        *balance += amount;
        *balance
    }
}

/// Each ledger received 40 additions of the same amount, spread over 7 accounts.
async fn assert_ledger(raft: &Raft<Typed<Ledger>>, amount: u64) {
    raft.execute(Entry::Add { account: "account-0".into(), amount: 0 }).await.unwrap();
    let found = raft.read(|ledger| (ledger.0.len(), ledger.0.values().sum::<u64>())).await;
    assert_eq!(found.unwrap(), (7, 40 * amount));
}

#[tokio::test]
async fn typed_applications_and_hosts_of_462a811_open_intact() {
    check_groups_fixture(include_bytes!("../released/462a811-groups.tar.zst")).await;
}

#[tokio::test]
async fn typed_applications_and_hosts_of_bf7de4f_open_intact() {
    check_groups_fixture(include_bytes!("../released/bf7de4f-groups.tar.zst")).await;
}

#[tokio::test]
async fn typed_applications_and_hosts_of_1cd2fe9_open_intact() {
    check_groups_fixture(include_bytes!("../released/1cd2fe9-groups.tar.zst")).await;
}

#[tokio::test]
async fn typed_applications_and_hosts_of_6f7399b_open_intact() {
    check_groups_fixture(include_bytes!("../released/6f7399b-groups.tar.zst")).await;
}

#[tokio::test]
async fn typed_applications_and_hosts_of_c922dd5_open_intact() {
    check_groups_fixture(include_bytes!("../released/c922dd5-groups.tar.zst")).await;
}

/// The fixture holds a typed standalone node, and three hosts with groups 1 to 12. Even groups have
/// a snapshot, and group 5 was deleted.
async fn check_groups_fixture(archive: &[u8]) {
    let dir = tempfile::tempdir().unwrap();
    unpack(archive, dir.path());
    let single = Raft::builder(1, Typed::new(Ledger::default()))
        .data_dir(dir.path().join("single"))
        .listen("127.0.0.1:0")
        .bootstrap([(1, "127.0.0.1:35304")]);
    let single = single.start().await.unwrap();
    assert_ledger(&single, 99).await;
    single.shutdown().await.unwrap();

    let peers = [1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", free_port())));
    let mut hosts = Vec::new();
    for id in 1..=3 {
        let host = Host::builder(id)
            .data_dir(dir.path().join(format!("host-{id}")))
            .peers(peers.clone())
            .machines("ledger", |_| Ok(Typed::new(Ledger::default())));
        hosts.push(host.start().await.unwrap());
    }
    for host in &hosts {
        for group in (1..=12).filter(|&group| group != 5) {
            assert_ledger(&host.open(group).await.unwrap(), group).await;
        }
    }
    let recreated = hosts[0].create::<Typed<Ledger>>(5, "ledger", [1, 2, 3]).await;
    assert!(matches!(recreated, Err(GroupError::Deleted(_))), "{recreated:?}");
    for host in hosts {
        host.shutdown().await.unwrap();
    }
}

/// The report lists the cached responses of prepared commands, and the state, which includes the
/// version at which each command ran. The second start finds what the first one has written.
#[tokio::test]
async fn a_typed_application_of_462a811_keeps_its_state_and_responses() {
    let root = tempfile::tempdir().unwrap();
    unpack(include_bytes!("../released/462a811-typed.tar.zst"), root.path());
    for dir in ["log", "snapshot"].map(|name| root.path().join(name)) {
        let expected = fs::read_to_string(dir.join("report")).unwrap();
        for _ in 0..2 {
            let raft = shop::start(&dir).await;
            assert_eq!(shop::report(&raft, &dir).await, expected);
            raft.snapshot_now().await.unwrap();
            raft.shutdown().await.unwrap();
        }
    }
}

/// The released handles have these auto traits. This fails at compile time.
const _: () = {
    const fn has_auto_traits<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
    has_auto_traits::<Raft<Counts>>();
    has_auto_traits::<kontiki::session::ClientSession<Counts>>();
    has_auto_traits::<kontiki::state::TypedSnapshot<std::cell::Cell<u8>>>();
};

/// Programs import these modules with globs, so a new trait must not make a released name ambiguous.
mod glob_imports {
    use kontiki::{remote::*, *};

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Empty;

    impl Application for Empty {
        type Command = ();
        type Response = ();

        fn apply(&mut self, (): (), _: &Context) {}
    }

    #[test]
    fn the_version_of_an_application_is_unambiguous() {
        let _uses_remote: Option<Request<()>> = None;
        assert_eq!(Empty::VERSION, 1);
    }
}
