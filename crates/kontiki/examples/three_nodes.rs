//! Runs three nodes in one process and kills the leader three times. In each round, the remaining
//! nodes elect a leader and commit a write, and the restarted node catches up.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{error::Error, io, net::TcpListener, path::Path, time::Duration};

use kontiki::{Command, EntryId, LogOptions, Raft, Role, StateMachine};

/// An append-only list of lines.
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

type Node = Raft<Journal>;
type Fallible<T> = Result<T, Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let sockets = [(1, bind()?), (2, bind()?), (3, bind()?)];
    let mut nodes = Vec::new();
    for (id, _) in &sockets {
        nodes.push(start(*id, dir.path(), &sockets).await?);
    }

    for round in 1..=3 {
        let at = leader(&nodes).await;
        let old = nodes.swap_remove(at);
        let id = old.identity().id;
        println!("round {round}: killing leader {id} (term {})", old.watch().borrow().term);
        drop(old); // no leadership transfer: the peers must time out

        let at = leader(&nodes).await;
        let new = nodes[at].identity().id;
        let term = nodes[at].watch().borrow().term;
        let line = nodes[at].propose(format!("round {round}: {new} took over")).await?.response;
        println!("         {new} is the leader in term {term} and committed line {line}");

        let back = restart(id.get(), dir.path(), &sockets).await?;
        let lines = back.read(|journal| journal.0.len()).await?;
        println!("         {id} restarted and has {lines} lines");
        nodes.push(back);
    }
    let journal = nodes[0].read(|journal| journal.0.clone()).await?;
    println!("journal: {journal:?}");
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}

async fn start(id: u64, dir: &Path, sockets: &[(u64, TcpListener)]) -> Fallible<Node> {
    let mut builder = Raft::builder(id, Journal::default())
        .data_dir(dir.join(id.to_string()))
        .log_options(LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() });
    let mut members = Vec::new();
    for (member, socket) in sockets {
        members.push((*member, socket.local_addr()?.to_string()));
        if *member == id {
            builder = builder.listener(socket.try_clone()?);
        }
    }
    Ok(builder.bootstrap(members).start().await?)
}

/// Retries until the previous instance has released the data directory lock.
async fn restart(id: u64, dir: &Path, sockets: &[(u64, TcpListener)]) -> Fallible<Node> {
    for _ in 0..100 {
        if let Ok(node) = start(id, dir, sockets).await {
            return Ok(node);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    start(id, dir, sockets).await
}

async fn leader(nodes: &[Node]) -> usize {
    loop {
        let at = nodes.iter().position(|node| node.watch().borrow().role == Role::Leader);
        if let Some(at) = at {
            return at;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// A node's socket stays open while the node is down, so that no other program takes its port.
fn bind() -> io::Result<TcpListener> {
    TcpListener::bind("127.0.0.1:0")
}
