//! Detects concurrent imports.
//!
//! The [fence](super::writer), or the state of an [exact](super::exact) import, names a lease at the
//! destination that has no keys. The import renews the lease, so its expiry shows that the import has died.

use std::{rc::Rc, time::Duration};

use kontiki_server::proto::etcdserverpb as pb;
use tokio::{
    sync::mpsc,
    task::{self, JoinHandle},
    time,
};
use tonic::Status;

use super::side::Side;
use crate::{
    client::{Connection, lease::renewal_interval},
    failure::Failure,
};

/// The TTL in seconds. Renewals are frequent enough that an observer sees the remaining whole
/// seconds increase.
const TTL: i64 = 5;

/// Interval for polling another import's lease.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Heartbeat {
    to: Rc<Side>,
    /// The lease ID.
    pub(crate) id: i64,
    keeper: JoinHandle<()>,
}

impl Heartbeat {
    pub(crate) async fn begin(to: &Rc<Side>) -> Result<Self, Failure> {
        let id = fastrand::i64(1..);
        grant(to, id).await.map_err(|status| to.failure(&status))?;
        let side = Rc::clone(to);
        let keeper = task::spawn_local(async move { keep(&side, id).await });
        Ok(Self { to: Rc::clone(to), id, keeper })
    }

    /// Whether `other` has the lease too, and therefore is the destination itself.
    pub(crate) async fn is_visible_at(&self, other: &Side) -> Result<bool, Failure> {
        let request = pb::LeaseTimeToLiveRequest { id: self.id, keys: false };
        let response = other.ask(async |mut server| server.lease_time_to_live(request).await).await;
        Ok(0 <= response.map_err(|status| other.failure(&status))?.ttl)
    }

    /// Revokes the lease, so that another import can start immediately.
    pub(crate) async fn end(&self) {
        self.keeper.abort();
        let revoke = pb::LeaseRevokeRequest { id: self.id };
        // On failure, the lease expires instead.
        drop(self.to.once(async |mut server| server.lease_revoke(revoke).await).await);
    }
}

/// Returns whether the lease is being renewed. If not, waits for it to expire.
pub(crate) async fn is_alive(to: &Side, id: i64) -> Result<bool, Failure> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let mut before = i64::MAX;
    loop {
        let response = to.ask(async |mut server| server.lease_time_to_live(request).await).await;
        let ttl = response.map_err(|status| to.failure(&status))?.ttl;
        if ttl < 0 || before < ttl {
            return Ok(0 <= ttl);
        }
        before = ttl;
        time::sleep(POLL_INTERVAL).await;
    }
}

async fn grant(to: &Side, id: i64) -> Result<(), Status> {
    let grant = pb::LeaseGrantRequest { ttl: TTL, id };
    match to.ask(async |mut server| server.lease_grant(grant).await).await {
        // Granted by an attempt whose response was lost.
        Err(status) if status.message().ends_with("lease already exists") => Ok(()),
        granted => granted.map(drop),
    }
}

/// Renews the lease until cancelled, retrying on failure.
async fn keep(to: &Side, id: i64) {
    let renew = async |mut server: Connection| {
        let (requests, queued) = mpsc::channel(1);
        let sent = requests.send(pb::LeaseKeepAliveRequest { id }).await;
        sent.map_err(|_| Status::internal("the lease keepalive stream is closed"))?;
        drop(requests);
        let answer = server.keep_leases_alive(queued).await?.message().await?;
        Ok(answer.is_some_and(|answer| 0 < answer.ttl))
    };
    loop {
        time::sleep(renewal_interval(TTL)).await;
        if let Ok(false) = to.ask(renew).await {
            // This process was suspended. The fence detects an import that has started since.
            drop(grant(to, id).await);
        }
    }
}
