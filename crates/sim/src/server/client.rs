//! A simulated client: credentials, timeouts and the connection to a member.
//!
//! Clients can reach every running member, including those that are partitioned from their peers.

use std::{
    cell::{Ref, RefCell, RefMut},
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};

use kontiki::NodeId;
use kontiki_server::{
    proto::etcdserverpb as pb,
    simulation::{Code, Environment as _, Rpc, Status},
    status::Refusal,
};
use prost::Message;

use super::{
    check::{Intent, Model, Principal, ROOT, RpcRecord},
    cluster::{Cluster, Phase},
    coverage::Covered,
    executor::RpcId,
    methods::Method,
    replication::RaftHandle,
};
use crate::{Draws, report::trace::Note, workload::machine::bytes_digest, world::Checked};

/// The users other than root.
pub(super) const USERS: [&str; 2] = ["alice", "bob"];

pub(crate) struct Client {
    pub(super) cluster: Rc<Cluster>,
    /// Clients with the same number share a connection. Otherwise each RPC has its own.
    pub(super) connection: Option<u64>,
    rng: RefCell<Draws>,
    /// The principal and its token.
    credentials: RefCell<(Principal, Option<String>)>,
}

/// The client's end of an RPC in flight.
pub(super) struct Call<'a> {
    pub(super) id: RpcId,
    client: &'a Client,
    rpc: Rpc,
    /// The timeout that was sent to the member.
    timeout: Option<Duration>,
    process: Weak<RaftHandle>,
}

impl Client {
    /// A new client has root's certificate.
    pub(super) fn new(cluster: Rc<Cluster>, rng: Draws) -> Self {
        Self {
            cluster,
            connection: None,
            rng: RefCell::new(rng),
            credentials: RefCell::new((Principal::Root, None)),
        }
    }

