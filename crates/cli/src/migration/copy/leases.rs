//! Replicates leases.
//!
//! A lease has the same ID and TTL in both clusters. It is renewed at the destination for as long
//! as it exists at the source. Its keys therefore expire at the source first, and the watch
//! replicates their deletion. At the cutover, each owner has a full TTL to switch clusters.
//!
//! A client can revoke a lease and grant the same ID with another TTL. No watch reports that, so the
//! TTLs are compared at the cutover, and before an exact import attaches keys.
//!
//! A lease that expires at the source during the cutover is deleted from both clusters. With
//! `--prefix`, a lease that ends while no import runs loses its keys, but remains until it expires.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use kontiki_server::proto::etcdserverpb as pb;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{self, Instant},
};
use tonic::{Code, Status};

use super::side::Side;
use crate::{client::lease::renewal_interval, failure::Failure};

/// Interval between checks for due renewals. No server grants a TTL below one second.
const TICK: Duration = Duration::from_millis(200);

/// The TTL for a lease that has already ended at the source. Its keys are deleted shortly after.
const ENDED_TTL: i64 = 60;

/// The number of concurrent lease requests.
const IN_FLIGHT_MAX: usize = 32;

pub(crate) struct Leases {
    from: Rc<Side>,
    to: Rc<Side>,
    /// The destination's leases and their next renewal times.
    known: RefCell<BTreeMap<i64, Known>>,
    /// A lease expired prematurely at the destination, deleting its keys.
    is_lost: Cell<bool>,
    minimum_ttl: Cell<Option<i64>>,
}

struct Known {
    ttl: i64,
    due: Instant,
    /// The source has another TTL for this ID.
    is_outdated: bool,
}

impl Leases {
    pub(crate) fn new(from: Rc<Side>, to: Rc<Side>) -> Rc<Self> {
        let (known, is_lost) = (RefCell::default(), Cell::new(false));
        Rc::new(Self { from, to, known, is_lost, minimum_ttl: Cell::new(None) })
    }

    /// Whether a lease may have expired prematurely since the last call.
    pub(super) fn take_lost(&self) -> bool {
        self.is_lost.take()
    }

    pub(crate) fn count(&self) -> usize {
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
        self.for_each(missing, async |leases, id| leases.grant(id).await).await
    }

    /// Runs `work` for each lease, with bounded concurrency.
    async fn for_each(
        self: &Rc<Self>,
        ids: BTreeSet<i64>,
        work: impl AsyncFn(&Self, i64) -> Result<(), Failure> + Copy + 'static,
    ) -> Result<(), Failure> {
        let mut running = JoinSet::new();
        for id in ids {
            let leases = Rc::clone(self);
            running.spawn_local(async move { work(&leases, id).await });
            if IN_FLIGHT_MAX <= running.len()
                && let Some(done) = running.join_next().await
            {
                done.map_err(Failure::new)??;
            }
        }
        while let Some(done) = running.join_next().await {
            done.map_err(Failure::new)??;
        }
        Ok(())
    }

    async fn grant(&self, id: i64) -> Result<(), Failure> {
        let ttl = granted_ttl(&self.from, id).await?.unwrap_or(ENDED_TTL);
        let grant = pb::LeaseGrantRequest { ttl, id };
        match self.to.ask(async |mut server| server.lease_grant(grant).await).await {
            // Granted by an interrupted import, or by an attempt whose response was lost.
            Err(status) if status.message().ends_with("lease already exists") => {
                self.adopt(id).await
            }
            Err(status) => Err(self.to.failure(&status)),
            Ok(_) => {
                self.track(id, ttl);
                Ok(())
            }
        }
    }

    /// Tracks a lease that the destination already has.
    async fn adopt(&self, id: i64) -> Result<(), Failure> {
        if let Some(ttl) = granted_ttl(&self.to, id).await? {
            self.track(id, ttl);
        }
        Ok(())
    }

    fn track(&self, id: i64, ttl: i64) {
        self.known.borrow_mut().insert(id, Known { ttl, due: Instant::now(), is_outdated: false });
    }

    /// Tracks all leases of the destination except `own`. [`follow`](Self::follow) then also revokes
    /// those that ended at the source while no import was running.
    pub(crate) async fn adopt_all(self: &Rc<Self>, own: i64) -> Result<(), Failure> {
        let mut ids = list(&self.to).await.map_err(|status| self.to.failure(&status))?;
        ids.retain(|id| *id != own && !self.known.borrow().contains_key(id));
        self.for_each(ids, async |leases, id| leases.adopt(id).await).await
    }

    /// Marks those of the leases that the source has granted again with another TTL.
    pub(super) async fn compare_ttls(
        self: &Rc<Self>,
        mut ids: BTreeSet<i64>,
    ) -> Result<(), Failure> {
        ids.remove(&0);
        self.for_each(ids, async |leases, id| leases.compare_ttl(id).await).await
    }

