//! Admission of requests: readiness, read barriers and authorization.
//!
//! Every request passes through [`admit`] and receives a [`Permit`]. The local auth table may be
//! stale or change at any time, so admission is never the last check. A read is checked again
//! after it has read the store, and a write carries a [`Guard`] that is checked when it is applied.

pub(crate) mod audit;
mod events;
mod needs;
mod stream;
#[cfg(test)]
mod tests;

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use http::HeaderMap;
use kontiki_store::Outcome;

use crate::{
    memory::clients::{Charge, Share, UserMemory},
    net::grpc::{Delivery, Received, headers::TOKEN},
    state::{
        auth::{AuthState, Grants, Guard, Identity, Need},
        readiness::ImportEpoch,
        service::Service,
    },
    status::{self, Failure, Refusal},
    telemetry::trace,
};
use audit::Audit;
use needs::Needs;

pub(crate) use needs::{Guarded, queue_range};
pub(crate) use stream::StreamRequests;

/// The unverified credentials of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    pub(crate) token: Option<Arc<str>>,
    /// From the client certificate. Used only if there is no token.
    pub(crate) common_name: Option<Arc<str>>,
    /// Whether a client certificate without a common name is used in the same way.
    pub(crate) has_nameless_certificate: bool,
    /// The same name where it identifies no user, for the audit log.
    pub(crate) unused_name: Option<Arc<str>>,
    pub(crate) address: Option<SocketAddr>,
}

/// The common name of a connection's client certificate, if that has one.
#[derive(Clone, Debug)]
pub(crate) struct CommonName(pub(crate) Option<String>);

impl Caller {
    /// As in etcd, a certificate identifies a user only for gRPC requests.
    pub(crate) fn of(headers: &HeaderMap, certificate: Option<&CommonName>, is_grpc: bool) -> Self {
        let names = [&TOKEN, &http::header::AUTHORIZATION];
        let token = names.iter().find_map(|name| headers.get(*name)?.to_str().ok());
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token).into());
        let name = certificate.and_then(|CommonName(name)| name.as_deref().map(Into::into));
        let has_nameless_certificate = is_grpc && certificate.is_some() && name.is_none();
        let (common_name, unused_name) = if is_grpc { (name, None) } else { (None, name) };
        Self { token, common_name, has_nameless_certificate, unused_name, address: trace::client() }
    }

    fn is_remote(&self) -> bool {
        self.address.is_some_and(|address| !address.ip().to_canonical().is_loopback())
    }

    /// Whether its only credential is a trusted certificate, whose name may not be a user.
    fn has_only_certificate(&self) -> bool {
        self.token.is_none() && (self.common_name.is_some() || self.has_nameless_certificate)
    }

    fn authenticate(&self, service: &Service, state: &AuthState) -> Result<Identity, Failure> {
        let identity = match (&self.token, &self.common_name) {
            (Some(token), _) => {
                let name = service.auth.tokens.verify(&service.env, state, token)?;
                Identity { password_revision: Some(state.table.password_revision(&name)), name }
            }
            (None, Some(name)) => Identity { name: name.to_string(), password_revision: None },
            (None, None) => return Err(Refusal::UserEmpty.into()),
        };
        trace::user(identity.name.clone());
        Ok(identity)
    }
}

/// How a request uses the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    /// Describes the member rather than the data, and is served even before the member is ready.
    Diagnostic,
    /// Needs no credentials. Follows a read barrier if there is a leader.
    Public,
    /// Reads the local state, with or without a quorum.
    Local,
    /// Reads the state after a read barrier.
    Linearizable,
    /// Creates a watcher.
    Watch { is_from_now: bool },
    /// Proposes guarded commands.
    Write,
    /// Changes members, alarms, users or roles, after a read barrier.
    Change,
}

/// An admitted unary request.
pub(crate) struct Admitted<M> {
    pub(crate) message: M,
    /// The size of the message on the wire.
    pub(crate) bytes: usize,
    /// The memory budget of the connection and the user.
    pub(crate) share: Arc<Share>,
    /// The memory that a large request holds.
    pub(crate) charge: Option<Charge>,
    pub(crate) permit: Arc<Permit>,
    pub(crate) delivery: Delivery,
}

