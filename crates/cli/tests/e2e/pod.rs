//! `kontiki pod` with stale DNS records and copied volumes. There is no Kubernetes API server, which
//! a member with data does not need. `packaging/helm/tests` covers the steps that do.

use std::{
    cell::Cell,
    fs::{self, File},
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use etcd_client::Client;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::{
    raw,
    servers::{
        binary, client_of, directory, end_of, free_ports, kontiki, run, shared, signal, until,
    },
    shim,
};

/// A pod of the release `kv`.
#[derive(Clone, Copy)]
struct Pod {
    namespace: &'static str,
    ordinal: u32,
    ip: &'static str,
}

const SHOP: Pod = Pod { namespace: "shop", ordinal: 0, ip: "127.0.0.10" };
const SHOP_1: Pod = Pod { ordinal: 1, ip: "127.0.0.11", ..SHOP };
const SHOP_2: Pod = Pod { ordinal: 2, ip: "127.0.0.12", ..SHOP };
const STAGING: Pod = Pod { namespace: "staging", ordinal: 0, ip: "127.0.0.20" };
const STAGING_1: Pod = Pod { ordinal: 1, ip: "127.0.0.21", ..STAGING };

impl Pod {
    fn name(self) -> String {
        format!("kv-{}", self.ordinal)
    }

    fn host(self) -> String {
        format!("{}.kv-peers.{}.svc", self.name(), self.namespace)
    }
}

/// A container's process, which is killed on drop.
struct Container {
    child: Child,
    log: PathBuf,
}

impl Container {
    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    async fn stop(mut self) {
        signal(&self.child, Signal::TERM);
        assert!(end_of(&mut self.child, "the container exits").await.success());
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), self.log());
        }
    }
}

/// The volumes and DNS records of all pods. Every pod uses the same ports.
struct Network {
    dir: TempDir,
    resolver: PathBuf,
    client_port: u16,
    peer_port: u16,
    /// The number of containers so far.
    started: Cell<u32>,
}

impl Network {
    fn new() -> Self {
        let dir = directory();
        let resolver = shim::build("hosts_file", dir.path());
        let ports = free_ports(2);
        let network = Self {
            dir,
            resolver,
            client_port: ports[0],
            peer_port: ports[1],
            started: Cell::new(0),
        };
        network.resolve(&[]);
        network
    }

    /// Gives the name of the first pod of each pair the address of the second.
    fn resolve(&self, stale: &[(Pod, Pod)]) {
        let current = [SHOP, SHOP_1, SHOP_2, STAGING, STAGING_1].map(|pod| (pod, pod));
        let line = |(name, at): &(Pod, Pod)| format!("{} {}", at.ip, name.host());
        let lines: Vec<_> = stale.iter().chain(&current).map(line).collect();
        let next = self.dir.path().join("hosts.next");
        fs::write(&next, lines.join("\n")).unwrap();
        fs::rename(next, self.dir.path().join("hosts")).unwrap();
    }

    fn data_dir(&self, pod: Pod) -> PathBuf {
        self.dir.path().join(pod.ip)
    }

    fn peer_url(&self, pod: Pod) -> String {
        format!("http://{}:{}", pod.host(), self.peer_port)
    }

    /// Runs a command with the variables that the chart sets.
    fn run(&self, pod: Pod, args: &[&str]) -> Container {
        self.run_with(pod, args, &[])
    }

    /// Like [`run`](Self::run), with further variables.
    fn run_with(&self, pod: Pod, args: &[&str], variables: &[(&str, String)]) -> Container {
        let Self { client_port, peer_port, .. } = self;
        let log =
            self.dir.path().join(format!("{}.log", self.started.replace(self.started.get() + 1)));
        let child = Command::new(binary())
            .args(args)
            .env_clear()
            .env("LD_PRELOAD", &self.resolver)
            .env("HOSTS_FILE", self.dir.path().join("hosts"))
            .env("POD_NAMESPACE", pod.namespace)
            .env("KONTIKI_NAME", pod.name())
            .env("KONTIKI_DATA_DIR", self.data_dir(pod))
            .env("KONTIKI_INITIAL_ADVERTISE_PEER_URLS", self.peer_url(pod))
            .env("KONTIKI_ADVERTISE_CLIENT_URLS", format!("http://{}:{client_port}", pod.host()))
            .env("KONTIKI_LISTEN_CLIENT_URLS", format!("http://{}:{client_port}", pod.ip))
            .env("KONTIKI_LISTEN_PEER_URLS", format!("http://{}:{peer_port}", pod.ip))
            .env("KONTIKI_BCRYPT_COST", "4")
            .env("KONTIKI_STOP_WITH_STDIN", "true")
            .envs(variables.iter().cloned())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap();
        Container { child, log }
    }