    async fn compare_ttl(&self, id: i64) -> Result<(), Failure> {
        let Some(wanted) = granted_ttl(&self.from, id).await? else { return Ok(()) };
        let Some(ttl) = self.known.borrow().get(&id).map(|known| known.ttl) else { return Ok(()) };
        let is_outdated = ttl < wanted || (wanted < ttl && self.minimum_ttl().await? < ttl);
        self.known.borrow_mut().entry(id).and_modify(|known| known.is_outdated = is_outdated);
        Ok(())
    }

    /// The TTL to which the destination raises shorter ones. It depends on the election timeout.
    async fn minimum_ttl(&self) -> Result<i64, Failure> {
        if let Some(ttl) = self.minimum_ttl.get() {
            return Ok(ttl);
        }
        let grant = pb::LeaseGrantRequest { ttl: 1, id: 0 };
        let granted = self.to.ask(async |mut server| server.lease_grant(grant).await).await;
        let granted = granted.map_err(|status| self.to.failure(&status))?;
        self.revoke(granted.id).await?;
        self.minimum_ttl.set(Some(granted.ttl));
        Ok(granted.ttl)
    }

    pub(super) fn has_outdated_ttl(&self, id: i64) -> bool {
        self.known.borrow().get(&id).is_some_and(|known| known.is_outdated)
    }

    /// Revokes a lease and grants it with the source's TTL, if `may_delete` accepts its keys.
    /// Returns whether it did.
    pub(super) async fn replace_if(
        &self,
        id: i64,
        may_delete: impl Fn(&[Bytes]) -> bool,
    ) -> Result<bool, Failure> {
        let keys = self.keys(id).await?;
        if !may_delete(&keys) {
            return Ok(false);
        }
        self.revoke(id).await?;
        self.is_lost.set(self.is_lost.get() || !keys.is_empty());
        self.grant(id).await.map(|()| true)
    }

    /// Replaces every lease that has an outdated TTL, as far as `may_delete` accepts its keys.
    /// Returns the leases that remain outdated.
    pub(crate) async fn correct_ttls(
        self: &Rc<Self>,
        may_delete: impl Fn(&[Bytes]) -> bool,
    ) -> Result<Vec<i64>, Failure> {
        let ids: BTreeSet<i64> = self.known.borrow().keys().copied().collect();
        self.compare_ttls(ids.clone()).await?;
        let mut outdated = Vec::new();
        for id in ids {
            if self.has_outdated_ttl(id) && !self.replace_if(id, &may_delete).await? {
                outdated.push(id);
            }
        }
        Ok(outdated)
    }

    /// Grants leases again after a put reported one as missing.
    pub(super) async fn restore(self: &Rc<Self>, ids: BTreeSet<i64>) -> Result<(), Failure> {
        self.is_lost.set(true);
        self.known.borrow_mut().retain(|id, _| !ids.contains(id));
        self.ensure(ids).await
    }

    /// Revokes leases that have ended at the source. With `all`, also grants new leases that no
    /// copied key uses.
    pub(crate) async fn follow(self: &Rc<Self>, all: bool) -> Result<(), Failure> {
        let listed = match list(&self.from).await {
            Ok(listed) => listed,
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
            // The deletion of its keys must be replicated first.
            if self.keys(id).await?.is_empty() {
                self.revoke(id).await?;
            }
        }
        Ok(())
    }

    /// The keys of a lease at the destination.
    async fn keys(&self, id: i64) -> Result<Vec<Bytes>, Failure> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let response =
            self.to.ask(async |mut server| server.lease_time_to_live(request).await).await;
        Ok(response.map_err(|status| self.to.failure(&status))?.keys)
    }

    async fn revoke(&self, id: i64) -> Result<(), Failure> {
        self.known.borrow_mut().remove(&id);
        let revoke = pb::LeaseRevokeRequest { id };
        match self.to.ask(async |mut server| server.lease_revoke(revoke).await).await {
            Err(status) if status.code() != Code::NotFound => Err(self.to.failure(&status)),
            _ => Ok(()),
        }
    }

    /// Renews all leases until cancelled.
    pub(crate) async fn keep(&self) {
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
    pub(crate) async fn renew_all(&self) -> Result<(), Failure> {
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

/// The TTL with which a lease was granted, or `None` if it has ended.
async fn granted_ttl(side: &Side, id: i64) -> Result<Option<i64>, Failure> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let response = side.ask(async |mut server| server.lease_time_to_live(request).await).await;
    let response = response.map_err(|status| side.failure(&status))?;
    // etcd reports a negative remaining time for an expired lease that it has not revoked yet.
    Ok((0 < response.granted_ttl).then_some(response.granted_ttl))
}

async fn list(side: &Side) -> Result<BTreeSet<i64>, Status> {
    let request = pb::LeaseLeasesRequest::default();
    let listed = side.ask(async |mut server| server.leases(request).await).await?;
    Ok(listed.leases.iter().map(|lease| lease.id).collect())
}
