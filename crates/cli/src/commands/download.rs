//! Downloads a backup for `snapshot save`, from a member that has every acknowledged write.
//!
//! Kontiki and etcd both back up their local state without a quorum, and the response does not say
//! so. A linearizable read on the same connection therefore precedes the request. The request also
//! makes a Kontiki member check for itself, because a proxy may send it to another one.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kontiki_server::{
    proto::{
        etcdserverpb::{RangeRequest, SnapshotResponse},
        kontikipb::SnapshotRequest,
    },
    status::Refusal,
};
use tokio::time;
use tonic::{Code, Status, Streaming};

use crate::{
    client::{ClientArgs, Connection, describe, is_bad_password, retry::RETRY_BACKOFF},
    failure::Failure,
    program::Program,
};

const NO_HISTORY: &str =
    "--history needs a newer Kontiki server; omit it for etcd, which always includes history";

const NO_QUORUM_ADVICE: &str = "restore the quorum, or add other members to --endpoints. To save \
                                a copy that may lack recent writes, pass --allow-stale";

/// How long `etcdctl` waits for a quorum before it saves the member's local state.
const ETCDCTL_QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args, Clone, Copy, Debug)]
pub(super) struct DownloadArgs {
    /// Include all revisions since the last compaction, as etcd does
    #[arg(long)]
    history: bool,

    /// If no endpoint reaches a quorum, save the state of the first one that has data, which may lack
    /// recent writes; always in effect as etcdctl
    #[arg(long)]
    allow_stale: bool,
}

/// Why a member has not confirmed that it is up to date.
enum Unconfirmed {
    NoQuorum,
    Failed(Failure),
}

/// A backup that the server has started to send.
pub(super) struct Download {
    first: SnapshotResponse,
    rest: Streaming<SnapshotResponse>,
    is_current: bool,
}

impl Download {
    pub(super) async fn start(args: DownloadArgs, client: &ClientArgs) -> Result<Self, Failure> {
        if Program::current() == Program::Etcdctl {
            let mut server = client.connect().await?;
            let is_current = confirm_quorum(&mut server, ETCDCTL_QUORUM_TIMEOUT).await.is_ok();
            let download = Self::request(args, client, server, SnapshotRequest::default()).await?;
            return Ok(Self { is_current, ..download });
        }
        match Box::pin(Self::start_at_any(args, client, true)).await {
            Err(failure)
                if args.allow_stale && !failure.is_usage() && !is_bad_password(&failure) =>
            {
                Box::pin(Self::start_at_any(args, client, false)).await
            }
            result => result,
        }
    }

    /// Tries each endpoint once.
    async fn start_at_any(
        args: DownloadArgs,
        client: &ClientArgs,
        requires_quorum: bool,
    ) -> Result<Self, Failure> {
        let timeout = client.command_timeout;
        let mut lines = Vec::new();
        let mut lacks_quorum = false;
        for endpoint in &client.endpoints {
            let attempt = async {
                let mut server = client.dial(endpoint).await.map_err(Unconfirmed::Failed)?;
                let request = if requires_quorum {
                    confirm_quorum(&mut server, timeout).await?;
                    SnapshotRequest::requiring_quorum()
                } else {
                    SnapshotRequest::default()
                };
                Self::request(args, client, server, request).await.map_err(Unconfirmed::Failed)
            };
            let cause = match attempt.await {
                Ok(download) => return Ok(download),
                Err(Unconfirmed::Failed(failure))
                    if failure.is_usage() || is_bad_password(&failure) =>
                {
                    return Err(failure);
                }
                Err(Unconfirmed::Failed(failure)) => failure.to_string(),
                Err(Unconfirmed::NoQuorum) => {
                    lacks_quorum = true;
                    format!("did not reach a quorum within {timeout:?} (--command-timeout)")
                }
            };
            // Errors of the connection already name the endpoint.
            let is_named = cause.contains(endpoint.as_str());
            lines.push(if is_named { cause } else { format!("{endpoint}: {cause}") });
        }
        lines.extend(lacks_quorum.then(|| NO_QUORUM_ADVICE.to_owned()));
        Err(Failure::new(format!("cannot save the backup: {}", lines.join("\n       "))))
    }

    async fn request(
        args: DownloadArgs,
        client: &ClientArgs,
        mut server: Connection,
        request: SnapshotRequest,
    ) -> Result<Self, Failure> {
        let started = client.read_with_timeout(async {
            if !args.history {
                return server.snapshot(request).await;
            }
            server.snapshot_with_history(request).await.map_err(|status| match status.code() {
                Code::Unimplemented => Status::failed_precondition(NO_HISTORY),
                _ => status,
            })
        });
        let mut rest = started.await?;
        // A rejection takes the place of the first chunk. That chunk has no time limit, because the
        // member first reads its whole store.
        let first = next(&mut rest).await?.unwrap_or_default();
        Ok(Self { first, rest, is_current: request.requires_quorum })
    }

    /// Passes each chunk to `write`. Returns the server's version, which is empty before etcd 3.6.
    pub(super) async fn receive(
        &mut self,
        mut write: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<String, Failure> {
        let bar = ProgressBar::no_length().with_finish(ProgressFinish::AndClear);
        let template = "{bar:40} {bytes} of {total_bytes}, {eta} left";
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        let mut response = std::mem::take(&mut self.first);
        loop {
            write(&response.blob)?;
            bar.inc(response.blob.len() as u64);
            bar.set_length(bar.position() + response.remaining_bytes);
            match next(&mut self.rest).await? {
                Some(following) => response = following,
                None => return Ok(response.version),
            }
        }
    }

    pub(super) fn warn_if_stale(&self) -> io::Result<()> {
        if self.is_current {
            return Ok(());
        }
        writeln!(
            io::stderr(),
            "Warning: the member did not reach a quorum, so the backup may lack recent writes; if \
             other members are available, save another backup from one of them"
        )
    }
}

async fn next(
    responses: &mut Streaming<SnapshotResponse>,
) -> Result<Option<SnapshotResponse>, Failure> {
    responses.message().await.map_err(|status| Failure::new(describe(&status)))
}

/// Proves with a linearizable read that the member has applied all acknowledged writes. A read needs
/// no disk space, so this also works under a `NOSPACE` alarm.
async fn confirm_quorum(server: &mut Connection, timeout: Duration) -> Result<(), Unconfirmed> {
    let read = RangeRequest { key: "health".into(), count_only: true, ..RangeRequest::default() };
    let confirmed = time::timeout(timeout, async {
        loop {
            match server.range(read.clone()).await {
                Ok(_) => return Ok(()),
                Err(status) if awaits_leader(&status) => time::sleep(RETRY_BACKOFF).await,
                Err(status) => return Err(Unconfirmed::Failed(Failure::new(describe(&status)))),
            }
        }
    });
    confirmed.await.unwrap_or(Err(Unconfirmed::NoQuorum))
}

/// Whether an election may resolve the error.
fn awaits_leader(status: &Status) -> bool {
    [Refusal::NoLeader, Refusal::LeaderChanged, Refusal::TimedOut]
        .iter()
        .any(|refusal| status.message().contains(refusal.message()))
}