    fn rng(&self) -> RefMut<'_, Draws> {
        self.rng.borrow_mut()
    }

    pub(super) fn percent(&self, percent: u64) -> bool {
        self.rng().percent(percent)
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.rng().below(bound)
    }

    pub(super) fn pick<T: Copy>(&self, items: &[T]) -> T {
        *self.rng().pick(items)
    }

    /// A number that is unique for all practical purposes.
    pub(super) fn nonce(&self) -> u64 {
        self.rng().bits()
    }

    pub(super) fn log_uniform(&self, min: u64, max: u64) -> u64 {
        self.rng().log_uniform(min..=max)
    }

    /// A log-uniform duration.
    pub(super) fn millis(&self, min: u64, max: u64) -> Duration {
        Duration::from_millis(self.log_uniform(min, max))
    }

    pub(super) fn now(&self) -> Duration {
        self.cluster.scheduler.now()
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.cluster.scheduler.sleep(duration).await;
    }

    pub(super) async fn pause(&self, millis_max: u64) {
        self.sleep(self.millis(millis_max / 16, millis_max)).await;
    }

    pub(super) async fn timeout<T>(
        &self,
        duration: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.sleep(duration) => None,
        }
    }

    /// Whether the client should start more work.
    pub(super) fn is_active(&self) -> bool {
        self.cluster.phase.get() == Phase::Faults
    }

    pub(super) fn model(&self) -> Ref<'_, Model> {
        self.cluster.model.borrow()
    }

    /// Runs a check. A failure ends the run.
    pub(super) fn check(&self, check: impl FnOnce(&mut Model) -> Checked) {
        if let Err(violation) = check(&mut self.cluster.model.borrow_mut()) {
            self.fail(violation);
        }
    }

    pub(super) fn fail(&self, violation: String) {
        self.cluster.violation.borrow_mut().get_or_insert(violation);
    }

    pub(super) fn count(&self, event: Covered) {
        self.cluster.model.borrow_mut().coverage.count(event);
    }

    pub(super) fn running_members(&self) -> Vec<NodeId> {
        self.cluster.members.borrow().keys().copied().collect()
    }

    pub(super) fn any_member(&self) -> NodeId {
        let running = self.running_members();
        if running.is_empty() { NodeId(1) } else { self.pick(&running) }
    }

    /// Picks a member of the stable quorum, or any member while faults are injected.
    pub(super) fn any_healthy_member(&self) -> NodeId {
        let healthy = self.cluster.healthy.borrow();
        if healthy.is_empty() { self.any_member() } else { self.pick(&healthy) }
    }

    pub(super) fn principal(&self) -> Principal {
        self.credentials.borrow().0
    }

    pub(super) fn use_root_certificate(&self) {
        self.credentials.replace((Principal::Root, None));
    }

    pub(super) fn drop_credentials(&self) {
        self.credentials.replace((Principal::Anonymous, None));
    }

    /// Switches to random credentials. A failed login keeps the previous, possibly revoked, ones.
    pub(super) async fn change_identity(&self, root_percent: u64) {
        if self.percent(root_percent) {
            self.use_root_certificate();
        } else if self.percent(20) {
            self.drop_credentials();
        } else if let Principal::User { name, password } = self.principal()
            && self.percent(20)
        {
            drop(self.log_in_with(self.any_member(), name, password).await);
        } else {
            drop(self.log_in(self.any_member(), self.pick(&USERS)).await);
        }
    }

    /// Logs in with the user's current password.
    pub(super) async fn log_in(&self, member: NodeId, name: &'static str) -> Result<(), Status> {
        let password = self.model().current().auth.users.get(name).map_or(0, |user| user.password);
        self.log_in_with(member, name, password).await
    }

    async fn log_in_with(
        &self,
        member: NodeId,
        name: &'static str,
        password: u64,
    ) -> Result<(), Status> {
        let principal = Principal::User { name, password };
        let request =
            pb::AuthenticateRequest { name: name.to_owned(), password: password.to_string() };
        let call = self.open(member, Intent::Login, &request).await?;
        self.cluster.model.borrow_mut().rpcs[call.id].principal = principal;
        let id = call.id;
        let response: pb::AuthenticateResponse = call.finish().await?;
        self.check(|model| model.check_success(id));
        self.credentials.replace((principal, Some(response.token)));
        self.count(Covered::Login);
        Ok(())
    }

    /// Makes a linearizable unary RPC, and checks that it was authorized.
    pub(super) async fn call<M: Method>(
        &self,
        member: NodeId,
        intent: Intent,
        request: M,
    ) -> Result<M::Response, Status> {
        self.sleep(self.millis(1, 8)).await;
        let timeout = self.percent(50).then(|| self.draw_timeout());
        let call = self.dispatch(member, intent, M::PATH, timeout, request.encode_to_vec())?;
        let id = call.id;
        let response = call.finish().await?;
        self.check(|model| model.check_success(id));
        Ok(response)
    }

    /// Sends the first message of an RPC.
    pub(super) async fn open<M: Method>(
        &self,
        member: NodeId,
        intent: Intent,
        request: &M,
    ) -> Result<Call<'_>, Status> {
        self.sleep(self.millis(1, 8)).await;
        self.dispatch(member, intent, M::PATH, None, request.encode_to_vec())
    }

    fn draw_timeout(&self) -> Duration {
        match self.is_active() {
            true if self.percent(10) => self.millis(1, 500),
            true => self.millis(500, 4_000),
            false => Duration::from_secs(10),
        }
    }

    fn dispatch(
        &self,
        id: NodeId,
        intent: Intent,
        path: &'static str,
        timeout: Option<Duration>,
        request: Vec<u8>,
    ) -> Result<Call<'_>, Status> {
        let members = self.cluster.members.borrow();
        let member = members.get(&id).ok_or_else(|| Status::unavailable("connection refused"))?;
        if !member.server.machine.is_ready() {
            self.count(Covered::UnreadyMember);
        }
        let (principal, token) = self.credentials.borrow().clone();
        let common_name = (principal == Principal::Root).then_some(ROOT);
        let (rpc, task) = member.handlers.call(
            self.connection,
            path,
            token.as_deref(),
            common_name,
            timeout,
            request.into(),
        );
        let record = RpcRecord {
            method: path.rsplit('/').next().unwrap_or(path),
            member: id,
            principal,
            intent,
            committed: self.model().committed(),
            floor: self.cluster.floors.borrow()[&id].max(member.applied),
            deadline: timeout.map(|timeout| (self.now(), timeout)),
            took_effect: false,
            invites_retry: false,
        };
        let call = Call {
            id: self.model().rpcs.len(),
            client: self,
            rpc,
            timeout,
            process: Arc::downgrade(&member.raft),
        };
        self.cluster.model.borrow_mut().rpcs.push(record);
        member.server.scheduler.spawn_for(Some(call.id), task);
        call.trace("request", &[]);
        Ok(call)
    }
}

