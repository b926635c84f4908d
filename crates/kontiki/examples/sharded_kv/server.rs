//! One process of the store: a host whose groups are shards, behind a line protocol.

use std::{collections::BTreeMap, path::Path};

use kontiki::{Application, Context, GroupError, Host, Raft, Typed};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::{Ports, Result, shard_of};

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Shard(BTreeMap<String, String>);

impl Application for Shard {
    type Command = (String, String);
    type Response = ();

    fn apply(&mut self, (key, value): Self::Command, _: &Context) {
        self.0.insert(key, value);
    }
}

pub(crate) async fn serve(dir: &Path, id: u64, ports: Ports) -> Result<()> {
    let host = Host::builder(id)
        .data_dir(dir.join(id.to_string()))
        // The first three hosts learn the address of the fourth when it connects to them.
        .peers((1..=id.max(3)).map(|id| (id, ports.peer(id))))
        .machines("shard", |_| Ok(Typed::new(Shard::default())))
        .start()
        .await?;
    let listener = TcpListener::bind(ports.client(id)).await?;
    loop {
        tokio::spawn(converse(host.clone(), listener.accept().await?.0));
    }
}

async fn converse(host: Host, stream: TcpStream) -> Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut lines = BufReader::new(reader).lines();
    while let Some(line) = lines.next_line().await? {
        let response = match handle(&host, &line.split(' ').collect::<Vec<_>>()).await {
            Ok(value) => format!("ok {value}\n"),
            Err(error) => format!("error {error}\n"),
        };
        writer.write_all(response.as_bytes()).await?;
    }
    Ok(())
}

async fn handle(host: &Host, request: &[&str]) -> Result<String> {
    // This fails if the shard has no replica here. The client then tries another process.
    let shard = |key: &str| -> Result<Raft<Typed<Shard>>> { Ok(host.group(shard_of(key))?) };
    match *request {
        ["put", key, value] => shard(key)?.execute((key.into(), value.into())).await?,
        ["get", key] => {
            let (shard, key) = (shard(key)?, key.to_owned());
            return Ok(shard.read(move |it| it.0.get(&key).cloned()).await?.unwrap_or_default());
        }
        ["create", shard] => {
            match host.create::<Typed<Shard>>(shard.parse::<u64>()?, "shard", [1, 2, 3]).await {
                Ok(_) | Err(GroupError::AlreadyExists(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        ["move", shard, from, to] => {
            host.move_replica(shard.parse::<u64>()?, from.parse::<u64>()?, to.parse::<u64>()?)
                .await?;
        }
        ["shards"] => return Ok(host.groups().len().to_string()),
        _ => return Err("unknown request".into()),
    }
    Ok(String::new())
}