/// Admits a unary request.
pub(crate) async fn admit_unary<M: Guarded>(
    service: &Service,
    caller: &Caller,
    received: Received<M>,
    delivery: Delivery,
) -> Result<Admitted<M>, Failure> {
    let Received { message, bytes, mut share, charge } = received;
    let mut permit = Permit::new(service, caller, &message);
    authorize(service, &mut permit).await.inspect_err(|failure| permit.record(Some(failure)))?;
    let is_replicated =
        matches!(permit.needs.access, Access::Write | Access::Change | Access::Public);
    if is_replicated && service.settings.limits.request_bytes_max + M::OVERHEAD_BYTES < bytes {
        let failure = Refusal::RequestTooLarge.into();
        permit.record(Some(&failure));
        return Err(failure);
    }
    if let Some(memory) = &permit.memory {
        share = Arc::new(share.of_user(memory));
    }
    Ok(Admitted { message, bytes, share, charge, permit: Arc::new(permit), delivery })
}

/// Admits a request of a stream. Its audit record is written at once, because it may never end.
pub(crate) async fn admit(
    service: &Service,
    caller: &Caller,
    message: &impl Guarded,
) -> Result<Permit, Failure> {
    let mut permit = Permit::new(service, caller, message);
    let result = authorize(service, &mut permit).await;
    permit.record(result.as_ref().err());
    result.map(|()| permit)
}

/// Waits until this member may serve the request, including its read barrier, and authorizes it.
async fn authorize(service: &Service, permit: &mut Permit) -> Result<(), Failure> {
    let access = permit.needs.access;
    if access != Access::Diagnostic && !service.readiness.has_state() {
        // Boxed because it is rare, and would enlarge the future of every request.
        Box::pin(service.wait_for_state(access == Access::Local)).await?;
    }
    if matches!(access, Access::Local | Access::Watch { .. }) && service.readiness.is_restarted() {
        Box::pin(service.wait_after_restart()).await;
        service.readiness.check_state()?;
    }

    let needs_barrier = match access {
        _ if permit.has_barrier => false,
        Access::Linearizable | Access::Change => true,
        Access::Public => service.soft_state().leader.is_some(),
        // After a restart, "now" must not mean the revision at which this member stopped.
        Access::Watch { is_from_now } => {
            service.auth.is_enabled() || (!service.readiness.is_ready() && is_from_now)
        }
        Access::Diagnostic | Access::Local | Access::Write => false,
    };
    if needs_barrier {
        service.read_barrier().await?;
        permit.has_barrier = true;
    }
    permit.import =
        permit.needs.needs_all_keys.then(|| service.readiness.import_epoch(&service.store));
    let memory = |permit: &Permit| -> Result<_, Failure> {
        Ok(permit.check(service, &service.auth.state())?.map(|grants| grants.memory.clone()))
    };
    permit.memory = match memory(permit) {
        // This member may not have applied a recent grant or password yet.
        Err(_) if access == Access::Write => {
            service.read_barrier().await?;
            permit.identity.take();
            memory(permit)?
        }
        result => result?,
    };
    if permit.import.is_some_and(ImportEpoch::is_importing) {
        return Err(status::importing().into());
    }
    permit.is_admitted = true;
    Ok(())
}

/// The credentials and requirements of an admitted request, for checking it again later.
#[derive(Debug)]
pub(crate) struct Permit {
    caller: Caller,
    needs: Needs,
    /// Verified once, so that a long-running request survives the expiry of its token.
    identity: OnceLock<Identity>,
    /// The user's memory budget, if authentication is enabled.
    pub(crate) memory: Option<UserMemory>,
    /// The epoch at admission, if the request must not see the keys of an unfinished import.
    import: Option<ImportEpoch>,
    /// Whether [`authorize`] has succeeded. Until then, the request has no effect.
    is_admitted: bool,
    /// Whether a read barrier has passed that began after the request had arrived.
    has_barrier: bool,
    /// Set until the read barrier of an admitted request. It has the secret that has verified the token.
    provisional: Option<Bytes>,
    audit: Option<Box<Audit>>,
}

impl Permit {
    fn new(service: &Service, caller: &Caller, message: &impl Guarded) -> Self {
        Self {
            caller: caller.clone(),
            needs: message.needs(),
            identity: OnceLock::new(),
            memory: None,
            import: None,
            is_admitted: false,
            has_barrier: false,
            provisional: None,
            audit: Audit::begin(service, message),
        }
    }

    /// Admits a watch before its read barrier, if this member is ready and its table permits it.
    ///
    /// A watch from "now" is excluded. Its confirmation has its start revision, which must follow
    /// all completed writes and precede all later ones. Only the barrier finds that revision.
    fn admit_provisionally(&mut self, service: &Service) -> bool {
        let state = service.auth.state();
        let is_eligible = self.needs.access == Access::Watch { is_from_now: false }
            && !self.has_barrier
            && state.table.is_enabled
            && service.readiness.is_ready();
        if is_eligible && self.check(service, &state).is_ok() {
            self.provisional = Some(state.table.secret.clone());
            self.is_admitted = true;
        } else {
            self.identity.take(); // the table after the barrier decides
        }
        self.is_admitted
    }

