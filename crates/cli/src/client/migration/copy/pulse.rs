//! How one import knows that another is at work.
//!
//! The [fence](super::writer) names a lease of the destination that no key has. Whoever put it renews that
//! lease, so one that has died is known by the end of it, however it died.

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
    client::{Connection, commands::lease::renewal_interval},
    failure::Failure,
};

/// Seconds after which it is certain that an import has died. It is renewed so often that the whole
/// seconds that are left to it go up again and again.
const TTL: i64 = 5;

/// Between two looks at the lease of another.
const LOOK_PAUSE: Duration = Duration::from_millis(200);

pub(in crate::client) struct Pulse {
    to: Rc<Side>,
    /// Of the lease.
    pub(in crate::client) id: i64,
    keeper: JoinHandle<()>,
}

impl Pulse {
    pub(in crate::client) async fn begin(to: &Rc<Side>) -> Result<Self, Failure> {
        let id = fastrand::i64(1..);
        grant(to, id).await.map_err(|status| to.failure(&status))?;
        let side = Rc::clone(to);
        let keeper = task::spawn_local(async move { keep(&side, id).await });
        Ok(Self { to: Rc::clone(to), id, keeper })
    }

    /// Lets another begin at once.
    pub(in crate::client) async fn end(&self) {
        self.keeper.abort();
        let revoke = pb::LeaseRevokeRequest { id: self.id };
        // It ends by itself, too, only later.
        drop(self.to.once(async |mut server| server.lease_revoke(revoke).await).await);
    }
}

/// Whether somebody renews this lease. Waits for its end if nobody does.
pub(in crate::client) async fn is_alive(to: &Side, id: i64) -> Result<bool, Failure> {
    let asked = pb::LeaseTimeToLiveRequest { id, keys: false };
    let mut before = i64::MAX;
    loop {
        let told = to.ask(async |mut server| server.lease_time_to_live(asked).await).await;
        let ttl = told.map_err(|status| to.failure(&status))?.ttl;
        if ttl < 0 || before < ttl {
            return Ok(0 <= ttl);
        }
        before = ttl;
        time::sleep(LOOK_PAUSE).await;
    }
}

async fn grant(to: &Side, id: i64) -> Result<(), Status> {
    let grant = pb::LeaseGrantRequest { ttl: TTL, id };
    match to.ask(async |mut server| server.lease_grant(grant).await).await {
        // By a first try whose answer was lost.
        Err(status) if status.message().ends_with("lease already exists") => Ok(()),
        granted => granted.map(drop),
    }
}

/// Renews it for ever. What fails is tried again a moment later.
async fn keep(to: &Side, id: i64) {
    let renew = async |mut server: Connection| {
        let (requests, queued) = mpsc::channel(1);
        let sent = requests.send(pb::LeaseKeepAliveRequest { id }).await;
        sent.map_err(|_| Status::internal("nobody takes renewals"))?;
        drop(requests);
        let answer = server.keep_leases_alive(queued).await?.message().await?;
        Ok(answer.is_some_and(|answer| 0 < answer.ttl))
    };
    loop {
        time::sleep(renewal_interval(TTL)).await;
        if let Ok(false) = to.ask(renew).await {
            // This process was stopped for a while. If another import has begun since, the fence says so.
            drop(grant(to, id).await);
        }
    }
}
