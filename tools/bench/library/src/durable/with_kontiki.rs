//! A typed Kontiki application, on the included log and transport.

use std::{net::TcpListener, path::Path};

use kontiki::{Application, Compaction, Context, NodeId, Raft, Typed, tls::Secret};
use kontiki_http::{Peers, axum::Router};

use crate::{
    Library, Outcome, SNAPSHOT_BYTES,
    node::{Node, Setup},
    state::{Put, State},
};

impl Application for State {
    type Command = Put;
    type Response = u64;

    /// The other libraries apply their commands on the runtime too.
    const IS_BRIEF: bool = true;

    fn apply(&mut self, command: Put, _: &Context) -> u64 {
        self.put(command)
    }
}

impl Node for Raft<Typed<State>> {
    async fn execute(&self, command: Put) -> Outcome {
        Raft::execute(self, command).await?;
        Ok(())
    }

    fn leader(&self) -> Option<u64> {
        self.watch().borrow().leader.map(NodeId::get)
    }
}

pub async fn start(setup: &Setup, dir: &Path, listener: TcpListener) -> Outcome<impl Node> {
    let compaction = Compaction {
        snapshot_after_bytes: SNAPSHOT_BYTES,
        keep_bytes: SNAPSHOT_BYTES,
        ..Compaction::default()
    };
    let builder = Raft::builder(setup.id, Typed::new(State::default()))
        .data_dir(dir)
        .bootstrap((1..).zip(setup.addresses.iter().map(ToString::to_string)))
        .compaction(compaction);
    let secret = Secret::new("0123456789abcdef0123456789abcdef")?;
    let builder = match setup.library {
        Library::KontikiSecret => builder.listener(listener).secret(secret),
        Library::KontikiSharedPort => {
            let peers = Peers::with_secret(secret)?;
            let address = listener.local_addr()?;
            drop(listener);
            tokio::spawn(peers.listen(address).await?.serve(Router::new()));
            builder.streams(peers.streams())
        }
        _ => builder.listener(listener),
    };
    Ok(builder.start().await?)
}
