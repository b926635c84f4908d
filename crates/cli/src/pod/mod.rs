//! `kontiki pod`: the commands that the Helm chart runs in its pods.
//!
//! They keep the membership equal to the StatefulSet's pods. [`plan`] makes the decisions, and this
//! module observes and acts. `docs/operations/helm.md` describes the resulting behavior.

mod cluster;
mod kubernetes;
mod names;
mod plan;
mod pre_stop;
mod responder;
mod rollout;
mod volume;

use std::{
    env,
    io::{self, Write as _},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::Command,
    time::Duration,
};

use clap::{Args, Subcommand};
use tokio::{
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    time,
};

use crate::{
    client::{TlsArgs, is_denial},
    duration,
    failure::Failure,
};
use cluster::{Cluster, ORDINALS, Session};
use kubernetes::{Api, ApiError};
use names::Names;
use plan::{Change, Size, Slot, Start};
use rollout::Progress;
use volume::Volume;

const RETRY_BACKOFF: Duration = Duration::from_secs(1);
const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);

/// How long a pod with data tries to find out whether it was removed, before it starts anyway.
/// It allows for one request to a partitioned member.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The chart sets these through the variables that also configure the server.
#[derive(Args, Debug)]
pub(crate) struct PodArgs {
    #[command(subcommand)]
    action: Action,

    /// Name of the pod
    #[arg(long, env = "KONTIKI_NAME")]
    name: String,

    /// Namespace of the pod
    #[arg(long, env = "POD_NAMESPACE")]
    namespace: String,

    /// Data directory, which must be a subdirectory of the volume
    #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,

    /// Peer URL of the pod
    #[arg(long, value_name = "URL", env = "KONTIKI_INITIAL_ADVERTISE_PEER_URLS")]
    peer_url: String,

    /// Client URL of the pod
    #[arg(long, value_name = "URL", env = "KONTIKI_ADVERTISE_CLIENT_URLS")]
    client_url: String,

    /// File with the password of root; enables authentication
    #[arg(long, value_name = "FILE", env = "ROOT_PASSWORD_FILE")]
    root_password_file: Option<PathBuf>,

    /// The release has a witness
    #[arg(long, env = "HAS_WITNESS")]
    has_witness: bool,

    /// This pod runs the witness
    #[arg(long, env = "KONTIKI_WITNESS", requires = "has_witness")]
    witness: bool,

    /// Peer domain from which the release is being moved
    #[arg(long, value_name = "DOMAIN", env = "KONTIKI_PREVIOUS_SCOPE")]
    previous_scope: Option<String>,

    #[command(flatten)]
    tls: TlsArgs,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// Bootstrap or join the cluster if necessary, and run the server
    Start,
    /// Enable authentication, remove the members of pods that were scaled away, and replace pods
    /// that block a rollout
    Reconcile {
        /// Port that accepts connections once clients may be routed to this pod
        #[arg(long, value_name = "PORT")]
        ready_port: u16,

        /// Port of the pod's server; after SIGTERM, keep running until it closes
        #[arg(long, value_name = "PORT", env = "SERVER_PORT")]
        server_port: Option<u16>,
    },
    /// Wait until the server can stop without harming the quorum
    PreStop {
        /// Maximum time to wait
        #[arg(long, value_name = "TIME", value_parser = duration::parse)]
        timeout: Duration,
    },
}

pub(crate) async fn run(args: PodArgs) -> Result<(), Failure> {
    let mut names = Names::new(&args.name, args.witness, &args.peer_url, &args.client_url)?;
    names.previous_domain = args.previous_scope;
    let mut pod = Pod {
        me: names.me,
        api: Api::new(&args.namespace, &names.set),
        cluster: Cluster {
            names,
            has_witness: args.has_witness,
            tls: args.tls,
            root_password_file: args.root_password_file,
        },
        volume: Volume::new(args.data_dir),
        logged: String::new(),
    };
    // The first process of a container ignores signals that it does not handle.
    let mut terminate = signal(SignalKind::terminate())?;
    let server_port = match args.action {
        Action::Reconcile { server_port, .. } => server_port,
        Action::Start | Action::PreStop { .. } => None,
    };
    let action = async {
        match args.action {
            Action::Start => pod.start().await,
            Action::Reconcile { ready_port, .. } => pod.reconcile(ready_port).await,
            Action::PreStop { timeout } => time::timeout(timeout, pod.pre_stop())
                .await
                .map_err(|_| Failure::new(format!("stopping after {timeout:?}: {}", pod.logged))),
        }
    };
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        result = Box::pin(action) => return result,
    }
    // The pod is ready only while all its containers run. If the reconciler exited now, the Service
    // would drop a server that `pre-stop` keeps running because no other pod can serve.
    while let Some(port) = server_port
        && TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_ok()
    {
        time::sleep(RETRY_BACKOFF).await;
    }
    Ok(())
}

const DENIED: &str = "cannot log in to the cluster; set auth.enabled, and put root's password in auth.existingSecret";

