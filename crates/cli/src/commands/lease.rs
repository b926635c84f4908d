//! The `lease` command.

use std::{io, time::Duration};

use clap::{Args, Subcommand, value_parser};
use kontiki_server::proto::etcdserverpb as pb;
use tokio::time::{self, Instant};

use super::kv::parse_lease;
use crate::{
    client::{ClientArgs, Connection, lease::renewal_interval, retry::RETRY_BACKOFF},
    failure::Failure,
    output::Answer,
};

/// The maximum TTL that servers accept, in seconds.
const TTL_MAX: i64 = 9_000_000_000;

const EXAMPLES: &str = "\
Keys attached to a lease are deleted when the lease expires or is revoked.

Examples:
  kontiki lease grant 60                      # prints the lease ID
  kontiki put hello world --lease 694d8b1e
  kontiki lease keep-alive 694d8b1e           # renew the lease until Ctrl-C
  kontiki lease timetolive 694d8b1e --keys";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LeaseArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// Grant a lease
    Grant {
        /// Time to live, in seconds
        #[arg(allow_negative_numbers = true)]
        #[arg(value_parser = value_parser!(i64).range(..=TTL_MAX))]
        ttl: i64,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        /// Lease ID, in hexadecimal
        #[arg(value_parser = parse_lease)]
        id: i64,
    },
    /// Renew a lease continuously
    KeepAlive {
        /// Lease ID, in hexadecimal
        #[arg(value_parser = parse_lease)]
        id: i64,

        /// Renew once and exit
        #[arg(long)]
        once: bool,
    },
    /// Show the remaining time to live of a lease
    #[command(name = "timetolive", visible_alias = "ttl")]
    TimeToLive {
        /// Lease ID, in hexadecimal
        #[arg(value_parser = parse_lease)]
        id: i64,

        /// Also list the attached keys
        #[arg(long)]
        keys: bool,
    },
    /// List all leases
    List,
}

pub(super) async fn lease(
    args: &LeaseArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    match args.action {
        Action::Grant { ttl } => {
            let request = pb::LeaseGrantRequest { ttl, id: 0 };
            let answer = client.with_timeout(server.lease_grant(request)).await?;
            client.output(stdout).lease_granted(&answer)?;
        }
        Action::Revoke { id } => {
            let revoke = pb::LeaseRevokeRequest { id };
            let done = client.with_timeout(server.lease_revoke(revoke)).await?;
            let answer = Answer::new(done.header, format!("lease {id:016x} revoked"));
            client.output(stdout).answer(&answer)?;
        }
        Action::TimeToLive { id, keys } => {
            let request = pb::LeaseTimeToLiveRequest { id, keys };
            let answer = client.read_with_timeout(server.lease_time_to_live(request)).await?;
            client.output(stdout).lease_time_to_live(&answer, keys)?;
        }
        Action::List => {
            let request = pb::LeaseLeasesRequest::default();
            let answer = client.read_with_timeout(server.leases(request)).await?;
            client.output(stdout).leases(&answer)?;
        }
        Action::KeepAlive { id, once } => keep_alive(id, once, client, server, stdout).await?,
    }
    Ok(())
}

/// Renews a lease through any reachable endpoint until the lease ends. Even a rejection is retried,
/// because another endpoint may still save the lease.
async fn keep_alive(
    id: i64,
    once: bool,
    client: &ClientArgs,
    mut server: Connection,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut end = Instant::now() + client.command_timeout;
    for attempt in 1.. {
        let asked = Instant::now();
        match client.with_timeout(renew(&mut server, id)).await {
            Ok(answer) if answer.ttl <= 0 => {
                return Err(Failure::new(format!("lease {id:016x} expired or revoked.")));
            }
            Ok(answer) => {
                let ttl = answer.ttl;
                client.output(stdout).lease_renewed(&answer)?;
                stdout.flush()?;
                if once {
                    break;
                }
                end = asked + Duration::from_secs(ttl.unsigned_abs());
                time::sleep(renewal_interval(ttl)).await;
            }
            Err(failure) if end <= Instant::now() => return Err(failure),
            Err(_) => {
                time::sleep(RETRY_BACKOFF).await;
                if let Ok(other) = client.connect_at(attempt).await {
                    server = other;
                }
            }
        }
    }
    Ok(())
}

/// Renews a lease once. The returned TTL is 0 if the lease does not exist.
pub(super) async fn renew(
    server: &mut Connection,
    id: i64,
) -> Result<pb::LeaseKeepAliveResponse, tonic::Status> {
    let mut answers = server.lease_keep_alive(pb::LeaseKeepAliveRequest { id }).await?;
    // A stream that ends without a response says nothing about the lease.
    answers
        .message()
        .await?
        .ok_or_else(|| tonic::Status::unavailable("the server closed the stream"))
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;
    use crate::client::{TlsArgs, connect};

    /// Serves one HTTP/2 connection, and ends each call successfully without a message.
    async fn respond_without_message(listener: TcpListener) -> io::Result<()> {
        const HEADERS: u8 = 1;
        const END_STREAM_AND_HEADERS: u8 = 5;
        const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        /// `:status: 200` and `grpc-status: 0` in HPACK.
        const FIELDS: &[u8; 16] = b"\x88\x00\x0bgrpc-status\x010";

        let (mut socket, _) = listener.accept().await?;
        socket.read_exact(&mut [0; 24]).await?; // the preface
        socket.write_all(&EMPTY_SETTINGS).await?;
        loop {
            let [_, high, low, kind] = socket.read_u32().await?.to_be_bytes();
            let _flags = socket.read_u8().await?;
            let stream = socket.read_u32().await?.to_be_bytes();
            socket.read_exact(&mut vec![0; u16::from_be_bytes([high, low]).into()]).await?;
            if kind == HEADERS {
                let start = [0, 0, 16, HEADERS, END_STREAM_AND_HEADERS];
                socket.write_all(&[&start[..], &stream, FIELDS].concat()).await?;
            }
        }
    }

    #[tokio::test]
    async fn a_renewal_without_a_response_is_not_an_expiry() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        tokio::spawn(respond_without_message(listener));
        let connected = connect(&endpoint, Duration::from_secs(60), &TlsArgs::default()).await;
        let status = renew(&mut connected.unwrap(), 7).await.unwrap_err();
        assert_eq!(status.message(), "the server closed the stream");
    }
}