impl Call<'_> {
    fn trace(&self, event: &'static str, content: &[u8]) {
        let RpcRecord { member: node, method, .. } = self.client.model().rpcs[self.id];
        self.client.cluster.notes.borrow_mut().push(Note::Rpc {
            node,
            id: self.id,
            method,
            event,
            digest: bytes_digest(content),
        });
    }

    /// Whether the process that accepted the RPC is still running.
    pub(super) fn is_connected(&self) -> bool {
        0 < self.process.strong_count()
    }

    pub(super) fn send(&self, message: &impl Message) {
        self.trace("request", &[]);
        self.rpc.send(message.encode_to_vec().into());
    }

    /// Waits for the next response. Cancel safe.
    pub(super) async fn receive<R: Message + Default>(&mut self) -> Result<R, Status> {
        let response = self.rpc.receive::<R>().await;
        let response =
            response.and_then(|message| message.ok_or_else(|| Status::aborted("stream closed")));
        match &response {
            Ok(message) => self.trace("response", &message.encode_to_vec()),
            Err(status) => {
                self.trace(status.code().description(), status.message().as_bytes());
                if is_denial(status) {
                    self.client.count(Covered::Denial);
                }
                if invites_retry(status) {
                    self.client.check(|model| {
                        model.rpcs[self.id].invites_retry = true;
                        model.check_retry(self.id)
                    });
                }
            }
        }
        response
    }

    /// Waits for the only response, and cancels the RPC after a timeout.
    pub(super) async fn finish<R: Message + Default>(mut self) -> Result<R, Status> {
        let client = self.client;
        let timeout = match self.timeout {
            // The client's clock is slower than the member's, or a proxy has shortened the timeout.
            Some(sent) if self.id.is_multiple_of(4) => 2 * sent,
            Some(sent) => sent,
            None => client.draw_timeout(),
        };
        let response = client.timeout(timeout, self.receive()).await;
        response.unwrap_or_else(|| {
            self.cancel();
            Err(Status::deadline_exceeded("timed out"))
        })
    }

    /// Gives up on the RPC. The member may notice only much later, as after a lost connection.
    pub(super) fn cancel(self) {
        self.trace("canceled", &[]);
        let Self { id, client, rpc, .. } = self;
        client.count(Covered::Cancellation);
        // `Unlock` names only a key, so no server could tell a late one from a current one.
        // Membership changes must end before the scenario's next fault that relies on a quorum.
        let method = client.model().rpcs[id].method;
        if method != "Unlock" && !method.starts_with("Member") && client.percent(30) {
            let noticed = client.cluster.scheduler.sleep(client.millis(100, 8_000));
            client.cluster.scheduler.spawn(Box::pin(async move {
                noticed.await;
                drop(rpc);
            }));
        }
    }
}

/// Whether etcd's Go client sends a write again after this error, or applications commonly do.
fn invites_retry(status: &Status) -> bool {
    let refusals = [
        Refusal::InvalidAuthToken,
        Refusal::AuthRevisionIsOld,
        Refusal::UserEmpty,
        Refusal::NotForLearners,
        Refusal::NoLeader,
        Refusal::LeaderChanged,
        Refusal::TooManyRequests,
    ];
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
        || refusals.iter().any(|refusal| refusal.message() == status.message())
}

/// Whether the server rejected the credentials. etcd reports missing ones as an invalid argument.
pub(super) fn is_denial(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument)
}
