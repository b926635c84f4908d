//! The `make-mirror` command: replicates this cluster's writes to another, as etcdctl does.

use std::{io, path::PathBuf, pin::pin, rc::Rc, time::Duration};

use clap::{ArgAction, Args, value_parser};
use kontiki_server::{Url, proto::etcdserverpb as pb};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::LocalSet,
    time,
};

use super::copy::{Copy, Follower, OPS_MAX, Scope, Side, Stop, Task, Writer, below};
use crate::{
    client::{ClientArgs, TlsArgs},
    failure::Failure,
    progress::Progress,
};

pub(crate) const EXAMPLES: &str = "\
Copies all keys to the destination, then replicates every change until Ctrl-C. The number of changes
is printed every 30 seconds. Other keys at the destination are kept. Leases are not copied, so mirrored
keys never expire. For an exact copy of a Kontiki or etcd cluster, use `kontiki import`.

Examples:
  kontiki make-mirror 10.0.1.1:2379
  kontiki make-mirror 10.0.1.1:2379 --prefix /app/ --dest-prefix /copy/
  kontiki make-mirror https://10.0.1.1:2379 --dest-cacert ca.crt --dest-user root";

/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub(crate) struct MakeMirrorArgs {
    /// Endpoint of the destination cluster
    #[arg(value_name = "HOST[:PORT]")]
    destination: String,

    /// Mirror only keys with this prefix
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,

    /// Prefix that replaces --prefix at the destination
    #[arg(long, value_name = "PREFIX", conflicts_with = "no_dest_prefix")]
    dest_prefix: Option<String>,

    /// Remove --prefix from the keys at the destination
    #[arg(long)]
    no_dest_prefix: bool,

    /// Skip the initial copy, and replicate changes starting at this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    #[arg(value_parser = value_parser!(i64).range(0..))]
    rev: i64,

    /// Maximum operations per transaction
    #[arg(long, value_name = "COUNT", default_value_t = OPS_MAX as u64)]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    max_txn_ops: u64,

    /// CA certificate for verifying the destination
    #[arg(long, value_name = "FILE")]
    dest_cacert: Option<PathBuf>,

    /// Client certificate for the destination
    #[arg(long, value_name = "FILE", requires = "dest_key")]
    dest_cert: Option<PathBuf>,

    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "dest_cert")]
    dest_key: Option<PathBuf>,

    /// Set to false to use TLS for the destination even without certificate flags
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = true, default_missing_value = "true", hide_default_value = true)]
    dest_insecure_transport: bool,

    /// User name for the destination
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    dest_user: Option<String>,

    /// Password for --dest-user
    #[arg(long, value_name = "PASSWORD", requires = "dest_user")]
    dest_password: Option<String>,
}

impl MakeMirrorArgs {
    fn destination(&self, client: &ClientArgs) -> ClientArgs {
        let needs_scheme =
            !self.dest_insecure_transport && Url::parse(&self.destination).scheme().is_none();
        let scheme = if needs_scheme { "https://" } else { "" };
        client.for_cluster(
            vec![format!("{scheme}{}", self.destination)],
            self.dest_user.clone(),
            self.dest_password.clone(),
            TlsArgs::new(
                self.dest_cacert.clone(),
                self.dest_cert.clone(),
                self.dest_key.clone(),
                false,
            ),
        )
    }

    fn scope(&self) -> Scope {
        let to = match &self.dest_prefix {
            _ if self.no_dest_prefix => "",
            Some(prefix) if !prefix.is_empty() => prefix,
            _ => &self.prefix,
        };
        Scope { from: self.prefix.clone().into(), to: to.into() }
    }
}

pub(crate) async fn make_mirror(
    args: MakeMirrorArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let progress = Rc::new(Progress::new());
    let begin = async {
        let source = client.clone();
        let from = Side::connect("the source", "--", source, Rc::clone(&progress)).await?;
        let destination = args.destination(client);
        let to = Side::connect("the destination", "--dest-", destination, Rc::clone(&progress));
        let to = to.await?;
        reject_same_cluster(&from, &to, &args.scope()).await?;
        let writer = Rc::new(Writer::new(Rc::clone(&to), None));
        let progress = Rc::clone(&progress);
        Ok::<_, Failure>(Copy {
            from,
            to,
            scope: args.scope(),
            writer,
            is_additive: true,
            importer: None,
            progress,
        })
    };
    let local = LocalSet::new();
    let copy = local.run_until(begin).await?;
    let mut work = pin!(local.run_until(mirror(&args, &copy)));
    let mut pause = time::interval_at(time::Instant::now() + REPORT_INTERVAL, REPORT_INTERVAL);
    loop {
        tokio::select! {
            done = &mut work => {
                progress.end();
                done?;
                return Ok(writeln!(stdout, "{}", copy.writer.changes())?);
            }
            _ = pause.tick() => {
                writeln!(stdout, "{}", copy.writer.changes())?;
                stdout.flush()?;
            }
        }
    }
}

/// A mirror that replicates its own writes would loop forever.
async fn reject_same_cluster(from: &Side, to: &Rc<Side>, scope: &Scope) -> Result<(), Failure> {
    if !scope.to.starts_with(&scope.from) || from.cluster_id().await? != to.cluster_id().await? {
        return Ok(());
    }
    // Only a write to one side that is visible on the other proves that they are one cluster.
    let name = format!("kontiki-make-mirror-{:x}", fastrand::u64(..));
    let key = below(&scope.to, name.as_bytes());
    let writer = Writer::new(Rc::clone(to), None);
    writer
        .put_fence(key.clone().into(), "temporary key for detecting a mirror loop".into())
        .await?;
    let found = from.range(pb::RangeRequest { key: key.into(), ..pb::RangeRequest::default() });
    let found = found.await;
    writer.remove_fence().await?;
    if found?.kvs.is_empty() {
        return Ok(());
    }
    Err(Failure::usage(
        "the destination and --endpoints refer to the same cluster, so the mirror would copy its \
         own writes forever; choose another destination, or set --prefix and a --dest-prefix \
         outside it",
    ))
}

/// Runs until interrupted.
async fn mirror(args: &MakeMirrorArgs, copy: &Copy) -> Result<(), Failure> {
    let mut interrupts = signal(SignalKind::interrupt())?;
    let ops_max = usize::try_from(args.max_txn_ops).unwrap_or(usize::MAX);
    let next = if args.rev == 0 {
        tokio::select! {
            copied = copy.pass(0, Task::Copy, ops_max) => copied.map_err(to_failure)?.revision + 1,
            _ = interrupts.recv() => return Err(Failure::new("interrupted: not all keys were copied")),
        }
    } else {
        args.rev
    };
    Follower::new(copy, next, ops_max).follow(&mut interrupts).await.map_err(to_failure)
}

/// Keys deleted in compacted revisions would remain at the destination.
fn to_failure(stop: Stop) -> Failure {
    match stop {
        Stop::Failed(failure) => failure,
        Stop::Behind(_) => Failure::new(
            "the source has compacted revisions that were not copied yet; restart without --rev, \
             or use `kontiki import` to also remove keys that were deleted in those revisions",
        ),
    }
}
