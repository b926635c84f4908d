//! Takes a backup of a cluster under load, loses all three nodes and their disks, restores the
//! backup, adds a member, and verifies every write that was acknowledged before the backup.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{
    collections::BTreeMap, error::Error, fs::File, io, net::TcpListener, path::Path, time::Duration,
};

use kontiki::{Application, Builder, Bytes, Change, ChangeSet, Context, LogOptions, Raft, Typed};
use tokio::{sync::mpsc, task::JoinSet};

/// Orders by their ID.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Orders(BTreeMap<u64, String>);

impl Application for Orders {
    type Command = String;
    type Response = u64;

    fn apply(&mut self, item: String, context: &Context) -> u64 {
        let id = context.at.index.get();
        self.0.insert(id, item);
        id
    }
}

type Node = Raft<Typed<Orders>>;
type Fallible<T> = Result<T, Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("orders.backup");
    let acknowledged = back_up_and_lose_all_nodes(&path).await?;

    // One node bootstraps the new cluster. Its later starts use `join` instead of these settings.
    let (socket, address) = bind()?;
    let founder = configure(Raft::builder(1, Typed::default()), &dir.path().join("new-1"))
        .bootstrap([(1, &address)])
        .bootstrap_once()
        .listener(socket)
        .restore(File::open(&path)?)
        .start()
        .await?;
    println!("restored the backup into cluster {:016x}", founder.identity().cluster);

    // The other nodes join with empty directories, and receive the state from the leader.
    let (socket, new_address) = bind()?;
    let (new_address, context) = (new_address.into(), Bytes::new());
    let add = Change::AddLearner { address: new_address, context, auto_promote: true };
    let added = founder.change_membership_and_wait(ChangeSet::one(add), Duration::from_secs(60));
    let joiner = configure(Raft::joiner(Typed::default()), &dir.path().join("new-2"));
    let (added, member) = tokio::join!(added, joiner.listener(socket).join([address]).start());
    let (_, member) = (added?, member?);
    println!("added member {}", member.identity().id);

    let orders = member.read(|orders| orders.0.clone()).await?;
    if let Some((id, item)) = acknowledged.iter().find(|(id, item)| orders.get(id) != Some(item)) {
        return Err(format!("order {id} ({item}) was lost").into());
    }
    println!("verified {} acknowledged orders: none was lost", acknowledged.len());
    println!("placed order {}", member.execute("after the restore".to_owned()).await?);
    member.shutdown().await?;
    Ok(founder.shutdown().await?)
}

/// Returns the orders that were acknowledged before the backup began.
async fn back_up_and_lose_all_nodes(path: &Path) -> Fallible<Vec<(u64, String)>> {
    let disks = tempfile::tempdir()?;
    let sockets = [bind()?, bind()?, bind()?];
    let members: Vec<_> = (1..).zip(sockets.iter().map(|(_, address)| address.clone())).collect();
    let mut nodes = Vec::new();
    for (id, (socket, _)) in (1..).zip(sockets) {
        let builder =
            configure(Raft::builder(id, Typed::default()), &disks.path().join(id.to_string()));
        nodes.push(builder.bootstrap(members.clone()).listener(socket).start().await?);
    }

    let (acknowledge, mut responses) = mpsc::unbounded_channel();
    let mut clients = JoinSet::new();
    for (client, node) in nodes.iter().cycle().take(12).enumerate() {
        clients.spawn(place_orders(node.clone(), client, acknowledge.clone()));
    }
    let mut acknowledged = Vec::new();
    while acknowledged.len() < 500 {
        responses.recv_many(&mut acknowledged, usize::MAX).await;
    }

    // Any node can write the backup. The clients continue meanwhile.
    let (file, info) = nodes[2].backup(kontiki::backup::create_file(path)?).await?;
    file.sync_all()?;
    println!(
        "backed up cluster {:016x} at {}, while {} more orders were acknowledged",
        info.cluster,
        info.last,
        responses.len(),
    );

    clients.shutdown().await;
    for node in nodes {
        node.shutdown().await?;
    }
    disks.close()?;
    println!("lost all nodes and their disks");
    Ok(acknowledged)
}

async fn place_orders(
    node: Node,
    client: usize,
    acknowledge: mpsc::UnboundedSender<(u64, String)>,
) {
    for number in 0_u64.. {
        let item = format!("item {number} of client {client}");
        if let Ok(id) = node.execute(item.clone()).await
            && acknowledge.send((id, item)).is_err()
        {
            return;
        }
    }
}

fn configure(builder: Builder<Typed<Orders>>, dir: &Path) -> Builder<Typed<Orders>> {
    builder
        .application_name("orders") // a restore rejects the backups of other applications
        .data_dir(dir)
        .log_options(LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() })
}

fn bind() -> io::Result<(TcpListener, String)> {
    let socket = TcpListener::bind("127.0.0.1:0")?;
    let address = socket.local_addr()?.to_string();
    Ok((socket, address))
}