    /// Bootstraps a cluster of this pod alone, whose key `owner` holds its namespace.
    async fn bootstrap(&self, pod: Pod) -> Container {
        let members = format!("--initial-cluster={}={}", pod.name(), self.peer_url(pod));
        let server = self.run(pod, &["serve", "--log-segment-bytes=1048576", &members]);
        let mut client = self.client(pod).await;
        until("a write", async || client.put("owner", pod.namespace, None).await.ok()).await;
        self.until_announced(pod).await;
        server
    }

    async fn until_announced(&self, pod: Pod) {
        let path = self.data_dir(pod).join("member/announced");
        until("the announcement", async || {
            String::from_utf8_lossy(&fs::read(&path).ok()?).contains(&pod.host()).then_some(())
        })
        .await;
    }

    async fn client(&self, pod: Pod) -> Client {
        client_of(&format!("{}:{}", pod.ip, self.client_port)).await
    }

    async fn owner(&self, pod: Pod) -> String {
        let mut client = self.client(pod).await;
        let found = until("a read", async || client.get("owner", None).await.ok()).await;
        found.kvs()[0].value_str().unwrap().to_owned()
    }

    fn copy_volume(&self, from: Pod, to: Pod) {
        let dirs = [from, to].map(|pod| self.data_dir(pod));
        assert!(Command::new("cp").arg("-R").args(dirs).status().unwrap().success());
    }

    /// Starts the reconciler of a release with authentication. Also returns its readiness probe.
    fn reconciler(&self, pod: Pod) -> (Container, impl Fn() -> bool) {
        let file = self.dir.path().join("password");
        fs::write(&file, "secret").unwrap();
        let password = format!("--root-password-file={}", file.display());
        let port = free_ports(1)[0];
        let ready_port = format!("--ready-port={port}");
        let args = ["pod", &password, "reconcile", &ready_port];
        (self.run(pod, &args), move || TcpStream::connect((pod.ip, port)).is_ok())
    }

    async fn assert_rejects_volume(&self, pod: Pod, origin: Pod) {
        let mut container = self.run(pod, &["pod", "start"]);
        assert_eq!(end_of(&mut container.child, "the pod exits").await.code(), Some(1));
        let message =
            format!("the volume belongs to a member in kv-peers.{}.svc", origin.namespace);
        assert!(container.log().contains(&message));
    }
}

#[test]
fn another_releases_member_list_does_not_prove_a_removal() {
    let _machine = shared();
    let network = Network::new();
    run(async {
        let _other = network.bootstrap(STAGING_1).await;
        network.bootstrap(SHOP).await.stop().await;
        network.resolve(&[(SHOP_1, STAGING_1)]);
        let _restarted = network.run(SHOP, &["pod", "start"]);
        assert_eq!(network.owner(SHOP).await, "shop");
    });
}

#[test]
fn a_mistyped_peer_url_does_not_prove_a_removal() {
    let _machine = shared();
    let network = Network::new();
    run(async {
        let pods = [SHOP, SHOP_1, SHOP_2];
        let members = pods.map(|pod| format!("{}={}", pod.name(), network.peer_url(pod)));
        let members = format!("--initial-cluster={}", members.join(","));
        let [_first, _second, third] =
            pods.map(|pod| network.run(pod, &["serve", "--log-segment-bytes=1048576", &members]));
        let mut client = network.client(SHOP).await;
        for pod in pods {
            network.until_announced(pod).await;
        }
        third.stop().await;
        let mistyped = Pod { ordinal: 2, ..STAGING };
        network.resolve(&[(mistyped, STAGING)]);
        until("the update", async || {
            let list = client.member_list().await.ok()?;
            let member = list.members().iter().find(|member| member.name() == SHOP_2.name())?;
            client.member_update(member.id(), [network.peer_url(mistyped)]).await.ok()?;
            client.put("owner", "shop", None).await.ok()
        })
        .await;
        let _restarted = network.run(SHOP_2, &["pod", "start"]);
        assert_eq!(network.owner(SHOP_2).await, "shop");
    });
}

