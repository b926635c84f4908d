//! Replicates leases.
//!
//! A lease has the same ID and TTL in both clusters. It is renewed at the destination for as long
//! as it exists at the source. Its keys therefore expire at the source first, and the watch
//! replicates their deletion. At the cutover, each owner has a full TTL to switch clusters.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use kontiki_server::proto::etcdserverpb as pb;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{self, Instant},
};
use tonic::{Code, Status};

use super::side::Side;
use crate::{client::commands::lease::renewal_interval, failure::Failure};

/// Interval between checks for due renewals. No server grants a TTL below one second.
const TICK: Duration = Duration::from_millis(200);

/// The TTL for a lease that has already ended at the source. Its keys are deleted shortly after.
const ENDED_TTL: i64 = 60;

/// The number of concurrent lease requests.
const IN_FLIGHT_MAX: usize = 32;

pub(in crate::client) struct Leases {
    from: Rc<Side>,
    to: Rc<Side>,
    /// The destination's leases and their next renewal times.
    known: RefCell<BTreeMap<i64, Known>>,
    /// A lease expired prematurely at the destination, deleting its keys.
    is_lost: Cell<bool>,
}

struct Known {
    ttl: i64,
    due: Instant,
}

impl Leases {
    pub(in crate::client) fn new(from: Rc<Side>, to: Rc<Side>) -> Rc<Self> {
        let (known, is_lost) = (RefCell::default(), Cell::new(false));
        Rc::new(Self { from, to, known, is_lost })
    }

    /// Whether a lease may have expired prematurely since the last call.
    pub(super) fn take_lost(&self) -> bool {
        self.is_lost.take()
    }

    pub(in crate::client) fn count(&self) -> usize {
        self.known.borrow().len()
    }

    /// Grants those leases that the destination lacks.
    pub(super) async fn ensure(
        self: &Rc<Self>,
        ids: impl IntoIterator<Item = i64>,
    ) -> Result<(), Failure> {
        let missing: BTreeSet<i64> = {
            let known = self.known.borrow();
            ids.into_iter().filter(|id| *id != 0 && !known.contains_key(id)).collect()
        };
        let mut granting = JoinSet::new();
        for id in missing {
            let leases = Rc::clone(self);
            granting.spawn_local(async move { leases.grant(id).await });
            if IN_FLIGHT_MAX <= granting.len()
                && let Some(granted) = granting.join_next().await
            {
                granted.map_err(Failure::new)??;
            }
        }
        while let Some(granted) = granting.join_next().await {
            granted.map_err(Failure::new)??;
        }
        Ok(())
    }

    async fn grant(&self, id: i64) -> Result<(), Failure> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let response =
            self.from.ask(async |mut server| server.lease_time_to_live(request).await).await;
        let response = response.map_err(|status| self.from.failure(&status))?;
        let ttl = if response.ttl < 0 { ENDED_TTL } else { response.granted_ttl.max(1) };
        let grant = pb::LeaseGrantRequest { ttl, id };
        let granted = self.to.ask(async |mut server| server.lease_grant(grant).await).await;
        match granted {
            // Granted by an interrupted import, or by an attempt whose response was lost.
            Err(status) if status.message().ends_with("lease already exists") => {}
            granted => drop(granted.map_err(|status| self.to.failure(&status))?),
        }
        self.known.borrow_mut().insert(id, Known { ttl, due: Instant::now() });
        Ok(())
    }

    /// Grants leases again after a put reported one as missing.
    pub(super) async fn restore(self: &Rc<Self>, ids: BTreeSet<i64>) -> Result<(), Failure> {
        self.is_lost.set(true);
        self.known.borrow_mut().retain(|id, _| !ids.contains(id));
        self.ensure(ids).await
    }

    /// Revokes leases that have ended at the source. With `all`, also grants new leases that no
    /// copied key uses.
    pub(in crate::client) async fn follow(self: &Rc<Self>, all: bool) -> Result<(), Failure> {
        let list = pb::LeaseLeasesRequest::default();
        let listed = self.from.ask(async |mut server| server.leases(list).await).await;
        let listed: BTreeSet<i64> = match listed {
            Ok(listed) => listed.leases.iter().map(|lease| lease.id).collect(),
            // Listing requires read permission on all leased keys. Without it, the leases expire
            // once they are no longer renewed.
            Err(status) if status.code() == Code::PermissionDenied && !all => return Ok(()),
            Err(status) => return Err(self.from.failure(&status)),
        };
        let ended: Vec<i64> =
            self.known.borrow().keys().filter(|id| !listed.contains(id)).copied().collect();
        if all {
            self.ensure(listed).await?;
        }
        for id in ended {
            self.end(id).await.map_err(|status| self.to.failure(&status))?;
        }
        Ok(())
    }

    /// Revokes a lease that has ended at the source, once the deletion of its keys is replicated.
    async fn end(&self, id: i64) -> Result<(), Status> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let response =
            self.to.ask(async |mut server| server.lease_time_to_live(request).await).await?;
        if !response.keys.is_empty() {
            return Ok(());
        }
        self.known.borrow_mut().remove(&id);
        let revoke = pb::LeaseRevokeRequest { id };
        match self.to.ask(async |mut server| server.lease_revoke(revoke).await).await {
            Err(status) if status.code() != Code::NotFound => Err(status),
            _ => Ok(()),
        }
    }

    /// Renews all leases until cancelled.
    pub(in crate::client) async fn keep(&self) {
        loop {
            time::sleep(TICK).await;
            let now = Instant::now();
            let is_due = |(id, known): (&i64, &Known)| (known.due <= now).then_some(*id);
            let due: Vec<i64> = self.known.borrow().iter().filter_map(is_due).collect();
            // A failed renewal stays due.
            drop(self.renew(due).await);
        }
    }

    /// Resets every lease to its full TTL.
    pub(in crate::client) async fn renew_all(&self) -> Result<(), Failure> {
        let all: Vec<i64> = self.known.borrow().keys().copied().collect();
        self.renew(all).await.map_err(|status| self.to.failure(&status))
    }

    async fn renew(&self, ids: Vec<i64>) -> Result<(), Status> {
        if ids.is_empty() {
            return Ok(());
        }
        let sent_at = Instant::now();
        let renew = async |mut server: crate::client::Connection| {
            let (requests, queued) = mpsc::channel(ids.len());
            for &id in &ids {
                let sent = requests.send(pb::LeaseKeepAliveRequest { id }).await;
                sent.map_err(|_| Status::internal("the lease keepalive stream is closed"))?;
            }
            drop(requests);
            let mut answers = server.keep_leases_alive(queued).await?;
            while let Some(answer) = answers.message().await? {
                self.take_renewal(&answer, sent_at);
            }
            Ok(())
        };
        self.to.ask(renew).await
    }

    fn take_renewal(&self, answer: &pb::LeaseKeepAliveResponse, sent_at: Instant) {
        let mut known = self.known.borrow_mut();
        if answer.ttl <= 0 {
            // A lease that was revoked here is no longer tracked.
            if known.remove(&answer.id).is_some() {
                self.is_lost.set(true);
            }
        } else if let Some(known) = known.get_mut(&answer.id) {
            known.due = sent_at + renewal_interval(known.ttl.min(answer.ttl));
        }
    }
}
