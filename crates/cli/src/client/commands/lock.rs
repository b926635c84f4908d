//! lock and elect: held for as long as the command runs.

use std::{
    ffi::{OsStr, OsString},
    io::{self, IsTerminal as _},
    os::unix::{ffi::OsStrExt as _, process::ExitStatusExt as _},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use kontiki_server::proto::{etcdserverpb as pb, v3electionpb as election, v3lockpb};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::{
    process::{Child, Command},
    signal::unix,
    time::{self, Instant},
};
use tonic::Status;

use super::lease::renew;
use crate::{
    client::{
        ClientArgs, Connection, describe,
        transport::{RETRY_PAUSE, is_passing},
    },
    failure::Failure,
};

pub(super) const LOCK_EXAMPLES: &str = "Examples:
  kontiki lock backup                     hold it until Ctrl-C
  kontiki lock backup -- ./backup.sh      run a command while it is held";

#[derive(Args, Debug)]
pub(crate) struct LockArgs {
    /// The name of the lock
    name: OsString,

    /// Seconds until others get the lock if this command dies
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,

    /// A command to run while the lock is held; its exit code is passed on. If the lock is lost it is
    /// killed. Put `--` before a command that has flags of its own
    #[arg(value_name = "COMMAND")]
    command: Vec<OsString>,
}

pub(super) const ELECT_EXAMPLES: &str = "Examples:
  kontiki elect scheduler host-1          lead until Ctrl-C
  kontiki elect scheduler --listen        print who leads, and whoever does next";

#[derive(Args, Debug)]
pub(crate) struct ElectArgs {
    /// The name of the election
    name: OsString,

    /// What others are to know of this leader
    #[arg(required_unless_present = "listen", conflicts_with = "listen")]
    proposal: Option<OsString>,

    /// Only watch
    #[arg(long, short)]
    listen: bool,

    /// Seconds until others can win if this command dies
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,
}

/// A lease that is renewed for as long as something goes on.
struct Session<'a> {
    lease: Kept<'a>,
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

/// A signal has come before the end of what was waited for.
struct Signalled(Signal);

impl<'a> Session<'a> {
    async fn open(client: &'a ClientArgs, ttl: i64) -> Result<Self, Failure> {
        let signal = |kind| unix::signal(kind).map_err(Failure::new);
        let (terminate, interrupt) =
            (signal(unix::SignalKind::terminate())?, signal(unix::SignalKind::interrupt())?);
        Ok(Self { lease: Kept::grant(client, ttl).await?, terminate, interrupt })
    }

    /// Waits for something that ends by itself. Fails if the lease is lost before.
    async fn keep<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<Result<T, Signalled>, Failure> {
        let Self { lease, terminate, interrupt } = self;
        tokio::select! {
            done = work => Ok(Ok(done)),
            why = lease.until_lost() => Err(Failure::new(why)),
            _ = terminate.recv() => Ok(Err(Signalled(Signal::TERM))),
            _ = interrupt.recv() => Ok(Err(Signalled(Signal::INT))),
        }
    }

    /// Waits for the answer of whichever server is there. To ask again does no harm.
    async fn ask<T>(
        &mut self,
        mut call: impl AsyncFnMut(Connection) -> Result<T, Status>,
    ) -> Result<Result<T, Signalled>, Failure> {
        let client = self.lease.client;
        let mut known = Some(self.lease.server.clone());
        let answer = self.keep(async {
            for attempt in 0.. {
                let server = match known.take() {
                    Some(server) => Ok(server),
                    None => client.connect_at(attempt).await,
                };
                if let Ok(server) = server {
                    match call(server).await {
                        Err(status) if is_passing(&status) => {}
                        answer => return answer,
                    }
                }
                time::sleep(RETRY_PAUSE).await;
            }
            unreachable!("there is always a next attempt")
        });
        match answer.await? {
            Ok(answer) => answer.map(Ok).map_err(|status| Failure::new(describe(&status))),
            Err(signalled) => Ok(Err(signalled)),
        }
    }

    /// Prints the key that tells others who holds it.
    async fn show(
        &mut self,
        key: Bytes,
        stdout: &mut dyn io::Write,
    ) -> Result<Result<(), Signalled>, Failure> {
        let request = pb::RangeRequest { key, ..pb::RangeRequest::default() };
        let answer = self.ask(async |mut server| server.range(request.clone()).await).await?;
        let Ok(answer) = answer else { return Ok(answer.map(drop)) };
        self.lease.client.output(stdout).get(&answer)?;
        stdout.flush()?;
        Ok(Ok(()))
    }

    /// Prints who holds it, and holds it until a signal comes.
    async fn show_and_hold(
        mut self,
        key: Bytes,
        stdout: &mut dyn io::Write,
    ) -> Result<(), Failure> {
        if self.show(key, stdout).await?.is_ok() {
            drop(self.keep(std::future::pending::<()>()).await?);
        }
        self.close().await;
        Ok(())
    }

    /// Ends it: whoever waits goes on at once, or, if no server is there, when the time is over.
    async fn close(self) {
        let Kept { client, id, .. } = self.lease;
        for attempt in 0..client.endpoints.len() {
            let revoke = async {
                let mut server = client.connect_at(attempt).await?;
                client.within_time(server.lease_revoke(pb::LeaseRevokeRequest { id })).await
            };
            if matches!(time::timeout(REVOKE_TIMEOUT, revoke).await, Ok(Ok(_))) {
                return;
            }
        }
    }
}

/// How long one server has to end a lease.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// A lease, and when it was renewed.
struct Kept<'a> {
    client: &'a ClientArgs,
    server: Connection,
    id: i64,
    ttl: Duration,
    /// The last renewal that was answered was sent then: the lease lives for a whole TTL from there.
    renewed: Instant,
    attempts: usize,
}

