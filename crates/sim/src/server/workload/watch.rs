//! Clients that watch a prefix, and resume on another member when a stream ends.

use std::time::Duration;

use kontiki::NodeId;
use kontiki_server::{
    proto::etcdserverpb::{self as pb, watch_request::RequestUnion},
    simulation::{Code, Status},
};

use super::{PREFIXES, prefix_end};
use crate::server::{
    check::Intent,
    client::{Call, Client},
    cluster::Phase,
    coverage::Covered,
};

/// How long a healthy member may take to deliver a committed event.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Watcher<'a> {
    client: &'a Client,
    prefix: &'static str,
    /// The first revision that was not delivered yet, or 0 to start at the current one.
    next: i64,
}

pub(crate) async fn watch(client: Client) {
    let mut watcher = Watcher::new(&client, client.pick(&PREFIXES));
    while client.is_active() {
        client.change_identity(20).await;
        if client.percent(40) {
            watcher.next = 0;
        }
        drop(watcher.follow(client.any_member()).await);
        client.pause(1_000).await;
    }
}

/// Resumes a watch on every member as soon as `user` has lost a permission. A member that lags does
/// not know that yet.
pub(crate) async fn watch_after_revocation(client: Client, user: &'static str) {
    while client.is_active() {
        client.pause(400).await;
        if client.log_in(client.any_member(), user).await.is_err() {
            continue;
        }
        let next = client.model().current().revision + 1;
        let Some(prefix) = revoked_prefix(&client).await else { return };
        for member in client.running_members() {
            let mut watcher = Watcher::resuming(&client, prefix, next);
            if let Ok(mut call) = watcher.create(member).await {
                drop(client.timeout(Duration::from_secs(1), watcher.receive(&mut call)).await);
            }
        }
    }
}

/// Waits for a prefix that the client may not read, or for the end of the faults.
async fn revoked_prefix(client: &Client) -> Option<&'static str> {
    let is_revoked = |prefix: &&'static str| {
        !client.model().current().auth.allows(&client.principal(), &Intent::Read((*prefix).into()))
    };
    while client.is_active() {
        if let Some(prefix) = PREFIXES.into_iter().find(is_revoked) {
            return Some(prefix);
        }
        client.sleep(Duration::from_millis(5)).await;
    }
    None
}

fn request(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(request) }
}

impl<'a> Watcher<'a> {
    pub(super) fn new(client: &'a Client, prefix: &'static str) -> Self {
        Self::resuming(client, prefix, 0)
    }

    pub(super) fn resuming(client: &'a Client, prefix: &'static str, next: i64) -> Self {
        Self { client, prefix, next }
    }

    pub(super) async fn create(&mut self, member: NodeId) -> Result<Call<'a>, Status> {
        let Self { client, prefix, next } = *self;
        let create = pb::WatchCreateRequest {
            key: prefix.into(),
            range_end: prefix_end(prefix),
            start_revision: next,
            progress_notify: client.percent(50),
            prev_kv: client.percent(50),
            ..Default::default()
        };
        let mut call = client
            .open(
                member,
                Intent::Read(prefix.into()),
                &request(RequestUnion::CreateRequest(create)),
            )
            .await?;
        let response = client.timeout(Duration::from_secs(3), call.receive()).await;
        let response: pb::WatchResponse =
            response.ok_or_else(|| Status::deadline_exceeded("timed out"))??;
        if response.canceled {
            return Err(Status::cancelled(response.cancel_reason));
        }
        let revision = response.header.unwrap_or_default().revision;
        client.check(|model| model.check_watch_created(call.id, revision));
        if next == 0 {
            client.check(|model| model.check_watch_served(call.id));
            self.next = revision + 1;
        } else if client.model().is_watch_forbidden(call.id) {
            client.count(Covered::StaleWatch);
        }
        Ok(call)
    }

    async fn follow(&mut self, member: NodeId) -> Result<(), Status> {
        let client = self.client;
        let mut call = self.create(member).await?;
        let leave_at = client.now() + client.millis(1_000, 30_000);
        while client.cluster.phase.get() != Phase::Recovered {
            if client.is_active() && leave_at < client.now() {
                return Ok(());
            }
            client.timeout(Duration::from_secs(1), self.receive(&mut call)).await.transpose()?;
            match client.below(20) {
                0 => {
                    call.send(&request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
                }
                1 => client.pause(3_000).await, // a slow consumer
                _ => {}
            }
        }
        let is_healthy = client.cluster.healthy.borrow().contains(&member);
        if is_healthy { self.drain(&mut call).await } else { Ok(()) }
    }

    /// Checks that everything that is committed now arrives, unless the watch ends with an error.
    pub(super) async fn drain(&mut self, call: &mut Call<'_>) -> Result<(), Status> {
        let (client, id) = (self.client, call.id);
        client.timeout(DELIVERY_TIMEOUT, self.catch_up(call)).await.unwrap_or_else(|| {
            client.check(|model| Err(model.violation(id, "a watch stalled")));
            Ok(())
        })
    }

    /// Receives the events that are committed now.
    pub(super) async fn catch_up(&mut self, call: &mut Call<'_>) -> Result<(), Status> {
        let Self { client, prefix, .. } = *self;
        let (id, last) = (call.id, client.model().current().revision);
        while client.model().check_events(id, prefix.as_bytes(), self.next, last, &[]).is_err() {
            self.receive(call).await?;
        }
        Ok(())
    }

    /// Receives and checks one response. Cancel safe.
    async fn receive(&mut self, call: &mut Call<'_>) -> Result<(), Status> {
        let client = self.client;
        let response = call.receive::<pb::WatchResponse>().await.inspect_err(|status| {
            if status.code() == Code::Aborted && call.is_connected() {
                client
                    .check(|model| Err(model.violation(call.id, "a watch ended without an error")));
            }
        })?;
        if response.canceled && response.compact_revision == 0 {
            client.check(|model| model.check_watch_revoked(call.id));
            client.count(Covered::WatchRevoked);
            return Err(Status::cancelled(response.cancel_reason));
        }
        client.check(|model| model.check_watch_served(call.id));
        if response.canceled {
            self.next = 0;
            return Err(Status::cancelled(response.cancel_reason));
        }
        let events: Vec<_> = response.events.into_iter().filter_map(|event| event.kv).collect();
        // A response without events reports progress.
        let last = events
            .last()
            .map_or(response.header.unwrap_or_default().revision, |kv| kv.mod_revision);
        client.check(|model| {
            model.check_events(call.id, self.prefix.as_bytes(), self.next, last, &events)
        });
        events.iter().for_each(|_| client.count(Covered::WatchEvent));
        self.next = self.next.max(last + 1);
        Ok(())
    }
}