    /// Whether no data may be sent until [`settle`](Self::settle) has succeeded.
    pub(crate) fn is_provisional(&self) -> bool {
        self.provisional.is_some()
    }

    /// Completes a provisional admission. Call it after a barrier that began after the request.
    pub(crate) fn settle(&mut self, service: &Service) -> Result<(), Failure> {
        // A token that has only expired since must not be verified again.
        if self.provisional.take().is_some_and(|secret| secret != service.auth.state().table.secret)
        {
            self.identity.take();
        }
        self.recheck(service)
    }

    /// Authorizes the request against `state`. Returns `None` if it needs no credentials.
    pub(crate) fn check<'a>(
        &self,
        service: &Service,
        state: &'a AuthState,
    ) -> Result<Option<&'a Grants>, Failure> {
        if self.needs.access == Access::Public {
            return Ok(None);
        }
        if !state.table.is_enabled {
            let is_rejected = service.settings.auth.is_required_remotely && self.caller.is_remote();
            return if is_rejected { Err(status::only_local().into()) } else { Ok(None) };
        }
        match self.check_user(service, state) {
            Ok(grants) => Ok(Some(grants)),
            // `endpoint health` reads a key, accepts a denial, and lists the alarms.
            Err(_) if self.caller.has_only_certificate() && self.needs.is_health_check => Ok(None),
            Err(_) if self.caller.has_only_certificate() && self.needs.has_keys() => {
                Err(Refusal::PermissionDenied.into())
            }
            Err(failure) => Err(failure),
        }
    }

    fn check_user<'a>(
        &self,
        service: &Service,
        state: &'a AuthState,
    ) -> Result<&'a Grants, Failure> {
        let identity = match self.identity.get() {
            Some(identity) => identity,
            None => {
                let identity = self.caller.authenticate(service, state)?;
                self.identity.get_or_init(|| identity)
            }
        };
        Ok(state.authorize(&service.store, identity, self.needs.all.iter())?)
    }

    /// Authorizes the request against the current state. Call it between reading data and sending it.
    pub(crate) fn recheck(&self, service: &Service) -> Result<(), Failure> {
        self.check(service, &service.auth.state())
            .inspect_err(|failure| self.record(Some(failure)))?;
        // A lagging member can apply a whole import while a read runs.
        let has_changed = |epoch| epoch != service.readiness.import_epoch(&service.store);
        if self.import.is_some_and(has_changed) { Err(status::importing().into()) } else { Ok(()) }
    }

    /// Rechecks a unary read. The response to a write stands even if access was revoked since.
    pub(crate) fn check_response(&self, service: &Service) -> Result<(), Failure> {
        match self.needs.access {
            Access::Local | Access::Linearizable => self.recheck(service),
            _ => Ok(()),
        }
    }

    /// The smallest guard that authorizes the request in the current state.
    pub(crate) fn guard(&self, service: &Service) -> Result<Guard, Failure> {
        let state = service.auth.state();
        Ok(match self.check(service, &state)?.zip(self.identity.get().cloned()) {
            None => Guard::default(),
            Some((grants, identity)) if grants.is_admin => Guard::new(identity, &[Need::admin()]),
            Some((_, identity)) => Guard::new(identity, &self.needs.all),
        })
    }

    /// Replicates a store command that takes effect only if the request is authorized at apply.
    pub(crate) async fn propose(
        &self,
        service: &Service,
        command: &[u8],
    ) -> Result<Outcome, Failure> {
        // If the guard fails, this member has applied the change that made it fail. The next
        // iteration then either reports the denial or finds a guard for the new state.
        let mut rejected_at = None;
        loop {
            match service.propose_guarded(&[self.guard(service)?], command).await {
                Ok(Some(outcome)) => {
                    self.note_outcome(&outcome);
                    return Ok(outcome);
                }
                Ok(None) => continue,
                Err(Failure(status)) if status.message() == Refusal::NoSpace.message() => {}
                Err(failure) => return Err(failure),
            }
            let since = *rejected_at.get_or_insert_with(|| service.env.now());
            if !Box::pin(service.should_retry_without_space(since)).await {
                return Err(Refusal::NoSpace.into());
            }
        }
    }
}