impl<'a> Kept<'a> {
    async fn grant(client: &'a ClientArgs, ttl: i64) -> Result<Self, Failure> {
        let mut server = client.connect().await?;
        let renewed = Instant::now();
        let grant = server.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 });
        let pb::LeaseGrantResponse { id, ttl, .. } = client.within_time(grant).await?;
        let ttl = Duration::from_secs(ttl.unsigned_abs());
        Ok(Self { client, server, id, ttl, renewed, attempts: 0 })
    }

    /// Renews it for as long as that is possible, with whichever server answers. Says why it was not.
    async fn until_lost(&mut self) -> &'static str {
        let mut due = self.renewed + self.ttl / 3;
        loop {
            let end = self.renewed + self.ttl;
            time::sleep_until(due.min(end)).await;
            if end <= Instant::now() {
                return "no server has renewed the lease in time: others may go on";
            }
            let asked = Instant::now();
            // Each server has a part of the time that is left.
            let patience = (end - asked).min(self.ttl / 6);
            match time::timeout(patience, renew(&mut self.server, self.id)).await {
                Ok(Ok(answer)) if answer.ttl <= 0 => return "the lease has ended: others may go on",
                Ok(Ok(_)) => {
                    self.renewed = asked;
                    due = asked + self.ttl / 3;
                }
                Ok(Err(_)) | Err(_) => {
                    self.attempts += 1;
                    let other = self.client.connect_at(self.attempts);
                    if let Ok(Ok(server)) = time::timeout(patience, other).await {
                        self.server = server;
                    }
                    due = Instant::now() + RETRY_PAUSE.min(self.ttl / 12);
                }
            }
        }
    }
}

pub(super) async fn lock(
    args: &LockArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut session = Session::open(client, args.ttl).await?;
    let name = args.name.as_bytes().to_vec();
    let request = v3lockpb::LockRequest { name: name.into(), lease: session.lease.id };
    let held = session.ask(async |mut server| server.lock(request.clone()).await).await?;
    let Ok(held) = held else {
        session.close().await;
        return Ok(());
    };
    let Some((program, rest)) = args.command.split_first() else {
        return session.show_and_hold(held.key, stdout).await;
    };
    let revision = held.header.map_or(0, |header| header.revision);
    let mut command = Command::new(program);
    command.args(rest).env("ETCD_LOCK_KEY", OsStr::from_bytes(&held.key));
    command.env("ETCD_LOCK_REV", revision.to_string()).kill_on_drop(true);
    // At a terminal it stays in the foreground, and hears of Ctrl-C from there.
    let has_group = !io::stdin().is_terminal();
    if has_group {
        command.process_group(0);
    }
    let ended = match command.spawn() {
        Ok(child) => run(child, has_group, &mut session).await,
        Err(error) => Err(Failure::new(format!("cannot run {}: {error}", program.display()))),
    };
    session.close().await;
    match ended? {
        0 => Ok(()),
        code => Err(Failure::with_code(u8::try_from(code).unwrap_or(1))),
    }
}

/// Waits for the end of a command, and tells it what we are told. Returns its exit code.
async fn run(mut child: Child, has_group: bool, session: &mut Session<'_>) -> Result<i32, Failure> {
    let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    // One that has ended already does not mind.
    let tell = |signal| match pid {
        Some(pid) if has_group => kill_process_group(pid, signal).unwrap_or_default(),
        Some(pid) => kill_process(pid, signal).unwrap_or_default(),
        None => {}
    };
    loop {
        match session.keep(child.wait()).await {
            Ok(Ok(status)) => {
                let status = status.map_err(Failure::new)?;
                return Ok(status.code().or(status.signal().map(|it| 128 + it)).unwrap_or(1));
            }
            Ok(Err(Signalled(signal))) => tell(signal),
            Err(lost) => {
                tell(Signal::KILL);
                return Err(lost);
            }
        }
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
    let request = election::CampaignRequest { name, lease: session.lease.id, value: value.clone() };
    let won = session.ask(async |mut server| server.campaign(request.clone()).await).await?;
    if let Ok(won) = won {
        let key = won.leader.map(|leader| leader.key).unwrap_or_default();
        return session.show_and_hold(key, stdout).await;
    }
    session.close().await;
    Ok(())
}

async fn listen(
    name: Bytes,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    let mut known = None;
    for attempt in 1.. {
        let request = election::LeaderRequest { name: name.clone() };
        let ended = match server.observe(request).await {
            Ok(mut leaders) => loop {
                let answer = match leaders.message().await {
                    Ok(Some(answer)) => answer,
                    Ok(None) => break Status::unavailable("the server has ended the stream"),
                    Err(status) => break status,
                };
                let kvs: Vec<_> = answer.kv.into_iter().collect();
                let count = i64::try_from(kvs.len()).unwrap_or_default();
                let told = pb::RangeResponse { header: answer.header, kvs, more: false, count };
                if known.as_ref() != Some(&told.kvs) {
                    client.output(stdout).get(&told)?;
                    stdout.flush()?;
                    known = Some(told.kvs);
                }
            },
            Err(status) => status,
        };
        server = client.go_on(attempt, &ended).await?;
    }
    Ok(())
}