struct Pod {
    me: Slot,
    api: Api,
    cluster: Cluster,
    volume: Volume,
    /// The last log line.
    logged: String,
}

impl Pod {
    /// Replaces this process with the server. Returns only on failure.
    async fn start(&mut self) -> Result<(), Failure> {
        self.check_domain()?;
        let flags = loop {
            match self.prepare().await {
                Ok(Some(flags)) => break flags,
                Ok(None) => {}
                Err(failure) => {
                    self.log(format!("waiting to start: {failure}"));
                    time::sleep(RETRY_BACKOFF).await;
                }
            }
        };
        let token = self.volume.token().map(|token| format!("--initial-cluster-token={token}"));
        let names = &self.cluster.names;
        // The chart does not set the scope, because it may run an image that lacks the flag.
        let error = Command::new(env::current_exe()?)
            .arg("serve")
            .args(flags)
            .args(token)
            .arg(format!("--scope={}", names.domain()))
            .args(names.previous_domain.iter().map(|domain| format!("--previous-scope={domain}")))
            .exec();
        Err(Failure::new(format!("cannot run the server: {error}")))
    }

    /// Rejects a volume from another release. Its server would contact that release's members, and
    /// take the place of the original when that restarts. The server checks its scope too, but only
    /// after this pod may have quarantined the data, and volumes from 0.1.2 have none.
    fn check_domain(&self) -> Result<(), Failure> {
        let names = &self.cluster.names;
        let domain = names.domain();
        match self.volume.other_domain(domain) {
            Some(other) if Some(&other) != names.previous_domain.as_ref() => {
                Err(Failure::new(format!(
                    "cannot start in {domain}: the volume belongs to a member in {other}; run \
                     `kontiki rebuild` to make a copy a separate cluster, or see \"Copy or move a \
                     release\" in docs/operations/helm.md"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Takes one step. Returns the server's flags once it may start.
    async fn prepare(&mut self) -> Result<Option<Vec<String>>, Failure> {
        if self.volume.has_data() {
            self.prepare_existing().await
        } else {
            self.prepare_empty().await
        }
    }

    /// A member restarts without the API server, which may be unavailable.
    async fn prepare_existing(&mut self) -> Result<Option<Vec<String>>, Failure> {
        if !self.is_removed().await {
            return Ok(Some(self.restart_flags()));
        }
        if !self.size().await?.includes(self.me) {
            return Err(Failure::new(plan::SURPLUS));
        }
        let moved_to = self.volume.quarantine()?;
        self.log(format!("this member was removed; moved its data to {}", moved_to.display()));
        Ok(None)
    }

    async fn is_removed(&self) -> bool {
        let first = time::timeout(REMOVAL_CHECK_TIMEOUT, self.cluster.session()).await;
        if !matches!(first, Ok(Ok(session)) if plan::is_removed(self.me, &[session.quorum()])) {
            return false;
        }
        // This waits for all pods, so it runs only before data would be moved.
        let sessions = self.cluster.session_per_cluster().await.unwrap_or_default();
        // A member whose URL was mistyped keeps its name.
        !sessions.iter().any(|session| session.has_own_name)
            && plan::is_removed(self.me, &Vec::from_iter(sessions.iter().map(Session::quorum)))
    }

    /// After a move, the peers' recorded addresses are outdated, so the server needs the new ones.
    fn restart_flags(&self) -> Vec<String> {
        match self.cluster.names.previous_domain {
            Some(_) => self.flags("existing", ORDINALS),
            None => Vec::new(),
        }
    }

    async fn prepare_empty(&mut self) -> Result<Option<Vec<String>>, Failure> {
        let sessions = self.cluster.session_per_cluster().await;
        if sessions.as_ref().is_err_and(is_denial) {
            return Err(Failure::new(DENIED));
        }
        let size = self.size().await?;
        let (record, version) = self.api.record().await?;
        let quorums: Vec<_> = sessions.iter().flatten().map(Session::quorum).collect();
        let volume = self.volume.id();
        match plan::start_empty(self.me, size, volume.as_deref(), &record, &quorums) {
            Start::Register(ordinal) => {
                self.api.register(&version, ordinal, &self.volume.create_id()?).await?;
                Ok(None)
            }
            Start::Seal(founders) => {
                if size.is_single {
                    self.check_no_other_volume().await?;
                }
                self.api.seal(&version, founders).await?;
                Ok(None)
            }
            Start::Bootstrap(founders) => {
                self.volume.set_token(&record.token())?;
                self.log(format!("bootstrapping a cluster of {founders} members"));
                Ok(Some(self.flags("new", founders)))
            }
            Start::Change(position, change) => {
                let may_start = self.change(&mut sessions?[position], change).await?;
                Ok(may_start.then(|| self.flags("existing", size.replicas)))
            }
            Start::Wait(why) => {
                let cause = sessions.err().map(|cause| format!(" ({cause})")).unwrap_or_default();
                Err(Failure::new(format!("{why}{cause}")))
            }
        }
    }

    /// One empty volume does not prove that there is no cluster. The retained volumes of the other
    /// pods could form a second quorum after a scale-up.
    async fn check_no_other_volume(&self) -> Result<(), Failure> {
        for ordinal in 1..ORDINALS {
            let claim = format!("data-{}", self.cluster.names.pod(Slot::Data(ordinal)));
            if self.api.is_bound(&claim).await? {
                return Err(Failure::new(format!(
                    "the claim {claim} may hold an earlier cluster; restore the previous number \
                     of replicas, or delete the claim to start an empty cluster"
                )));
            }
        }
        Ok(())
    }

    /// Returns whether the cluster now awaits this pod.
    async fn change(&mut self, session: &mut Session, change: Change) -> Result<bool, Failure> {
        let peer_url = self.cluster.names.peer_url(self.me);
        let joined = match change {
            Change::RemoveLearner(id) => {
                session.remove(id).await?;
                self.log(format!("removed learner {id:x} of an earlier attempt to join"));
                return Ok(false);
            }
            Change::Add if self.me == Slot::Witness => {
                session.add_witness(self.cluster.names.pod(self.me), peer_url).await?;
                "joining as the witness".to_owned()
            }
            Change::Add => {
                session.add(peer_url).await?;
                "joining as a new member".to_owned()
            }
            Change::Replace(id) => {
                session.replace(id, peer_url).await?;
                format!("replacing member {id:x}, whose volume was lost")
            }
        };
        self.log(joined);
        Ok(true)
    }

    fn flags(&self, state: &str, count: u32) -> Vec<String> {
        let members = self.cluster.names.initial_cluster(count);
        vec![format!("--initial-cluster-state={state}"), format!("--initial-cluster={members}")]
    }

    async fn reconcile(&mut self, ready_port: u16) -> Result<(), Failure> {
        let (mut session, mut is_ready) = (None, false);
        let mut progress = Progress::default();
        loop {
            let sealed = self.seal_record().await;
            let unblocked = self.unblock_rollout(&mut progress).await;
            let result = if is_ready {
                self.reconcile_members(&mut session).await
            } else {
                let required = self.cluster.require_authentication().await;
                if required.is_ok() {
                    report_ready(ready_port).await?;
                    is_ready = true;
                }
                required
            };
            match result.and(sealed).and(unblocked) {
                Ok(()) => self.log("up to date".to_owned()),
                Err(failure) => self.log(format!("{failure}; retrying")),
            }
            time::sleep(if is_ready { RECONCILE_INTERVAL } else { RETRY_BACKOFF }).await;
        }
    }

    /// A reinstallation over retained volumes starts with an empty record.
    async fn seal_record(&self) -> Result<(), Failure> {
        if self.volume.has_data() {
            let (record, version) = self.api.record().await?;
            if record.founders.is_none() {
                self.api.seal(&version, 0).await?;
            }
        }
        Ok(())
    }

    /// Covers the pods that could not run `pre-stop`. The session is reused, because each login
    /// computes a password hash.
    async fn reconcile_members(&mut self, cached: &mut Option<Session>) -> Result<(), Failure> {
        if let Some(session) = cached
            && session.refresh(&self.cluster.names).await.is_err()
        {
            *cached = None;
        }
        let session = match cached {
            Some(session) => session,
            None => cached.insert(self.cluster.session().await?),
        };
        self.remove_surplus(session).await
    }

    /// Reads the size after the members, so that a member of a later scale-up is not removed.
    async fn remove_surplus(&mut self, session: &mut Session) -> Result<(), Failure> {
        let mut result = Ok(());
        // The leader may reject one removal until an unreachable member is removed, so try all.
        for id in plan::surplus(self.size().await?, &session.members) {
            match session.remove(id).await {
                Ok(()) => self.log(format!("removed member {id:x} after a scale-down")),
                Err(failure) => result = Err(failure),
            }
        }
        result
    }

    async fn size(&self) -> Result<Size, ApiError> {
        self.api.size(self.cluster.has_witness).await
    }

    /// Logs a line, unless it repeats the previous one.
    fn log(&mut self, line: String) {
        if line != self.logged {
            // A failed write is ignored, because there is nowhere left to report it.
            drop(writeln!(io::stderr(), "{line}"));
            self.logged = line;
        }
    }
}

/// Accepts the connections of the readiness probe from now on.
async fn report_ready(port: u16) -> Result<(), Failure> {
    // The IPv6 wildcard also accepts IPv4 connections, but the node may have IPv6 disabled.
    let any: [SocketAddr; 2] =
        [(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()];
    let listener = TcpListener::bind(&any[..]).await;
    let listener =
        listener.map_err(|error| Failure::new(format!("cannot listen on port {port}: {error}")))?;
    tokio::spawn(async move {
        loop {
            if listener.accept().await.is_err() {
                time::sleep(RETRY_BACKOFF).await;
            }
        }
    });
    Ok(())
}
