//! The handshake between hosts: a fixed-size greeting and a one-byte verdict.

use std::{io, time::Duration};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::NetworkSettings;
use crate::{HostId, multi::HostLane, transport::tcp::stream::Stream};

/// The limit for connecting, including TLS and this handshake.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

const MAGIC: [u8; 8] = *b"KTKHOSTS";
const VERSION: u8 = 1;

const ACCEPTED: u8 = 0;
const WRONG_VERSION: u8 = 1;
const WRONG_CLUSTER: u8 = 2;
const WRONG_HOST: u8 = 3;

pub(super) async fn send(
    stream: &mut Stream,
    own: &NetworkSettings,
    to: HostId,
    lane: HostLane,
) -> io::Result<()> {
    let mut hello = MAGIC.to_vec();
    hello.extend([VERSION, lane as u8]);
    hello.extend([own.cluster, own.host.0, to.0].into_iter().flat_map(u64::to_le_bytes));
    stream.write_all(&hello).await?;
    stream.flush().await?;
    check(stream.read_u8().await?)
}

/// Returns the sender and its lane.
pub(super) async fn receive(
    stream: &mut Stream,
    own: &NetworkSettings,
) -> io::Result<(HostId, u8)> {
    if stream.read_u64_le().await?.to_le_bytes() != MAGIC {
        return Err(io::Error::other("the peer is not a Kontiki host, or only one side uses TLS"));
    }
    let (version, lane) = (stream.read_u8().await?, stream.read_u8().await?);
    let cluster = stream.read_u64_le().await?;
    let (from, to) = (HostId(stream.read_u64_le().await?), HostId(stream.read_u64_le().await?));
    let verdict = if version != VERSION || HostLane::ALL.len() <= lane.into() {
        WRONG_VERSION
    } else if cluster != own.cluster {
        WRONG_CLUSTER
    } else if to != own.host || from == own.host {
        WRONG_HOST
    } else {
        ACCEPTED
    };
    stream.write_u8(verdict).await?;
    stream.flush().await?;
    check(verdict).map(|()| (from, lane))
}

fn check(verdict: u8) -> io::Result<()> {
    Err(io::Error::other(match verdict {
        ACCEPTED => return Ok(()),
        WRONG_VERSION => "the hosts have no protocol version in common",
        WRONG_CLUSTER => "the hosts have different cluster tokens",
        WRONG_HOST => "the address belongs to another host ID; check `peers`",
        _ => "the peer is not a Kontiki host, or only one side uses TLS",
    }))
}
