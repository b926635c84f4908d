//! Clients that fill the disks, and the operator who recovers the cluster without adding space.
//!
//! The operator follows `docs/troubleshooting/disk-full.md`. All other clients keep running.

use std::time::Duration;

use kontiki::{Bytes, NodeId};
use kontiki_disk::sim::splitmix;
use kontiki_server::{
    ServerConfig,
    proto::etcdserverpb::{self as pb, request_op::Request},
    simulation::{Code, Status},
};

use super::{contention, kv, prefix_end};
use crate::server::{
    check::{BULK_PREFIX, Intent},
    client::Client,
    cluster::Fill,
    coverage::Covered,
    resources::to_usize,
};

/// The largest number of concurrent writers.
pub(crate) const WRITERS_MAX: u64 = 64;

/// The operator continues if the disks are not full after this time.
const FILL_TIMEOUT: Duration = Duration::from_secs(20);

/// The time within which a connected quorum must complete the whole procedure.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The approximate size of a put, excluding its key and value.
const PUT_OVERHEAD: u64 = 64;

/// The default of `--max-txn-ops`.
const PUTS_MAX: u64 = 128;

/// Repeats filling, heavy reads and recovery, until one whole round has run with a stable quorum.
pub(crate) async fn exhaust_and_recover(client: Client) {
    let load = &client.cluster.load;
    loop {
        let is_last = client.cluster.stable_since.get().is_some();
        let first_revision = client.model().current().revision + 1;
        let fill = draw_fill(&client);
        load.send_modify(|load| (load.fill, load.rejections) = (Some(fill), 0));
        let mut changes = load.subscribe();
        let is_full = async { changes.wait_for(|load| 3 <= load.rejections).await.is_ok() };
        let is_full = client.timeout(FILL_TIMEOUT, is_full).await.is_some();
        contention::start_surge(&client, first_revision, fill);
        client.pause(4_000).await;
        if recover(&client).await.is_some() && is_full {
            client.count(Covered::DiskRecovery);
        }
        if is_last {
            // Writes that still wait for the write window can fill the disks again.
            client.sleep(ServerConfig::default().request_timeout()).await;
            recover(&client).await;
            return load.send_modify(|load| load.has_ended = true);
        }
    }
}

/// Draws anything from many tiny keys to a burst of large values.
fn draw_fill(client: &Client) -> Fill {
    let disk_bytes = client.cluster.parameters.scarcity.map_or(0, |it| it.disk_bytes);
    let request_bytes = disk_bytes / client.log_uniform(64, 256);
    let key_bytes = client.log_uniform(24, 256);
    let value_bytes = match client.below(3) {
        0 => client.below(64),
        1 => client.log_uniform(64, request_bytes),
        _ => request_bytes,
    };
    Fill {
        writers: client.pick(&[1, 4, 16, WRITERS_MAX]),
        puts: (request_bytes / (PUT_OVERHEAD + key_bytes + value_bytes)).clamp(1, PUTS_MAX),
        key_bytes,
        value_bytes,
        key_count: if client.percent(20) { client.log_uniform(1, 1_000) } else { u64::MAX },
    }
}

/// Writes as fast as it can whenever the current fill needs more than `number` writers.
pub(crate) async fn write_bulk(client: Client, number: u64) {
    let mut changes = client.cluster.load.subscribe();
    loop {
        let was_idle = changes.borrow().fill.is_none();
        let next = changes
            .wait_for(|load| load.has_ended || load.fill.is_some_and(|fill| number < fill.writers));
        let Some(fill) = next.await.ok().and_then(|load| load.fill) else { return };
        let intent = Intent::Write(BULK_PREFIX.into());
        // A fill starts with a burst of requests that are canceled before they can commit.
        if was_idle
            && let Ok(call) =
                client.open(client.any_member(), intent.clone(), &puts(&client, fill)).await
        {
            client.sleep(client.millis(1, 20)).await;
            call.cancel();
        }
        let Err(status) = client.call(client.any_member(), intent, puts(&client, fill)).await
        else {
            continue;
        };
        if status.message().contains("database space exceeded") {
            client.cluster.load.send_modify(|load| load.rejections += 1);
            client.pause(8_000).await;
        } else {
            client.pause(1_000).await;
        }
    }
}

