//! Three nodes in this process, with TCP and a synced log each.

use std::{net::TcpListener, path::Path};

use kontiki::{Raft, Role, db::Persistent};
use kontiki_sqlite::Sqlite;

use crate::{
    Outcome,
    app::{Engine, Events, open},
};

type Machine<D> = Persistent<Events, D>;
pub(crate) type Node<D = Sqlite> = Raft<Machine<D>>;

/// The leader comes first.
pub(crate) async fn start<D: Engine>(
    dir: &Path,
    configure: impl Fn(Machine<D>) -> Machine<D>,
) -> Outcome<Vec<Node<D>>> {
    let mut sockets = Vec::new();
    let mut members = Vec::new();
    for id in 1..=3 {
        let socket = TcpListener::bind("127.0.0.1:0")?;
        members.push((id, socket.local_addr()?.to_string()));
        sockets.push((id, socket));
    }
    let mut nodes = Vec::new();
    for (id, socket) in sockets {
        let dir = dir.join(id.to_string());
        let builder = Raft::builder(id, configure(open(&dir)?)).data_dir(dir.join("raft"));
        nodes.push(builder.bootstrap(members.clone()).listener(socket).start().await?);
    }
    nodes[0].execute((0, String::new())).await?;
    nodes.sort_by_key(|node| node.watch().borrow().role != Role::Leader);
    Ok(nodes)
}

pub(crate) async fn stop<D: Engine>(nodes: Vec<Node<D>>) -> Outcome {
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}
