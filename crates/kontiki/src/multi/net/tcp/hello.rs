//! The handshake between hosts: a fixed-size greeting and a one-byte verdict.

use std::{io, time::Duration};

use kontiki_log::shared::HostId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::NetworkSettings;
use crate::{
    multi::HostLane,
    transport::tcp::{outdated::Outdated, stream::Stream},
};

/// The limit for connecting, including TLS and this handshake.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

const MAGIC: [u8; 8] = *b"KTKHOSTS";

/// The protocol version. Hosts up to release 0.1.2 send and accept only version 1.
const VERSION: u8 = 2;

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HelloError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{}", Outdated)]
    Outdated(HostId),
}

/// An accepted connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Accepted {
    pub(super) from: HostId,
    pub(super) lane: u8,
}

const ACCEPTED: u8 = 0;
const WRONG_VERSION: u8 = 1;
const WRONG_CLUSTER: u8 = 2;
const WRONG_HOST: u8 = 3;

pub(super) async fn send(
    stream: &mut Stream,
    own: &NetworkSettings,
    to: HostId,
    lane: HostLane,
) -> Result<(), HelloError> {
    let mut hello = MAGIC.to_vec();
    hello.extend([VERSION, lane as u8]);
    hello.extend([own.cluster, own.host.0, to.0].into_iter().flat_map(u64::to_le_bytes));
    stream.write_all(&hello).await?;
    stream.flush().await?;
    match stream.read_u8().await? {
        WRONG_VERSION => Err(HelloError::Outdated(to)),
        verdict => Ok(check(verdict)?),
    }
}

pub(super) async fn receive(
    stream: &mut Stream,
    own: &NetworkSettings,
) -> Result<Accepted, HelloError> {
    if stream.read_u64_le().await?.to_le_bytes() != MAGIC {
        return Err(
            io::Error::other("the peer is not a Kontiki host, or only one side uses TLS").into()
        );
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
    if version < VERSION {
        return Err(HelloError::Outdated(from));
    }
    check(verdict)?;
    Ok(Accepted { from, lane })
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
