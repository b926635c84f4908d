//! Operations on many small groups, and on one large group.

use std::{
    io::{self, Cursor},
    net::TcpListener,
    path::{Path, PathBuf},
};

use kontiki::{Bytes, Command, EntryId, GroupError, Host, StateMachine};
use tokio::task::JoinSet;

use crate::{Outcome, Timings};

const KIND: &str = "bytes";

/// The concatenation of all commands.
#[derive(Default)]
struct Appended(Vec<u8>);

impl StateMachine for Appended {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        self.0.extend_from_slice(command.data);
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.0.clone())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0.clear();
        from.read_to_end(&mut self.0).map(drop)
    }
}

/// Hosts 1 to 5. The groups begin on the first three.
struct Hosts {
    dir: PathBuf,
    addresses: Vec<String>,
    running: Vec<Host>,
}

impl Hosts {
    async fn start(dir: &Path) -> Outcome<Self> {
        let sockets = (0..5).map(|_| TcpListener::bind("127.0.0.1:0"));
        let sockets = sockets.collect::<Result<Vec<_>, _>>()?;
        let addresses = sockets.iter().map(|socket| Ok(socket.local_addr()?.to_string()));
        let addresses = addresses.collect::<Outcome<_>>()?;
        let mut hosts = Self { dir: dir.to_owned(), addresses, running: Vec::new() };
        for (id, socket) in (1..).zip(sockets) {
            hosts.running.push(hosts.open(id, socket).await?);
        }
        Ok(hosts)
    }

    async fn open(&self, id: u64, socket: TcpListener) -> Outcome<Host> {
        let builder = Host::builder(id).data_dir(self.dir.join(id.to_string())).listener(socket);
        let builder = builder.peers((1_u64..).zip(self.addresses.iter().map(String::as_str)));
        Ok(builder.machines(KIND, |_| Ok(Appended::default())).start().await?)
    }

    fn get(&self, id: usize) -> &Host {
        &self.running[id - 1]
    }

    /// Calls `operation` on the first host, for all groups at once.
    async fn for_all<F>(&self, groups: u32, operation: impl Fn(Host, u64) -> F) -> Outcome
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        let calls = (1..=groups).map(|group| operation(self.get(1).clone(), group.into()));
        calls.collect::<JoinSet<_>>().join_all().await.into_iter().collect()
    }

    async fn restart_first(&mut self, groups: u32, timings: &mut Timings) -> Outcome {
        let first = self.running.remove(0);
        timings.measure("`Host::shutdown`", async { Ok(first.shutdown().await?) }).await?;
        let restart = async {
            let first = self.open(1, TcpListener::bind(&self.addresses[0])?).await?;
            self.running.insert(0, first);
            self.for_all(groups, |host, group| write(host, group, 100)).await
        };
        timings.measure("Restart, and write to each group", restart).await
    }

    async fn stop(self) -> Outcome {
        for host in self.running {
            host.shutdown().await?;
        }
        Ok(())
    }
}

async fn create(host: Host, group: u64) -> Outcome {
    host.create::<Appended>(group, KIND, [1, 2, 3]).await?;
    write(host, group, 100).await
}

async fn write(host: Host, group: u64, bytes: usize) -> Outcome {
    let raft = host.open::<Appended>(group).await?;
    raft.propose(Bytes::from(vec![7; bytes])).await?;
    Ok(())
}

async fn move_away(host: Host, group: u64) -> Outcome {
    Ok(host.move_replica(group, 3, 4).await?)
}

async fn back_up(host: &Host, groups: u32) -> Outcome<Vec<Vec<u8>>> {
    let mut backups = Vec::new();
    for group in 1..=u64::from(groups) {
        backups.push(host.backup(group, Vec::new()).await?.0);
    }
    Ok(backups)
}

async fn restore(host: &Host, backups: Vec<Vec<u8>>) -> Outcome {
    for (group, backup) in (1_000_000_u64..).zip(backups) {
        host.restore::<Appended>(group, KIND, [1, 2, 3], Cursor::new(backup)).await?;
    }
    Ok(())
}

async fn locate(host: &Host, groups: u32) -> Result<(), GroupError> {
    for group in 1..=u64::from(groups) {
        host.locate(group).await?;
    }
    Ok(())
}

pub(crate) async fn measure_many(dir: &Path, groups: u32, timings: &mut Timings) -> Outcome {
    let mut hosts = Hosts::start(dir).await?;
    timings
        .measure("`Host::create` and a write, all at once", hosts.for_all(groups, create))
        .await?;
    let locate = async { Ok(locate(hosts.get(5), groups).await?) };
    timings.measure("`Host::locate`, in turn", locate).await?;
    let backups = timings.measure("`Host::backup`, in turn", back_up(hosts.get(1), groups)).await?;
    hosts.restart_first(groups, timings).await?;
    timings.measure("`Host::move_replica`, all at once", hosts.for_all(groups, move_away)).await?;
    let replace = async { Ok(hosts.get(5).replace_host(4).await?) };
    timings.measure("`Host::replace_host`", replace).await?;
    let delete = |host: Host, group| async move { Ok(host.delete(group).await?) };
    timings.measure("`Host::delete`, all at once", hosts.for_all(groups, delete)).await?;
    timings.measure("`Host::restore`, in turn", restore(hosts.get(1), backups)).await?;
    hosts.stop().await
}

pub(crate) async fn measure_large(dir: &Path, megabytes: u32, timings: &mut Timings) -> Outcome {
    let hosts = Hosts::start(dir).await?;
    let host = hosts.get(1);
    create(host.clone(), 1).await?;
    for _ in 0..megabytes {
        write(host.clone(), 1, 1_000_000).await?;
    }
    let backups = timings.measure("`Host::backup`", back_up(host, 1)).await?;
    timings.measure("`Host::move_replica`", move_away(host.clone(), 1)).await?;
    timings.measure("`Host::restore`", restore(host, backups)).await?;
    hosts.stop().await
}
