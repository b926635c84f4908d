//! The `lease` command.

use std::{io, time::Duration};

use clap::{Args, Subcommand, value_parser};
use kontiki_server::proto::etcdserverpb as pb;
use tokio::time::{self, Instant};

use super::kv::parse_lease;
use crate::{
    client::{ClientArgs, Connection, transport::RETRY_BACKOFF},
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

/// Renews a lease through any reachable endpoint until the lease ends.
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
    Ok(answers.message().await?.unwrap_or_default())
}

/// The lease survives two lost renewals.
pub(crate) fn renewal_interval(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or_default()) / 3
}
