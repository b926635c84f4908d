//! The lease behind `lock` and `elect`, renewed through any reachable endpoint.

use std::time::Duration;

use kontiki_server::{proto::etcdserverpb as pb, status::Refusal};
use rustix::process::Signal;
use tokio::{
    sync::watch,
    time::{self, Instant},
};
use tonic::Status;

use super::lease::renew;
use crate::{
    client::{
        ClientArgs, Connection, describe,
        retry::{Endpoints, RETRY_BACKOFF, retry},
    },
    failure::Failure,
    job::Signals,
    program::Program,
};

/// The time that each endpoint gets to revoke the lease.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

const LEASE_LOST: &str = "the lease has expired or was revoked; another client may take over";

/// Why an operation of a session did not complete.
pub(super) enum Interrupted {
    Signal(Signal),
    Failed(Failure),
}

impl From<Interrupted> for Failure {
    fn from(interrupted: Interrupted) -> Self {
        match interrupted {
            Interrupted::Signal(signal) if Program::current() == Program::Etcdctl => {
                Self::signalled(signal.as_raw()).with_message("context canceled")
            }
            Interrupted::Signal(signal) => Self::signalled(signal.as_raw()),
            Interrupted::Failed(failure) => failure,
        }
    }
}

/// A lease that is renewed while one of the session's operations is awaited.
pub(super) struct Session<'a> {
    lease: Lease<'a>,
    signals: Signals,
}

impl<'a> Session<'a> {
    pub(super) async fn open(client: &'a ClientArgs, ttl: i64) -> Result<Self, Failure> {
        let signals = Signals::register()?;
        Ok(Self { lease: Lease::grant(client, ttl).await?, signals })
    }

    pub(super) fn lease_id(&self) -> i64 {
        self.lease.id
    }

    /// Subscribes to the earliest time at which the lease can expire.
    pub(super) fn deadline(&self) -> watch::Receiver<Instant> {
        self.lease.deadline.subscribe()
    }

    /// Renews the lease until `work` completes.
    pub(super) async fn run<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Interrupted> {
        tokio::select! {
            // A grant that is ready together with a signal or the deadline must not be used.
            biased;
            cause = self.lease.keep_alive() => Err(Interrupted::Failed(Failure::new(cause))),
            signal = self.signals.recv() => Err(Interrupted::Signal(signal)),
            output = work => Ok(output),
        }
    }

    /// Sends an idempotent request, and retries it on other endpoints after transient errors.
    pub(super) async fn request<T>(
        &mut self,
        send: impl AsyncFnMut(Connection) -> Result<T, Status>,
    ) -> Result<T, Interrupted> {
        let mut servers = Endpoints::new(self.lease.client, self.lease.server.clone());
        // The loss of the lease ends the retries.
        self.run(Box::pin(retry(&mut servers, None, send))).await?.map_err(|status| {
            let is_lost = status.message() == Refusal::LeaseNotFound.message();
            let cause = if is_lost { LEASE_LOST.to_owned() } else { describe(&status) };
            Interrupted::Failed(Failure::new(cause))
        })
    }

    /// Revokes the lease. If no endpoint responds, the lease is left to expire.
    pub(super) async fn close(self) {
        let Lease { client, id, .. } = self.lease;
        for attempt in 0..client.endpoints.len() {
            let revoke = async {
                let mut server = client.connect_at(attempt).await?;
                client.with_timeout(server.lease_revoke(pb::LeaseRevokeRequest { id })).await
            };
            if matches!(time::timeout(REVOKE_TIMEOUT, revoke).await, Ok(Ok(_))) {
                return;
            }
        }
    }
}

struct Lease<'a> {
    client: &'a ClientArgs,
    server: Connection,
    id: i64,
    ttl: Duration,
    /// One TTL after the last acknowledged renewal was sent.
    deadline: watch::Sender<Instant>,
    attempts: usize,
}

impl<'a> Lease<'a> {
    async fn grant(client: &'a ClientArgs, ttl: i64) -> Result<Self, Failure> {
        let mut server = client.connect().await?;
        let sent = Instant::now();
        let grant = server.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 });
        let pb::LeaseGrantResponse { id, ttl, .. } = client.with_timeout(grant).await?;
        // Capped so that deadlines cannot overflow.
        let ttl = Duration::from_secs(ttl.unsigned_abs().min(u32::MAX.into()));
        Ok(Self { client, server, id, ttl, deadline: watch::Sender::new(sent + ttl), attempts: 0 })
    }

    /// Renews the lease until it is lost, and returns the cause.
    async fn keep_alive(&mut self) -> &'static str {
        loop {
            let deadline = *self.deadline.borrow();
            time::sleep_until(deadline - self.ttl * 2 / 3).await;
            match time::timeout_at(deadline, self.renew()).await {
                Ok(Some(sent)) => self.deadline.send_replace(sent + self.ttl),
                Ok(None) => return LEASE_LOST,
                Err(_) => return "the lease was not renewed in time; another client may take over",
            };
        }
    }

    /// Retries a renewal until a server responds. Returns when the successful request was sent, or
    /// `None` if the lease no longer exists.
    ///
    /// Even a rejection is retried, because giving up would end the lock before its lease.
    async fn renew(&mut self) -> Option<Instant> {
        let timeout = self.ttl / 6;
        loop {
            let sent = Instant::now();
            if let Ok(Ok(response)) = time::timeout(timeout, renew(&mut self.server, self.id)).await
            {
                return (0 < response.ttl).then_some(sent);
            }
            self.attempts += 1;
            let connect = self.client.connect_at(self.attempts);
            if let Ok(Ok(server)) = time::timeout(timeout, connect).await {
                self.server = server;
            }
            time::sleep(RETRY_BACKOFF.min(self.ttl / 12)).await;
        }
    }
}
