//! The per-server commands `endpoint` and `defrag`, with etcdctl's output.

use std::{
    io::{self, Write as _},
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use kontiki_server::proto::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, HashKvRequest, RangeRequest, StatusRequest,
};
use tonic::Code;

use super::{status::members, witness};
use crate::{
    client::{ClientArgs, describe, is_bad_password},
    failure::Failure,
    output::Health,
    program::Program,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  kontiki endpoint health --cluster          # check the health of every member
  kontiki endpoint status --cluster -w table
  kontiki endpoint hashkv --cluster          # members with the same data print the same hash";

#[derive(Args, Debug)]
pub(crate) struct EndpointArgs {
    #[command(subcommand)]
    action: Action,

    #[command(flatten)]
    which: Which,
}

#[derive(Args, Debug)]
struct Which {
    /// Use the endpoints of all cluster members
    #[arg(long, global = true)]
    cluster: bool,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// Check the health and latency of each server
    Health,
    /// Show the version, size, role, term and index of each server
    Status,
    /// Show a hash of all keys and their history for each server
    #[command(name = "hashkv")]
    HashKv {
        /// Highest revision to hash (default: the latest)
        #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
        rev: i64,
    },
}

#[derive(Args, Debug)]
pub(crate) struct DefragArgs {
    #[command(flatten)]
    which: Which,
}

impl Which {
    async fn endpoints(&self, client: &ClientArgs) -> Result<Vec<String>, Failure> {
        if !self.cluster {
            return Ok(client.endpoints.clone());
        }
        let mut members = members(client).await?;
        let view = witness::local_view(&members, client).await;
        members.retain(|member| !view.is_witness(member.id));
        let unknown = members.iter().filter(|member| member.client_ur_ls.is_empty());
        let unknown: Vec<&str> = unknown.map(|member| &member.name[..]).collect();
        if !unknown.is_empty() {
            return Err(Failure::new(format!(
                "the client URLs of {} are not known yet; list all members in --endpoints instead \
                 of using --cluster",
                unknown.join(", ")
            )));
        }
        Ok(members.into_iter().flat_map(|member| member.client_ur_ls).collect())
    }
}

pub(super) async fn endpoint(
    args: &EndpointArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let endpoints = args.which.endpoints(client).await?;
    match args.action {
        Action::Health => {
            // Concurrently, so that their timeouts overlap.
            let rows = join_all(endpoints.into_iter().map(|at| health_of(at, client))).await;
            let rows = rows.into_iter().collect::<Result<Vec<_>, _>>()?;
            client.output(stdout).health(&rows)?;
            let is_healthy = rows.iter().all(|row| row.health);
            if is_healthy { Ok(()) } else { Err(Failure::new("unhealthy cluster")) }
        }
        Action::Status => {
            let ask = async |endpoint: &str| {
                let mut server = client.dial(endpoint).await?;
                client.read_with_timeout(server.status(StatusRequest {})).await
            };
            let (rows, missed) = query_each(&endpoints, "status", ask).await?;
            client.output(stdout).endpoint_status(&rows)?;
            missed
        }
        Action::HashKv { rev: revision } => {
            let ask = async |endpoint: &str| {
                let mut server = client.dial(endpoint).await?;
                client.read_with_timeout(server.hash_kv(HashKvRequest { revision })).await
            };
            let (rows, missed) = query_each(&endpoints, "hash", ask).await?;
            client.output(stdout).hashes(&rows)?;
            missed
        }
    }
}

/// The response of each endpoint, and a failure if any are missing.
type Responses<T> = (Vec<(String, T)>, Result<(), Failure>);

/// Fails only if the password is bad.
async fn query_each<T>(
    endpoints: &[String],
    what: &str,
    ask: impl AsyncFn(&str) -> Result<T, Failure>,
) -> Result<Responses<T>, Failure> {
    let (mut rows, mut failures) = (Vec::new(), Vec::new());
    for endpoint in endpoints {
        match ask(endpoint).await {
            Ok(answer) => rows.push((endpoint.clone(), answer)),
            Err(failure) if is_bad_password(&failure) => return Err(failure),
            Err(failure) => {
                failures
                    .push(format!("Failed to get the {what} of endpoint {endpoint} ({failure})"));
            }
        }
    }
    let missed =
        if failures.is_empty() { Ok(()) } else { Err(Failure::new(failures.join("\n       "))) };
    Ok((rows, missed))
}

/// A server is healthy if it serves a linearizable read and has no alarm.
async fn health_of(endpoint: String, client: &ClientArgs) -> Result<Health, Failure> {
    let mut began = Instant::now();
    let checked = async {
        let mut server = client.dial(&endpoint).await?;
        began = Instant::now();
        let key = RangeRequest { key: "health".into(), ..RangeRequest::default() };
        let read = async {
            match server.range(key).await {
                // As in etcdctl, a permission error counts as a successful read.
                Err(status) if status.code() == Code::PermissionDenied => Ok(()),
                answer => answer.map(drop),
            }
        };
        client.read_with_timeout(read).await?;
        let took = began.elapsed();
        let alarms = server.alarm(AlarmRequest::default()).await;
        let alarms = alarms.map_err(|status| {
            Failure::new(format!("Unable to fetch the alarm list: {}", describe(&status)))
        })?;
        Ok::<_, Failure>((took, alarms.alarms))
    };
    match checked.await {
        Ok((took, alarms)) => {
            let names = alarms.iter().map(|alarm| match alarm.alarm() {
                AlarmType::Nospace => "NOSPACE ",
                AlarmType::Corrupt => "CORRUPT ",
                AlarmType::None => "UNKNOWN ",
            });
            let names: String = names.collect();
            let health = names.is_empty();
            let error = if health { names } else { format!("Active Alarm(s): {names}") };
            Ok(Health { endpoint, health, took: go_duration(took), error })
        }
        // etcdctl lists every endpoint, and scripts parse that list.
        Err(failure) if is_bad_password(&failure) && Program::current() != Program::Etcdctl => {
            Err(failure)
        }
        Err(failure) => {
            let took = go_duration(began.elapsed());
            Ok(Health { endpoint, health: false, took, error: failure.to_string() })
        }
    }
}

pub(super) async fn defrag(
    args: &DefragArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut has_failed = false;
    for endpoint in args.which.endpoints(client).await? {
        let began = Instant::now();
        let done = defragment(&endpoint, client).await;
        let took = go_duration(began.elapsed());
        match done {
            Ok(()) => {
                writeln!(stdout, "Finished defragmenting etcd member[{endpoint}]. took {took}")?;
            }
            Err(failure) if is_bad_password(&failure) => return Err(failure),
            Err(failure) => {
                has_failed = true;
                writeln!(
                    io::stderr(),
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({failure})"
                )?;
            }
        }
    }
    if has_failed { Err(Failure::reported()) } else { Ok(()) }
}

pub(super) async fn defragment(endpoint: &str, client: &ClientArgs) -> Result<(), Failure> {
    let mut server = client.dial(endpoint).await?;
    client.with_timeout(server.defragment(DefragmentRequest {})).await.map(drop)
}

/// Formats a duration as Go does: `1.234567ms`.
fn go_duration(time: Duration) -> String {
    let nanos = time.as_nanos();
    let (unit, scale, digits) = match nanos {
        0..1_000 => return format!("{nanos}ns"),
        1_000..1_000_000 => ("µs", 1_000, 3),
        1_000_000..1_000_000_000 => ("ms", 1_000_000, 6),
        _ => ("s", 1_000_000_000, 9),
    };
    let (whole, rest) = (nanos / scale, nanos % scale);
    let rest = format!("{rest:0digits$}");
    let rest = rest.trim_end_matches('0');
    let minutes =
        if unit == "s" && 60 <= whole { format!("{}m", whole / 60) } else { String::new() };
    let whole = if minutes.is_empty() { whole } else { whole % 60 };
    let point = if rest.is_empty() { "" } else { "." };
    format!("{minutes}{whole}{point}{rest}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (nanos, text) in [
            (7, "7ns"),
            (1_500, "1.5µs"),
            (2_000_000, "2ms"),
            (1_234_567, "1.234567ms"),
            (5_000_000_001, "5.000000001s"),
            (61_500_000_000, "1m1.5s"),
        ] {
            assert_eq!(go_duration(Duration::from_nanos(nanos)), text);
        }
    }
}
