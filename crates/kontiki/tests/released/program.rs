//! What a program stored through the library opens in every later version: `make` fills a
//! directory, `check` opens it. It wrote the `*-library` fixtures, as an example of each release.
use std::{collections::BTreeMap, env, error::Error, fs, io, time::Duration};

use kontiki::{Command, Compaction, EntryId, LogOptions, NumberedCommand, Raft, StateMachine};

/// Names with counts; a command is a name, its answer the new count.
#[derive(Default)]
struct Counts(BTreeMap<String, u64>);

impl StateMachine for Counts {
    type Response = u64;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> u64 {
        let count =
            self.0.entry(String::from_utf8_lossy(&command.data[..]).into_owned()).or_default();
        *count += 1;
        *count
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(self
            .0
            .iter()
            .map(|(name, count)| format!("{name} {count}\n"))
            .collect::<String>()
            .into_bytes())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let text = io::read_to_string(from)?;
        let pairs = text.lines().filter_map(|line| line.rsplit_once(' '));
        self.0 = pairs.map(|(name, count)| (name.to_owned(), count.parse().unwrap_or(0))).collect();
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = env::args().skip(1);
    let (what, dir) =
        (args.next().unwrap_or_default(), args.next().ok_or("usage: make|check DIR")?);
    let raft = Raft::builder(1, Counts::default())
        .data_dir(format!("{dir}/node"))
        .listen("127.0.0.1:35190")
        .bootstrap([(1, "127.0.0.1:35190")])
        .sessions()
        .log_options(LogOptions { segment_bytes: 1 << 18, ..LogOptions::default() })
        .compaction(Compaction { keep_bytes: 4096, ..Compaction::default() })
        .request_timeout(Duration::from_secs(5))
        .start()
        .await?;
    let pending = format!("{dir}/pending");
    if what == "make" {
        let session = raft.session().await?;
        for _ in 0..50 {
            session.propose("before the snapshot").await?;
        }
        raft.snapshot_now().await?;
        for _ in 0..30 {
            raft.propose("after the snapshot").await?;
        }
        // Applied, and its client died before it heard so: it must not be applied again.
        let command = session.number("numbered");
        fs::write(&pending, command.to_bytes())?;
        raft.propose_numbered(&command).await?;
        std::process::exit(0); // no orderly end
    }
    let command = NumberedCommand::from_bytes(fs::read(&pending)?)
        .ok_or("the numbered command cannot be read")?;
    assert_eq!(raft.propose_numbered(&command).await?.response, 1, "applied twice");
    let counts = raft.read(|counts| counts.0.clone()).await?;
    let expected = [("after the snapshot", 30), ("before the snapshot", 50), ("numbered", 1)];
    assert_eq!(counts, expected.map(|(name, count)| (name.to_owned(), count)).into());
    raft.shutdown().await.map_err(|fault| format!("{fault:?}"))?;
    println!("the same state, and nothing applied twice");
    Ok(())
}