fn puts(client: &Client, fill: Fill) -> pb::TxnRequest {
    let value = value(fill.value_bytes);
    let (batch, width) = (client.below(fill.key_count), to_usize(fill.key_bytes));
    let put = |number: u64| {
        let key = format!("{:-<width$}", format!("{BULK_PREFIX}{batch:x}/{number:x}")).into();
        let put = pb::PutRequest { key, value: value.clone(), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    pb::TxnRequest { success: (0..fill.puts).map(put).collect(), ..Default::default() }
}

/// A value that the server compresses by half for one length in three, and otherwise not at all.
fn value(len: u64) -> Bytes {
    let random = if len.is_multiple_of(3) { len / 2 } else { len };
    let mut value = Vec::with_capacity(to_usize(len));
    (0..random / 8).for_each(|at| value.extend_from_slice(&splitmix(at).to_le_bytes()));
    value.resize(to_usize(len), b'v');
    value.into()
}

/// Runs the documented procedure. Returns `None` if it has failed the run.
async fn recover(client: &Client) -> Option<()> {
    let operator = Operator { client, began: client.now() };
    operator.retry("read", async |member| count_bulk(client, member).await).await?;
    loop {
        operator.retry("delete", async |member| delete_bulk(client, member).await).await?;
        client.cluster.load.send_modify(|load| load.fill = None);
        operator.retry("compact", async |member| compact(client, member).await).await?;
        // Writes that were in flight can fill the disk again. Only that justifies another attempt.
        let verify = async |member| match verify(client, member).await {
            Ok(()) => Ok(true),
            Err(_) if 0 < count_bulk(client, member).await?.count => Ok(false),
            Err(status) => Err(status),
        };
        if operator.retry("resume writes", verify).await? {
            return Some(());
        }
        operator.check_deadline("remove all keys", &Status::aborted("keys reappear"))?;
    }
}

/// Reclaims the tombstones of the last deletion.
pub(crate) async fn compact_again(client: Client) {
    let operator = Operator { client: &client, began: client.now() };
    let attempt = async |member| {
        kv::put(&client, member, kv::random_key(&client), 0).await?;
        compact(&client, member).await
    };
    operator.retry("compact again", attempt).await;
}

struct Operator<'a> {
    client: &'a Client,
    began: Duration,
}

impl Operator<'_> {
    async fn retry<T>(
        &self,
        action: &str,
        attempt: impl AsyncFn(NodeId) -> Result<T, Status>,
    ) -> Option<T> {
        loop {
            match attempt(self.client.any_healthy_member()).await {
                Ok(result) => return Some(result),
                Err(status) => self.check_deadline(action, &status)?,
            }
            self.client.pause(1_000).await;
        }
    }

    /// The deadline applies only once a quorum is stable.
    fn check_deadline(&self, action: &str, status: &Status) -> Option<()> {
        let Self { client, began } = *self;
        let since = client.cluster.stable_since.get();
        if since.is_none_or(|since| client.now() < since.max(began) + RECOVERY_TIMEOUT) {
            return Some(());
        }
        let (cause, disks) = (status.message(), client.cluster.describe_disks());
        client.fail(format!("a full disk is not recoverable: cannot {action}\n{cause}; {disks}"));
        None
    }
}

async fn count_bulk(client: &Client, member: NodeId) -> Result<pb::RangeResponse, Status> {
    let (key, range_end) = (Bytes::from(BULK_PREFIX), prefix_end(BULK_PREFIX));
    let request =
        pb::RangeRequest { key: key.clone(), range_end, count_only: true, ..Default::default() };
    client.call(member, Intent::Read(key), request).await
}

async fn delete_bulk(client: &Client, member: NodeId) -> Result<(), Status> {
    let (key, range_end) = (Bytes::from(BULK_PREFIX), prefix_end(BULK_PREFIX));
    let request = pb::DeleteRangeRequest { key: key.clone(), range_end, prev_kv: false };
    client.call(member, Intent::Write(key), request).await.map(drop)
}

/// Compacts to the current revision.
pub(super) async fn compact(client: &Client, member: NodeId) -> Result<(), Status> {
    let revision = count_bulk(client, member).await?.header.unwrap_or_default().revision;
    let request = pb::CompactionRequest { revision, physical: true };
    match client.call(member, Intent::Administer, request).await {
        // An attempt that timed out has been applied.
        Err(status) if status.code() == Code::OutOfRange => Ok(()),
        result => result.map(drop),
    }
}

/// Checks that writes succeed, and that no member of a stable quorum has a NOSPACE alarm.
async fn verify(client: &Client, member: NodeId) -> Result<(), Status> {
    let healthy = client.cluster.healthy.borrow().clone();
    for member in healthy {
        let response = client.call(member, Intent::Use, pb::AlarmRequest::default()).await?;
        let id = response.header.unwrap_or_default().member_id;
        let no_space = pb::AlarmMember { member_id: id, alarm: pb::AlarmType::Nospace.into() };
        if response.alarms.contains(&no_space) {
            return Err(Status::resource_exhausted(format!("{member} has a NOSPACE alarm")));
        }
    }
    kv::put(client, member, kv::random_key(client), 0).await
}