#[test]
fn a_reconciler_does_not_mistake_another_release_for_its_own() {
    let _machine = shared();
    let network = Network::new();
    run(async {
        let _servers = [network.bootstrap(SHOP).await, network.bootstrap(STAGING).await];
        let assert_ignores_staging = async |why: &str| {
            network.resolve(&[(SHOP, STAGING)]);
            let (reconciler, is_ready) = network.reconciler(SHOP);
            until("an attempt", async || {
                (reconciler.log().contains(why) || is_ready()).then_some(())
            })
            .await;
            assert!(!is_ready(), "the pod is ready although its server needs no login");
        };
        assert_ignores_staging("it advertises [http://kv-0.kv-peers.staging.svc").await;
        assert_eq!(network.owner(STAGING).await, "staging", "it still needs no login");

        // From now on, the other release's member list requires a login.
        let (_reconciler, is_ready) = network.reconciler(STAGING);
        until("authentication", async || is_ready().then_some(())).await;
        assert_ignores_staging("its cluster has no such member").await;

        // A restarted reconciler verifies its own server through the peer port.
        let (_reconciler, is_ready) = network.reconciler(STAGING);
        until("the verification", async || is_ready().then_some(())).await;
    });
}

#[test]
fn a_copied_volume_starts_only_after_a_rebuild() {
    let _machine = shared();
    let network = Network::new();
    run(async {
        network.bootstrap(SHOP).await.stop().await;
        network.copy_volume(SHOP, STAGING);
        network.assert_rejects_volume(STAGING, SHOP).await;

        let data_dir = format!("--data-dir={}", network.data_dir(STAGING).display());
        assert!(kontiki(&["rebuild", &data_dir, "--i-accept-data-loss"]).status.success());
        let copy = network.run(STAGING, &["pod", "start"]);
        assert_eq!(network.owner(STAGING).await, "shop");
        network.until_announced(STAGING).await;
        copy.stop().await;

        // The rebuild does not exempt later copies.
        network.copy_volume(STAGING, SHOP_1);
        network.assert_rejects_volume(SHOP_1, STAGING).await;

        // Without the announcement, the server's scope still rejects the copy.
        fs::remove_file(network.data_dir(SHOP_1).join("member/announced")).unwrap();
        let mut container = network.run(SHOP_1, &["pod", "start"]);
        assert!(!end_of(&mut container.child, "the server exits").await.success());
        assert!(container.log().contains("--previous-scope"));
    });
}

#[test]
fn a_volume_moves_only_from_the_given_domain() {
    let _machine = shared();
    let network = Network::new();
    run(async {
        network.bootstrap(SHOP).await.stop().await;
        network.copy_volume(SHOP, STAGING);
        let mut wrong = network.run(STAGING, &["pod", "--previous-scope=elsewhere", "start"]);
        assert!(!end_of(&mut wrong.child, "the pod exits").await.success());

        let moved = network.run(STAGING, &["pod", "--previous-scope=kv-peers.shop.svc", "start"]);
        network.until_announced(STAGING).await;
        moved.stop().await;
        let _restarted = network.run(STAGING, &["pod", "start"]);
        assert_eq!(network.owner(STAGING).await, "shop");
    });
}

#[test]
fn the_hook_waits_for_a_member_that_serves_reads_but_cannot_write() {
    let _machine = shared();
    let network = Network::new();
    let disk = shim::build("failing_disk", network.dir.path());
    run(async {
        let control = network.dir.path().join("disk");
        let variables = [
            ("LD_PRELOAD", format!("{} {}", network.resolver.display(), disk.display())),
            ("KONTIKI_DISK", control.display().to_string()),
            ("KONTIKI_DATA", format!("{}/", network.data_dir(SHOP_2).display())),
        ];
        let pods = [SHOP, SHOP_1, SHOP_2];
        let members = pods.map(|pod| format!("{}={}", pod.name(), network.peer_url(pod)));
        let members = format!("--initial-cluster={}", members.join(","));
        let serve = ["serve", "--log-segment-bytes=1048576", "--election-timeout=500", &members];
        let _servers = pods.map(|pod| network.run_with(pod, &serve, &variables));
        for pod in pods {
            network.until_announced(pod).await;
        }
        let endpoint = format!("{}:{}", SHOP.ip, network.client_port);
        until("all members to be healthy", async || {
            kontiki(&["safe-to-stop", "--endpoints", &endpoint]).status.success().then_some(())
        })
        .await;

        fs::write(&control, "stall").unwrap();
        until("the stall to be reported", async || {
            raw::get(&endpoint, "/metrics").contains("disk_stalled\"} 1").then_some(())
        })
        .await;
        let mut hook = network.run(SHOP, &["pod", "pre-stop", "--timeout=1m"]);
        until("the hook to wait", async || {
            assert_eq!(hook.child.try_wait().unwrap(), None, "the hook has ended");
            hook.log().contains("the quorum depends on this member").then_some(())
        })
        .await;
        fs::write(&control, "").unwrap();
        assert!(end_of(&mut hook.child, "the hook ends").await.success());
    });
}
