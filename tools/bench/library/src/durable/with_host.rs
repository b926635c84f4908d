//! The typed application, split into groups that share a host's log.

use std::{net::TcpListener, path::Path, sync::Arc};

use kontiki::{Compaction, GroupError, Host, LogOptions, Raft, Typed, groups::GroupId};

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
        // A host recycles only while 16 segments of this size are free, and the slow disks are small.
        .log_options(LogOptions { segment_bytes: 16 << 20, ..LogOptions::default() })
        // Otherwise, the large commands of the warm-up would be too few for any group to purge.
        .tune(|config| config.purge_entries_min /= GROUPS as u64)
        .machines(KIND, open)
        .start()
        .await?;
    let mut replicas = Vec::new();
    for group in 0..GROUPS as u64 {
        // Each host creates its share, which it then leads.
        if group % 3 + 1 == setup.id {
            loop {
                match host.create::<Typed<State>>(group, KIND, [1, 2, 3]).await {
                    Err(GroupError::Unreachable { .. }) => {}
                    created => break created,
                }
            }?;
        }
        until("a replica", || host.group::<Typed<State>>(group).is_ok()).await?;
        replicas.push(host.group(group)?);
    }
    Ok(Groups { replicas: replicas.into(), _host: host })
}
