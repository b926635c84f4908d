//! The `lock` and `elect` commands.

use std::{
    ffi::{OsStr, OsString},
    future::pending,
    io,
    os::unix::{ffi::OsStrExt as _, process::ExitStatusExt as _},
};

use bytes::Bytes;
use clap::Args;
use kontiki_server::proto::{etcdserverpb as pb, v3electionpb as election, v3lockpb};
use tonic::Status;

use super::session::{Interrupted, Session};
use crate::{
    client::{
        ClientArgs, describe,
        retry::{Endpoints, retry},
    },
    failure::Failure,
    job::Job,
    program::Program,
};

pub(super) const LOCK_EXAMPLES: &str = "\
Examples:
  kontiki lock backup                     # hold the lock until Ctrl-C
  kontiki lock backup -- ./backup.sh      # run a command while holding the lock

SIGTERM, SIGINT, SIGHUP and SIGQUIT are forwarded to the command. The command and its descendants
are killed if the lease is lost, or if this process is killed or suspended for longer than the TTL.
If a signal arrives before the lock is acquired, the exit code is 128 plus the signal number.";

#[derive(Args, Debug)]
pub(crate) struct LockArgs {
    /// Lock name
    name: OsString,

    /// Lease TTL; the lock is released after this time if the process dies
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,

    /// Command to run while holding the lock; its exit code is propagated. Put `--` before a
    /// command that has its own flags
    #[arg(value_name = "COMMAND")]
    command: Vec<OsString>,
}

pub(super) const ELECT_EXAMPLES: &str = "\
Examples:
  kontiki elect scheduler host-1          # campaign, and remain the leader until Ctrl-C
  kontiki elect scheduler --listen        # print each new leader";

#[derive(Args, Debug)]
pub(crate) struct ElectArgs {
    /// Election name
    name: OsString,

    /// Value to publish as the leader
    #[arg(required_unless_present = "listen", conflicts_with = "listen")]
    proposal: Option<OsString>,

    /// Observe the election without campaigning
    #[arg(long, short)]
    listen: bool,

    /// Lease TTL; leadership is released after this time if the process dies
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,
}

pub(super) async fn lock(
    args: &LockArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut session = Session::open(client, args.ttl).await?;
    let name = Bytes::copy_from_slice(args.name.as_bytes());
    let request = v3lockpb::LockRequest { name, lease: session.lease_id() };
    let result = match session.request(async |mut server| server.lock(request.clone()).await).await
    {
        Ok(held) if args.command.is_empty() => hold(&mut session, held.key, client, stdout).await,
        Ok(held) => run_command(&mut session, &held, &args.command).await,
        Err(interrupted) => Err(interrupted.into()),
    };
    session.close().await;
    result
}

/// Runs a command under the lock, forwards signals to it, and propagates its exit code.
async fn run_command(
    session: &mut Session<'_>,
    held: &v3lockpb::LockResponse,
    command_line: &[OsString],
) -> Result<(), Failure> {
    let revision = held.header.as_ref().map_or(0, |header| header.revision).to_string();
    let variables =
        [("ETCD_LOCK_KEY", OsStr::from_bytes(&held.key)), ("ETCD_LOCK_REV", revision.as_ref())];
    let mut job = Job::spawn(command_line, &variables, session.deadline())
        .map_err(|error| Failure::new(format!("cannot start the command: {error}")))?;
    let status = loop {
        match session.run(job.wait()).await {
            Ok(Ok(status)) => break status,
            Ok(Err(error)) => return Err(Failure::new(format!("the command was killed: {error}"))),
            Err(Interrupted::Signal(signal)) => job.signal(signal),
            Err(Interrupted::Failed(failure)) => return Err(failure),
        }
    };
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => {
            let failure = Failure::with_code(u8::try_from(code).unwrap_or(1));
            let is_etcdctl = Program::current() == Program::Etcdctl;
            Err(if is_etcdctl {
                failure.with_message(format!("exit status {code}"))
            } else {
                failure
            })
        }
        None => Err(Failure::signalled(status.signal().unwrap_or_default())),
    }
}

/// Prints the ownership key, then holds it until a signal arrives.
async fn hold(
    session: &mut Session<'_>,
    key: Bytes,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let request = pb::RangeRequest { key, ..pb::RangeRequest::default() };
    let response = session.request(async |mut server| server.range(request.clone()).await).await?;
    client.output(stdout).get(&response)?;
    stdout.flush()?;
    match session.run(pending()).await {
        Ok(()) | Err(Interrupted::Signal(_)) => Ok(()),
        Err(Interrupted::Failed(failure)) => Err(failure),
    }
}

pub(super) async fn elect(
    args: &ElectArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let name = Bytes::copy_from_slice(args.name.as_bytes());
    let Some(proposal) = &args.proposal else {
        return listen(name, client, stdout).await;
    };
    let mut session = Session::open(client, args.ttl).await?;
    let value = Bytes::copy_from_slice(proposal.as_bytes());
    let request = election::CampaignRequest { name, lease: session.lease_id(), value };
    let won = session.request(async |mut server| server.campaign(request.clone()).await).await;
    let result = match won {
        Ok(won) => hold(&mut session, won.leader.unwrap_or_default().key, client, stdout).await,
        Err(interrupted) => Err(interrupted.into()),
    };
    session.close().await;
    result
}

async fn listen(
    name: Bytes,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut servers = Endpoints::new(client, client.connect().await?);
    // Each new stream starts with the current leader, which may have been printed already.
    let mut known = None;
    let ended = retry(&mut servers, None, async |mut server| {
        let mut leaders = server.observe(election::LeaderRequest { name: name.clone() }).await?;
        while let Some(answer) = leaders.message().await? {
            let kvs: Vec<_> = answer.kv.into_iter().collect();
            let count = i64::try_from(kvs.len()).unwrap_or_default();
            let leader_key = pb::RangeResponse { header: answer.header, kvs, more: false, count };
            if known.as_ref() == Some(&leader_key.kvs) {
                continue;
            }
            if let Err(error) = client.output(stdout).get(&leader_key).and_then(|()| stdout.flush())
            {
                return Ok(Failure::from(error));
            }
            known = Some(leader_key.kvs);
        }
        Err(Status::unavailable("the server closed the stream"))
    });
    Err(ended.await.unwrap_or_else(|status| Failure::new(describe(&status))))
}
