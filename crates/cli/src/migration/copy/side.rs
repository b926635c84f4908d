//! A client of the source or the destination, with failover between endpoints.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use kontiki_server::proto::{etcdserverpb as pb, kontikipb::ImportRequest};
use tokio::{
    sync::Mutex,
    time::{self, Instant},
};
use tonic::Status;

use crate::{
    client::{
        ClientArgs, Connection, describe,
        retry::{self, Failover, RETRY_BACKOFF},
    },
    failure::Failure,
    progress::Progress,
};

/// The retry timeout, long enough for an election or a restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Side {
    /// The name used in messages.
    name: &'static str,
    /// The prefix of its flags.
    flags: &'static str,
    client: ClientArgs,
    progress: Rc<Progress>,
    current: RefCell<Connection>,
    /// Incremented on each reconnect.
    generation: Cell<usize>,
    connecting: Mutex<()>,
    /// Whether the current outage has been reported.
    is_missed: Cell<bool>,
    /// Replaces `client` after [`log_in`](Self::log_in).
    logged_in: RefCell<Option<ClientArgs>>,
    /// Whether the cluster is the destination of an unfinished exact import.
    is_importing: Cell<bool>,
}

impl Side {
    pub(crate) async fn connect(
        name: &'static str,
        flags: &'static str,
        client: ClientArgs,
        progress: Rc<Progress>,
    ) -> Result<Rc<Self>, Failure> {
        let connection = client.connect().await.map_err(|failure| {
            let words = in_its_flags(&failure.to_string(), flags);
            if failure.is_usage() {
                Failure::usage(words)
            } else {
                Failure::new(format!("{name}: {words}"))
            }
        })?;
        Ok(Rc::new(Self {
            name,
            flags,
            client,
            progress,
            current: RefCell::new(connection),
            generation: Cell::new(0),
            connecting: Mutex::new(()),
            is_missed: Cell::new(false),
            logged_in: RefCell::new(None),
            is_importing: Cell::new(false),
        }))
    }

    /// The user that the operator has given for this side.
    pub(crate) fn user(&self) -> Option<&str> {
        self.client.login.user_name()
    }

    /// Whether the operator has given a client certificate for this side.
    pub(super) fn has_certificate(&self) -> bool {
        self.client.tls.cert.is_some()
    }

    /// The password of that user.
    pub(crate) fn password(&self) -> Option<&str> {
        self.client.login.known_password()
    }

    /// Sends all later requests as another user. Changes nothing if the login fails.
    pub(crate) async fn log_in(&self, user: &str, password: &str) -> Result<(), Status> {
        let log_in =
            async |mut server: Connection| server.log_in(user, password).await.map(|()| server);
        let server = self.ask(log_in).await?;
        let (endpoints, tls) = (self.client.endpoints.clone(), self.client.tls.clone());
        let client =
            self.client.for_cluster(endpoints, Some(user.into()), Some(password.into()), tls);
        self.logged_in.replace(Some(client));
        self.current.replace(server);
        Ok(())
    }

    /// Records whether the cluster rejects linearizable reads because of an exact import.
    pub(crate) fn set_importing(&self, is_importing: bool) {
        self.is_importing.set(is_importing);
    }

    /// Returns the form of a linearizable read that `server` accepts. During an import, that is a
    /// serializable read after a request that waits for a read barrier.
    pub(super) async fn prepare_read(
        &self,
        server: &mut Connection,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeRequest, Status> {
        let serializable = self.is_importing.get();
        if serializable {
            server.import(ImportRequest::default()).await?;
        }
        Ok(pb::RangeRequest { serializable, ..request.clone() })
    }

    /// Sends a linearizable read to `server`.
    pub(super) async fn read(
        &self,
        mut server: Connection,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        let request = self.prepare_read(&mut server, request).await?;
        server.range(request).await
    }

    /// Returns the current connection and its generation.
    pub(crate) fn server(&self) -> (Connection, usize) {
        (self.current.borrow().clone(), self.generation.get())
    }

    /// Sends a request once. The outcome is unknown if the error [is transient](retry::classify).
    pub(super) async fn once<T>(
        &self,
        call: impl AsyncFn(Connection) -> Result<T, Status>,
    ) -> Result<T, Status> {
        self.with_timeout(call(self.server().0)).await
    }

    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let time = self.client.command_timeout;
        let answer = time::timeout(time, call).await;
        let answer = answer.unwrap_or_else(|_| {
            Err(Status::unavailable(format!(
                "request timed out after {time:?} (--command-timeout)"
            )))
        });
        if answer.is_ok() && self.is_missed.replace(false) {
            self.progress.print_line(&format!("{}: reconnected", self.name));
        }
        answer
    }

