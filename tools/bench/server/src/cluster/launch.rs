//! Chooses the addresses and command lines of a cluster's members, and starts them.

use std::{
    ffi::OsString,
    fs::File,
    io,
    net::{SocketAddr, TcpListener},
    os::fd::AsFd,
    path::Path,
    process::Command,
};

use super::{Cluster, Link, Member, Proxy, Role, TIMEOUT};
use crate::{
    Result,
    protocol::{blocking::Client, etcd, status::status_of},
    server::{Server, output_of, unconfigured},
};

/// Bulk writers can exceed etcd's default quota of 2 GiB. Kontiki has no quota by default.
const ETCD_QUOTA: &str = "--quota-backend-bytes=8589934592";

/// Sends its process ID to the watchdog, then becomes the server. It holds the watchdog's input
/// open until then, so a signal cannot leave a server unregistered.
const LAUNCHER: &str = r#"echo $$ >&0; exec "$@" </dev/null"#;

/// The members of a cluster and their environment.
#[derive(Clone, Copy, Default)]
pub(crate) struct Layout<'a> {
    pub(crate) members: usize,
    /// Whether the last member is a witness.
    pub(crate) has_witness: bool,
    /// The link between any two members.
    pub(crate) link: Link,
    /// Precedes each command line.
    pub(crate) wrapper: &'a [OsString],
    /// Follows each command line.
    pub(crate) flags: &'a [&'a str],
}

struct Identity {
    name: String,
    client: SocketAddr,
    peer: SocketAddr,
    /// The address of `peer` for the other members. It is that of a proxy if the links are delayed.
    advertised: SocketAddr,
}

impl Cluster {
    /// Starts the members and waits for a leader.
    pub(crate) fn start(&mut self, server: &Server, layout: Layout<'_>) -> Result {
        self.link = layout.link;
        let identities = self
            .allocate_addresses(layout.members)
            .map_err(|error| format!("cannot find free ports: {error}"))?;
        let (data_nodes, witness) =
            identities.split_at(layout.members - usize::from(layout.has_witness));
        let failed = |error| format!("cannot start {}: {error}", server.describe());
        for identity in data_nodes {
            let command = self.command(server, layout, identity, data_nodes);
            self.spawn(command, identity, false).map_err(|it| failed(it.to_string()))?;
        }
        self.wait_for_leader().map_err(failed)?;
        if let [witness] = witness {
            let command = self.command(server, layout, witness, &identities);
            self.add_witness(server, command, witness).map_err(failed)?;
        }
        Ok(())
    }

    fn allocate_addresses(&mut self, count: usize) -> io::Result<Vec<Identity>> {
        // All listeners are open at once, so that the ports are distinct.
        let listeners: io::Result<Vec<_>> = (0..2 * count).map(|_| listen()).collect();
        let mut identities = Vec::new();
        for (number, pair) in (1..).zip(listeners?.chunks(2)) {
            let client = pair[0].local_addr()?;
            let peer = pair[1].local_addr()?;
            let mut advertised = peer;
            if self.link != Link::default() {
                let proxy = Proxy::start(listen()?, peer, self.link)?;
                advertised = proxy.address();
                self.proxies.push(proxy);
            }
            identities.push(Identity { name: format!("n{number}"), client, peer, advertised });
        }
        Ok(identities)
    }

    /// Returns a proxy through which a client is as far from `endpoint` as the other members are.
    pub(crate) fn distant(&self, endpoint: SocketAddr) -> Result<Proxy> {
        listen()
            .and_then(|listener| Proxy::start(listener, endpoint, self.link))
            .map_err(|error| format!("cannot start a proxy: {error}"))
    }

    fn command(
        &self,
        server: &Server,
        layout: Layout<'_>,
        identity: &Identity,
        initial: &[Identity],
    ) -> Command {
        let Identity { name, client, peer, advertised } = identity;
        let urls: Vec<_> =
            initial.iter().map(|it| format!("{}=http://{}", it.name, it.advertised)).collect();
        let mut command = unconfigured(Path::new("sh"));
        command
            .args(["-c", LAUNCHER, "launcher"])
            .args(layout.wrapper)
            .arg(&server.path)
            .arg(if server.is_kontiki { "serve" } else { ETCD_QUOTA })
            .args(["--name", name, "--data-dir"])
            .arg(self.directory.join(name))
            .arg(format!("--listen-client-urls=http://{client}"))
            .arg(format!("--advertise-client-urls=http://{client}"))
            .arg(format!("--listen-peer-urls=http://{peer}"))
            .arg(format!("--initial-advertise-peer-urls=http://{advertised}"))
            .arg(format!("--initial-cluster={}", urls.join(",")))
            .arg(format!("--initial-cluster-token=bench-{}", initial[0].peer.port()))
            .args(&server.flags)
            .args(layout.flags);
        command
    }

    /// A witness cannot take part in the bootstrap, so it joins the running data nodes.
    fn add_witness(&mut self, server: &Server, mut command: Command, witness: &Identity) -> Result {
        let leader = self.endpoint_of(Role::Leader)?;
        let endpoints = format!("--endpoints=http://{leader}");
        let urls = format!("--peer-urls=http://{}", witness.advertised);
        let add = ["members", "add", &witness.name, "--witness", &urls, &endpoints];
        output_of(unconfigured(&server.path).args(add))?;
        command.args(["--witness", "--initial-cluster-state=existing"]);
        self.spawn(command, witness, true).map_err(|error| error.to_string())?;
        self.wait_for("voting witness", TIMEOUT, |_| {
            // It joins as a learner, and the leader promotes it once it has caught up.
            let is_voter =
                status_of(witness.client).is_ok_and(|it| it.leader != 0 && !it.is_learner);
            is_voter
                && Client::connect(leader, TIMEOUT)
                    .and_then(|mut it| it.request(etcd::REDUNDANCY, &[], etcd::is_redundant))
                    .unwrap_or(false)
        })
    }

    fn spawn(
        &mut self,
        mut command: Command,
        identity: &Identity,
        is_witness: bool,
    ) -> io::Result<()> {
        let log = self.directory.join(format!("{}.log", identity.name));
        let file = File::create(&log)?;
        let watchdog = self.watchdog.stdin.as_ref().expect("it is piped").as_fd();
        command.stdin(watchdog.try_clone_to_owned()?).stdout(file.try_clone()?).stderr(file);
        let process = command.spawn()?;
        let endpoint = identity.client;
        self.members.push(Member { command, process, endpoint, log, is_witness, is_killed: false });
        Ok(())
    }
}

fn listen() -> io::Result<TcpListener> {
    TcpListener::bind("127.0.0.1:0")
}
