//! The handshake between hosts: a fixed-size greeting and a one-byte verdict.

use std::{io, time::Duration};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::NetworkSettings;
use crate::{HostId, multi::HostLane, transport::tcp::stream::Stream};

/// The limit for connecting, including TLS and this handshake.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

const MAGIC: [u8; 8] = *b"KTKHOSTS";

/// The protocol version of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    /// Only the dialer sends frames. Hosts up to version 0.1.2 reject any other version.
    Plain = 1,
    /// Both sides also send pings.
    WithPings = 2,
}

/// An accepted connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Accepted {
    pub(super) from: HostId,
    pub(super) lane: u8,
    pub(super) version: Version,
}

const ACCEPTED: u8 = 0;
const WRONG_VERSION: u8 = 1;
const WRONG_CLUSTER: u8 = 2;
const WRONG_HOST: u8 = 3;

/// Fails with [`Unsupported`](io::ErrorKind::Unsupported) if the peer does not know `version`.
pub(super) async fn send(
    stream: &mut Stream,
    own: &NetworkSettings,
    to: HostId,
    lane: HostLane,
    version: Version,
) -> io::Result<()> {
    let mut hello = MAGIC.to_vec();
    hello.extend([version as u8, lane as u8]);
    hello.extend([own.cluster, own.host.0, to.0].into_iter().flat_map(u64::to_le_bytes));
    stream.write_all(&hello).await?;
    stream.flush().await?;
    check(stream.read_u8().await?)
}

pub(super) async fn receive(stream: &mut Stream, own: &NetworkSettings) -> io::Result<Accepted> {
    if stream.read_u64_le().await?.to_le_bytes() != MAGIC {
        return Err(io::Error::other("the peer is not a Kontiki host, or only one side uses TLS"));
    }
    let (version, lane) = (stream.read_u8().await?, stream.read_u8().await?);
    let cluster = stream.read_u64_le().await?;
    let (from, to) = (HostId(stream.read_u64_le().await?), HostId(stream.read_u64_le().await?));
    let known = [Version::Plain, Version::WithPings].into_iter().find(|it| *it as u8 == version);
    let verdict = if known.is_none() || HostLane::ALL.len() <= lane.into() {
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
    check(verdict).map(|()| Accepted { from, lane, version: known.unwrap_or(Version::Plain) })
}

fn check(verdict: u8) -> io::Result<()> {
    Err(io::Error::other(match verdict {
        ACCEPTED => return Ok(()),
        WRONG_VERSION => {
            let text = "the hosts have no protocol version in common";
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
        WRONG_CLUSTER => "the hosts have different cluster tokens",
        WRONG_HOST => "the address belongs to another host ID; check `peers`",
        _ => "the peer is not a Kontiki host, or only one side uses TLS",
    }))
}
