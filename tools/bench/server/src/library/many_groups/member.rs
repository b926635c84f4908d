//! One of the benchmark's processes. It reads commands from stdin and prints one line for each.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kontiki::{Bytes, Command, EntryId, Host, Raft, Role, StateMachine};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use super::Result;

const COMMAND: [u8; 100] = [7; 100];

struct Nothing;

impl StateMachine for Nothing {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {}

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

enum Member {
    Host(Host),
    Standalone(Raft<Nothing>),
}

pub(crate) async fn run(
    dir: &Path,
    id: u64,
    addresses: &[String],
    is_standalone: bool,
) -> Result<()> {
    let (dir, peers) = (dir.join(id.to_string()), (1..).zip(addresses.iter().map(String::as_str)));
    let member = if is_standalone {
        Member::Standalone(Raft::builder(id, Nothing).data_dir(dir).bootstrap(peers).start().await?)
    } else {
        let builder = Host::builder(id).data_dir(dir).peers(peers);
        Member::Host(builder.machines("nothing", |_| Ok(Nothing)).start().await?)
    };
    let (sender, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        io::stdin().lines().map_while(io::Result::ok).all(|it| sender.send(it).is_ok())
    });
    println!("0");
    while let Some(line) = lines.recv().await {
        let (command, number) = line.split_once(' ').ok_or("invalid command")?;
        println!("{}", member.handle(command, number.parse()?).await?);
    }
    Ok(())
}

impl Member {
    fn groups(&self) -> Result<Vec<Raft<Nothing>>> {
        match self {
            Self::Host(host) => host.groups().into_iter().map(|it| Ok(host.group(it)?)).collect(),
            Self::Standalone(raft) => Ok(vec![raft.clone()]),
        }
    }

    async fn handle(&self, command: &str, number: u64) -> Result<u64> {
        match (command, self) {
            ("create" | "create-with-witness", Self::Host(host)) => {
                let create = |group| create(host.clone(), group, command != "create");
                let created = (0..number).map(create).collect::<JoinSet<_>>().join_all().await;
                created.into_iter().try_for_each(|result| result)?;
            }
            ("create", Self::Standalone(_)) => {}
            ("quiesce", Self::Host(host)) => {
                while (host.status().await?.quiescent_groups as u64) < number {
                    sleep(Duration::from_millis(50)).await;
                }
            }
            ("quiescent", Self::Host(host)) => {
                return Ok(host.status().await?.quiescent_groups as u64);
            }
            ("shutdown", Self::Host(host)) => host.clone().shutdown().await?,
            ("write", _) => {
                let writes: JoinSet<_> = self.groups()?.into_iter().map(write_once).collect();
                writes.join_all().await;
            }
            ("lead", Self::Host(host)) => return Ok(host.status().await?.leaders as u64),
            ("load", _) => return self.load(number).await,
            _ => return Err(format!("unknown command {command}").into()),
        }
        Ok(0)
    }

    fn led(&self) -> Result<Vec<Raft<Nothing>>> {
        Ok(self
            .groups()?
            .into_iter()
            .filter(|it| it.watch().borrow().role == Role::Leader)
            .collect())
    }

    /// Runs callers at the groups that this process leads. Returns their writes per second.
    async fn load(&self, callers_per_group: u64) -> Result<u64> {
        const SECONDS: u64 = 5;
        let (count, mut callers) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
        for raft in self.led()?.iter().flat_map(|raft| (0..callers_per_group).map(|_| raft.clone()))
        {
            let count = Arc::clone(&count);
            callers.spawn(async move {
                loop {
                    write_once(raft.clone()).await;
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        sleep(Duration::from_secs(1)).await;
        let before = count.load(Ordering::Relaxed);
        sleep(Duration::from_secs(SECONDS)).await;
        Ok((count.load(Ordering::Relaxed) - before) / SECONDS)
    }
}

async fn create(host: Host, group: u64, has_witness: bool) -> Result<()> {
    if has_witness {
        host.create_with_witness::<Nothing>(group, "nothing", [1, 2], 3).await?;
    } else {
        host.create::<Nothing>(group, "nothing", [1, 2, 3]).await?;
    }
    Ok(())
}

async fn write_once(raft: Raft<Nothing>) {
    while raft.propose(Bytes::from_static(&COMMAND)).await.is_err() {
        sleep(Duration::from_millis(10)).await;
    }
}
