//! Demonstrates batching, read modes, sessions, snapshots, membership changes and leadership
//! transfer on a cluster in one process.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{error::Error, io, net::TcpListener, path::Path, time::Duration};

use kontiki::{
    Builder, Bytes, Change, ChangeSet, Command, Compaction, EntryId, LogOptions, Raft, ReadMode,
    Role, StateMachine,
};

/// An append-only list of lines. The response is the line count.
#[derive(Default)]
struct Journal(Vec<String>);

impl StateMachine for Journal {
    type Response = usize;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> usize {
        self.0.push(String::from_utf8_lossy(command.data).into_owned());
        self.0.len()
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.0.join("\n").into_bytes())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0 = io::read_to_string(from)?.lines().map(str::to_owned).collect();
        Ok(())
    }
}

/// Applies the settings shared by all nodes.
fn describe(builder: Builder<Journal>, dir: &Path) -> Builder<Journal> {
    builder
        .data_dir(dir)
        .log_options(LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() })
        .compaction(Compaction { snapshot_after_bytes: 1 << 20, ..Compaction::default() })
        .lease_reads(500)
        .sessions()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let sockets = [bind()?, bind()?, bind()?];
    let first: Vec<_> = (1..).zip(sockets.iter().map(|(_, address)| address.clone())).collect();
    let mut nodes = Vec::new();
    for (id, (socket, _)) in (1..).zip(sockets) {
        let builder =
            Raft::builder(id, Journal::default()).bootstrap(first.clone()).listener(socket);
        nodes.push(describe(builder, &dir.path().join(id.to_string())).start().await?);
    }
    let leader = leader(&nodes).await;
    let follower = &nodes[(leader + 1) % 3];

    // A batch shares one log write and one message per follower.
    let results = follower.propose_many(["one", "two", "three"]).await;
    println!("{} lines were proposed on a follower", results.iter().flatten().count());

    // Linearizable, lease-based and stale reads.
    let current = follower.read(|journal| journal.0.len()).await?;
    let leased = nodes[leader].read_with(ReadMode::Lease, |journal| journal.0.len()).await?;
    let stale = follower.read_stale(|journal| journal.0.len()).await?;
    println!("linearizable read: {current}, lease read: {leased}, stale read: {stale}");

    // A session deduplicates retried commands.
    let session = follower.session().await?;
    let applied = session.propose("exactly once").await?;
    println!("line {} was written in session {}", applied.response, session.id());
    session.close().await?;

    // Snapshots are normally automatic, but can also be requested.
    let snapshot = nodes[leader].snapshot_now().await?;
    println!("created a snapshot at {}", snapshot.last);

    // A new node joins as a learner and is promoted once it has caught up.
    let (socket, address) = bind()?;
    let add = Change::AddLearner {
        address: address.as_str().into(),
        context: Bytes::new(),
        auto_promote: true,
    };
    nodes[leader].change_membership(ChangeSet::one(add)).await?;
    let peers = first.iter().map(|(_, address)| address.clone());
    let fourth = Raft::joiner(Journal::default()).listener(socket).join(peers);
    let fourth = describe(fourth, &dir.path().join("fourth")).start().await?;
    let mut status = nodes[leader].watch_status().await?;
    status.wait_for(|status| status.membership.voters().count() == 4).await?;
    println!("{} is now a voter", fourth.identity().id);

    // Transfer leadership to the best-suited follower, then remove the old leader.
    let next = nodes[leader].transfer_leadership(None).await?;
    let gone = Change::Remove(nodes[leader].identity().id);
    let membership = fourth.change_membership(ChangeSet::one(gone)).await?;
    println!("{next} is the leader; {} members remain", membership.members.len());

    let lines = fourth.read(|journal| journal.0.clone()).await?;
    println!("journal on the new node: {lines:?}");
    Ok(())
}

async fn leader(nodes: &[Raft<Journal>]) -> usize {
    loop {
        let at = nodes.iter().position(|node| node.watch().borrow().role == Role::Leader);
        if let Some(at) = at {
            return at;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Binds a free port, which no other program can take while the socket is open.
fn bind() -> io::Result<(TcpListener, String)> {
    let socket = TcpListener::bind("127.0.0.1:0")?;
    let address = socket.local_addr()?.to_string();
    Ok((socket, address))
}