    /// Retries an idempotent request until it gets a response.
    pub(crate) async fn ask<T>(
        &self,
        call: impl AsyncFn(Connection) -> Result<T, Status>,
    ) -> Result<T, Status> {
        self.retry(async |server| self.with_timeout(call(server)).await).await
    }

    /// Like [`ask`](Self::ask), for a request that may exceed the command timeout.
    pub(super) async fn retry<T>(
        &self,
        call: impl AsyncFnMut(Connection) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let mut attempt = Attempt { side: self, generation: self.generation.get() };
        retry::retry(&mut attempt, Some(Instant::now() + RETRY_TIMEOUT), call).await
    }

    /// Reconnects, unless another task has done so since `generation` failed. The retry timeout
    /// counts from `began`.
    pub(crate) async fn reconnect(
        &self,
        generation: usize,
        began: Instant,
        status: Status,
    ) -> Result<(), Status> {
        let mut attempt = Attempt { side: self, generation };
        retry::fail_over(&mut attempt, Some(began + RETRY_TIMEOUT), status).await
    }

    pub(crate) async fn range(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Failure> {
        let answer = self.ask(async |server| self.read(server, &request).await).await;
        answer.map_err(|status| self.failure(&status))
    }

    /// Returns the header of a linearizable read. The user must have read permission for `key`.
    pub(crate) async fn header(&self, key: &[u8]) -> Result<pb::ResponseHeader, Failure> {
        let request = pb::RangeRequest { key: key.to_vec().into(), ..pb::RangeRequest::default() };
        Ok(self.range(request).await?.header.unwrap_or_default())
    }

    /// Distinct clusters created with the same URLs share an ID.
    pub(crate) async fn cluster_id(&self) -> Result<u64, Failure> {
        let asked = self.ask(async |mut server| server.status(pb::StatusRequest {}).await).await;
        let status = asked.map_err(|status| self.failure(&status))?;
        Ok(status.header.unwrap_or_default().cluster_id)
    }

    fn words(&self, status: &Status) -> String {
        in_its_flags(&describe(status), self.flags)
    }

    pub(crate) fn failure(&self, status: &Status) -> Failure {
        Failure::new(format!("{}: {}", self.name, self.words(status)))
    }
}

/// One task's use of the connection that all tasks of a side share.
struct Attempt<'a> {
    side: &'a Side,
    generation: usize,
}

impl Failover for Attempt<'_> {
    fn connection(&mut self) -> Connection {
        self.generation = self.side.generation.get();
        self.side.current.borrow().clone()
    }

    async fn fail_over(&mut self, status: &Status) -> Result<(), Status> {
        let side = self.side;
        let _turn = side.connecting.lock().await;
        if side.generation.get() != self.generation {
            return Ok(()); // another task has reconnected
        }
        if !side.is_missed.replace(true) {
            side.progress.print_line(&format!("{}: {}; retrying", side.name, side.words(status)));
        }
        for attempt in self.generation + 1.. {
            time::sleep(RETRY_BACKOFF).await;
            // A failed login is retried too, because an import may be replacing the credentials.
            let logged_in = side.logged_in.borrow().clone();
            if let Ok(connection) =
                logged_in.as_ref().unwrap_or(&side.client).connect_at(attempt).await
            {
                side.current.replace(connection);
                side.generation.set(attempt);
                break;
            }
        }
        Ok(())
    }
}

/// Rewrites the flags in error advice to those of this side.
fn in_its_flags(words: &str, flags: &str) -> String {
    let words =
        if flags == "--from-" { words.replace("--endpoints", "--from") } else { words.into() };
    ["cacert", "cert", "key", "user"]
        .iter()
        .fold(words, |words, flag| words.replace(&format!(" --{flag}"), &format!(" {flags}{flag}")))
}

pub(crate) fn is_compacted(status: &Status) -> bool {
    status.message().ends_with("revision has been compacted")
}
