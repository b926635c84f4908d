//! The typed application, split into groups that share a host's log.

use std::{net::TcpListener, path::Path, sync::Arc};

use kontiki::{Compaction, GroupError, Host, Raft, Typed, groups::GroupId};

use crate::{
    Library, Outcome, SNAPSHOT_BYTES,
    node::{Node, Setup, until},
    state::{GROUPS, Put, State},
};

const KIND: &str = "state";

#[derive(Clone)]
struct Groups {
    replicas: Arc<[Raft<Typed<State>>]>,
    _host: Host,
}

impl Node for Groups {
    async fn execute(&self, command: Put) -> Outcome {
        Node::execute(&self.replicas[command.group()], command).await
    }

    fn leader(&self) -> Option<u64> {
        Node::leader(&self.replicas[0])
    }
}

pub async fn start(setup: &Setup, dir: &Path, listener: TcpListener) -> Outcome<impl Node> {
    let bytes = SNAPSHOT_BYTES / GROUPS as u64;
    let compaction =
        Compaction { snapshot_after_bytes: bytes, keep_bytes: bytes, ..Compaction::default() };
    let is_held = setup.library == Library::KontikiHostHeld;
    let open = move |group: GroupId| {
        let machine = Typed::new(State::of_group(group.0 as usize));
        Ok(if is_held { machine.hold_version(u32::MAX) } else { machine })
    };
    let host = Host::builder(setup.id)
        .data_dir(dir)
        .peers((1_u64..).zip(setup.addresses.iter().map(ToString::to_string)))
        .listener(listener)
        .compaction(compaction)
        .machines(KIND, open)
        .start()
        .await?;
    let mut replicas = Vec::new();
    for group in 0..GROUPS as u64 {
        // Each host creates its share, which it then leads.
        while group % 3 + 1 == setup.id {
            match host.create::<Typed<State>>(group, KIND, [1, 2, 3]).await {
                Err(GroupError::Unreachable { .. }) => {}
                created => {
                    created?;
                    break;
                }
            }
        }
        until("a replica", || host.group::<Typed<State>>(group).is_ok()).await?;
        replicas.push(host.group(group)?);
    }
    Ok(Groups { replicas: replicas.into(), _host: host })
}
