//! Copying a live cluster to another, with `import` and `make-mirror`.

mod leases;
mod unfinished;

use std::{
    error::Error,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use etcd_client::{Client, DeleteOptions, PutOptions, Txn, TxnOp, WatchOptions};
use http::{Request, Response};
use http_body_util::{Either, Empty};
use hyper::{
    body::Incoming, client::conn::http2 as client, server::conn::http2 as server, service,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};

use crate::servers::{
    Process, alone, binary, client_of, directory, end_of, free_ports, kontiki, run, shared, signal,
    until,
};

/// A single-member cluster.
struct Server {
    dir: PathBuf,
    ports: [u16; 2],
    flags: &'static [&'static str],
    child: Process,
}

fn serve(dir: &Path, [client, peer]: [u16; 2], flags: &[&str]) -> Process {
    let scheme = if flags.contains(&"--auto-tls") { "https" } else { "http" };
    let mut command = Command::new(binary());
    command.args(["serve", "--heartbeat-interval=50", "--election-timeout=500"]);
    command.args(["--log-segment-bytes=1048576", "--bcrypt-cost=4", "--data-dir"]).arg(dir);
    command.arg(format!("--listen-client-urls={scheme}://127.0.0.1:{client}"));
    command.arg(format!("--listen-peer-urls=http://127.0.0.1:{peer}")).args(flags);
    Process::silent(&mut command)
}

impl Server {
    async fn start(dir: PathBuf, flags: &'static [&'static str]) -> Self {
        let ports = free_ports(2);
        let ports = [ports[0], ports[1]];
        let child = serve(&dir, ports, flags);
        let server = Self { dir, ports, flags, child };
        server.until_ready().await;
        server
    }

    async fn until_ready(&self) {
        until("the server is ready", async || {
            self.says("put ready yes").starts_with("OK").then_some(())
        })
        .await;
        self.says("del ready");
    }

    async fn restart(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        self.child = serve(&self.dir, self.ports, self.flags);
        self.until_ready().await;
    }

    fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.ports[0])
    }

    fn ca(&self) -> String {
        self.dir.join("tls/client/ca.crt").display().to_string()
    }

    /// Runs a command and returns its output.
    fn says(&self, line: &str) -> String {
        let (endpoint, ca) = (self.endpoint(), self.ca());
        let mut args: Vec<&str> = line.split(' ').collect();
        args.extend(["--endpoints", &endpoint]);
        if self.flags.contains(&"--auto-tls") {
            args.extend(["--cacert", &ca]);
        }
        let output = kontiki(&args);
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    async fn client(&self) -> Client {
        client_of(&self.endpoint()).await
    }

    /// Keys, values and leases.
    fn content(&self) -> String {
        self.fields(&["\"Key\"", "\"Value\"", "\"Lease\""])
    }

    fn content_with_revisions(&self) -> String {
        self.fields(&["\"Key\"", "\"Value\"", "\"Lease\"", "Revision\"", "\"Version\""])
    }

    fn fields(&self, names: &[&str]) -> String {
        let fields = self.says("get --prefix -w fields ");
        let is_content = |line: &&str| names.iter().any(|name| line.contains(name));
        fields.lines().filter(is_content).collect::<Vec<_>>().join("\n")
    }
}

/// The revisions that imported keys get.
#[derive(Clone, Copy, PartialEq)]
enum Revisions {
    Preserved,
    New,
}

impl Revisions {
    /// Prepares the destination, and returns the flags for the first import.
    fn prepare(self, to: &Server) -> &'static [&'static str] {
        if self == Self::Preserved {
            return &[];
        }
        // Only an empty destination can preserve revisions.
        to.says("put mine 1");
        &["--overwrite"]
    }
}

/// A running copy command and its output.
struct Running {
    child: Process,
    dir: TempDir,
}

impl Running {
    fn start(args: &[&str]) -> Self {
        let dir = directory();
        let open = |name: &str| File::create(dir.path().join(name)).unwrap();
        let mut command = Command::new(binary());
        command.args(args).stdin(Stdio::null()).stdout(open("out")).stderr(open("err"));
        Self { child: Process::start(&mut command), dir }
    }

    fn import(from: &Server, to: &Server, flags: &[&str]) -> Self {
        let (from, to) = (from.endpoint(), to.endpoint());
        Self::start(&[&["import", "--from", &from, "--endpoints", &to], flags].concat())
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    async fn until_following(&self) {
        until("the import replicates changes", async || {
            self.read("err").contains("Following the source").then_some(())
        })
        .await;
    }

    /// Stops the command with Ctrl-C, and returns its output.
    async fn change_over(mut self) -> String {
        signal(&self.child, Signal::INT);
        let status = end_of(&mut self.child, "the end of the copy").await;
        assert!(status.success(), "{}{}", self.read("out"), self.read("err"));
        let (output, progress) = (self.read("out"), self.read("err"));
        let was_verified = output.contains("The clusters match");
        assert_eq!(progress.contains("Verifying the copy"), was_verified, "{progress}");
        output
    }
}

async fn fill(client: &mut Client, prefix: &str, count: usize) {
    for chunk in (0..count).collect::<Vec<_>>().chunks(128) {
        let put = |at: &usize| TxnOp::put(format!("{prefix}{at:06}"), format!("value {at}"), None);
        client.txn(Txn::new().and_then(chunk.iter().map(put).collect::<Vec<_>>())).await.unwrap();
    }
}

/// A writer puts, overwrites and deletes keys throughout the copy. One lease stays alive only
/// because its owner renews it at the source.
#[test]
fn a_live_cluster_is_imported_and_kept_in_sync() {
    let _alone = alone();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        let mut client = from.client().await;
        fill(&mut client, "old/", 5000).await;
        for line in ["user add root:r", "user add ann:a", "role add app", "user grant-role ann app"]
        {
            from.says(line);
        }
        from.says("role grant-permission app readwrite old/ --prefix");
        let short = client.lease_grant(5, None).await.unwrap().id();
        let long = client.lease_grant(600, None).await.unwrap().id();
        let unused = client.lease_grant(700, None).await.unwrap().id();
        for (key, lease) in [("short", short), ("long", long)] {
            client.put(key, "v", Some(PutOptions::new().with_lease(lease))).await.unwrap();
        }

        let (at, id) = (from.endpoint(), format!("{short:x}"));
        let owner = Running::start(&["lease", "keep-alive", &id, "--endpoints", &at]);
        let mut writer = from.client().await;
        let writing = tokio::task::spawn_local(async move {
            for round in 0..usize::MAX {
                let key = |at: usize| format!("old/{:06}", (round * 7 + at) % 5000);
                let replace = TxnOp::put(key(0), format!("new {round}"), None);
                let add = TxnOp::put(format!("new/{round}"), "v", None);
                let txn = Txn::new().and_then([replace, add, TxnOp::delete(key(3), None)]);
                writer.txn(txn).await.unwrap();
                if 20 < round && round % 50 == 0 {
                    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                }
            }
        });
        let import = Running::import(&from, &to, &[]);
        import.until_following().await;
        // Long enough for the short lease to expire at the destination unless it is renewed there.
        let renewals = || owner.read("out").lines().count();
        let before = renewals();
        until("the lease is renewed", async || (before + 4 < renewals()).then_some(())).await;
        assert_eq!(
            to.says("get short --consistency=s"),
            "short\nv\n",
            "the lease has expired at the destination"
        );
        writing.abort();
        let told = import.change_over().await;
        assert!(told.starts_with("The clusters match: "), "{told}");
        assert!(told.contains(" and 3 leases at revision "), "{told}");
        assert!(told.ends_with("All revisions were preserved.\n"), "{told}");
        let (theirs, ours) = (from.content_with_revisions(), to.content_with_revisions());
        assert!(theirs == ours && 10_000 < ours.len(), "{}, {}", theirs.len(), ours.len());
        assert!(!ours.contains("kontiki-import"));
        for (lease, ttl) in [(short, 5), (long, 600), (unused, 700)] {
            let told = to.says(&format!("lease timetolive {lease:x}"));
            assert!(told.contains(&format!("granted with TTL({ttl}s)")), "{told}");
        }
        assert_eq!(to.says("user get ann"), from.says("user get ann"));
        assert_eq!(to.says("role get app"), from.says("role get app"));
        assert_eq!(to.says("auth enable"), "Authentication Enabled\n");
        for user in ["root:r", "ann:a"] {
            assert_eq!(to.says(&format!("put old/x y --user {user}")), "OK\n");
        }
    });
}

#[test]
fn an_import_resumes_after_a_kill_and_after_a_compaction() {
    resumes_and_survives_compaction(Revisions::New, "1 of 2999 keys were copied, 1 deleted");
}

#[test]
fn an_import_with_revisions_resumes_and_survives_compaction() {
    resumes_and_survives_compaction(Revisions::Preserved, "Resuming the import at revision");
}

fn resumes_and_survives_compaction(revisions: Revisions, resumed: &str) {
    let _shared = shared();
    run(async {
        let dir = directory();
        let mut from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        let flags = revisions.prepare(&to);
        for line in ["user add gone:g", "role add gone"] {
            from.says(line);
        }
        to.says("user add local:l");
        fill(&mut from.client().await, "k/", 3000).await;
        let mut import = Running::import(&from, &to, flags);
        import.until_following().await;
        let second = to.says(&format!("import --once --from {}", from.endpoint()));
        assert!(second.contains("another import into the destination is in progress"), "{second}");
        import.child.kill().unwrap();
        import.child.wait().unwrap();
        for line in ["user delete gone", "role delete gone", "del k/000007"] {
            from.says(line);
        }
        from.says("put k/000008 other");

        // The same command resumes the import. An import from another source is rejected.
        let third = Server::start(dir.path().join("third"), &[]).await;
        let refused = Running::import(&third, &to, &["--once"]);
        until("the request is rejected", async || {
            refused.read("err").contains("an unfinished import of another cluster").then_some(())
        })
        .await;
        let import = Running::import(&from, &to, &[]);
        import.until_following().await;
        assert!(import.read("err").contains(resumed), "{}", import.read("err"));

        // Writes made while the import is suspended are compacted before it requests them.
        signal(&import.child, Signal::STOP);
        from.restart().await;
        from.says("del k/000009");
        from.says("put last 1");
        let revision = from.says("get last -w fields");
        let revision = revision.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
        assert!(from.says(&format!("compact {}", revision.unwrap())).starts_with("compacted"));
        signal(&import.child, Signal::CONT);
        // A key can arrive before the copy is complete, and Ctrl-C would then interrupt it.
        until("the import has copied the keys again", async || {
            let progress = import.read("err");
            let (_, after) = progress.split_once("compacted required history; copying again")?;
            after.contains("Following the source").then_some(())
        })
        .await;
        assert_eq!(to.says("get last --consistency=s"), "last\n1\n");
        // If no request was in flight at the restart, the import does not notice it.
        let progress = import.read("err");
        let was_disconnected = progress.contains("the source: ");
        assert_eq!(progress.contains("the source: reconnected"), was_disconnected, "{progress}");
        let told = import.change_over().await;
        assert!(told.starts_with("The clusters match: 2999 keys"), "{told}");
        assert_eq!(from.content(), to.content());
        let are_equal = from.content_with_revisions() == to.content_with_revisions();
        assert_eq!(are_equal, revisions == Revisions::Preserved);
        assert_eq!([to.says("user list"), to.says("role list")], ["local\n", ""]);
    });
}

#[test]
fn existing_keys_are_not_replaced_without_the_overwrite_flag() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        for line in ["put app/1 a", "put other b"] {
            from.says(line);
        }
        to.says("put mine c");
        let import =
            |line: &str| to.says(&format!("import --from {} --once {line}", from.endpoint()));
        let refused = import("--prefix=");
        assert!(refused.contains("already has 1 keys, so nothing was changed"), "{refused}");
        let told = import("--prefix app/");
        assert!(told.contains("The clusters match: 1 keys"), "{told}");
        assert_eq!(to.says("get --prefix --print-value-only "), "a\nc\n");
        assert!(import("--prefix app/").contains("already has 1 keys under app/"));
        assert!(import("--overwrite").contains("The clusters match: 2 keys"));
        to.says("put lone/1 d");
        let refused = import("--overwrite --prefix lone/");
        assert!(refused.contains("the source has no keys under lone/ but"), "{refused}");
        assert_eq!(to.says("del lone/1"), "1\n");
        assert_eq!(to.content(), from.content());

        let same = to.says(&format!("import --overwrite --from {}", to.endpoint()));
        assert!(same.contains("refer to the same cluster"), "{same}");
        assert_eq!(to.content(), from.content());
    });
}

#[test]
fn an_import_supports_tls_and_authentication() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &["--auto-tls"]).await;
        let to = Server::start(dir.path().join("to"), &["--auto-tls"]).await;
        for server in [&from, &to] {
            assert_eq!(server.says("user add root:r"), "User root created\n");
        }
        from.says("put a 1");
        for server in [&from, &to] {
            assert_eq!(server.says("auth enable"), "Authentication Enabled\n");
        }
        let flags = format!("import --once --from {} --from-cacert {}", from.endpoint(), from.ca());
        let nobody = to.says(&format!("{flags} --user root:r"));
        assert!(nobody.contains("the source: ") && nobody.contains("pass --from-user"), "{nobody}");
        let nobody = to.says(&format!("{flags} --from-user root:r"));
        assert!(nobody.contains("the destination: ") && nobody.contains("pass --user"), "{nobody}");
        // Scripts for earlier releases pass --keep-auth.
        let told = to.says(&format!("{flags} --from-user root:r --user root:r --keep-auth"));
        assert!(told.contains("The clusters match: 1 keys"), "{told}");
        assert_eq!(to.says("get a --user root:r"), "a\n1\n");
        assert!(to.says("get a").contains("pass --user"));
    });
}

#[test]
fn a_partial_import_does_not_expose_protected_keys() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        for line in ["put a/secret 1", "put b/secret 2", "user add root:r", "auth enable"] {
            from.says(line);
        }
        let import = |flags| {
            to.says(&format!("import --once --from {} --from-user root:r {flags}", from.endpoint()))
        };
        let refused = import("--prefix a/");
        assert!(refused.contains("enable authentication at the destination"), "{refused}");
        assert_eq!(to.says("get --prefix a/"), "");

        let allowed = import("--prefix b/ --allow-open-destination");
        assert!(allowed.contains("The clusters match: 1 keys"), "{allowed}");
        for line in ["user add root:t", "auth enable"] {
            to.says(line);
        }
        let protected = import("--prefix a/ --user root:t");
        assert!(protected.contains("The clusters match: 1 keys"), "{protected}");
    });
}

/// Proxies requests to the server at `behind`, except for one method that it reports as unknown, as
/// etcd 3.4 does for `AuthStatus`. Returns the proxy's port.
async fn without(method: &'static str, behind: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let pass = move |incoming: TcpStream| async move {
        let stream = TokioIo::new(TcpStream::connect(("127.0.0.1", behind)).await?);
        let (server, connection) = client::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        let answer = service::service_fn(move |request: Request<Incoming>| {
            let mut server = server.clone();
            async move {
                if request.uri().path() == method {
                    let unknown = Response::builder().header("content-type", "application/grpc");
                    let unknown = unknown.header("grpc-status", "12");
                    return Ok(unknown.body(Either::Left(Empty::new())).unwrap());
                }
                server.send_request(request).await.map(|answer| answer.map(Either::Right))
            }
        });
        let server = server::Builder::new(TokioExecutor::new());
        server.serve_connection(TokioIo::new(incoming), answer).await?;
        Ok::<_, Box<dyn Error>>(())
    };
    tokio::task::spawn_local(async move {
        while let Ok((incoming, _)) = listener.accept().await {
            // The client reports a failed connection.
            tokio::task::spawn_local(async move { drop(pass(incoming).await) });
        }
    });
    port
}

#[test]
fn an_import_from_an_older_source_supports_authentication() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        for line in ["user add root:r", "auth enable"] {
            from.says(line);
        }
        let older = without("/etcdserverpb.Auth/AuthStatus", from.ports[0]).await;
        let (older, at) = (format!("127.0.0.1:{older}"), to.endpoint());
        let args = ["import", "--once", "--from", &older, "--from-user=root:r", "--endpoints", &at];
        let mut import = Running::start(&args);
        let status = end_of(&mut import.child, "the end of the import").await;
        assert!(status.success(), "{}", import.read("err"));
        let told = import.read("out");
        assert!(told.contains("Authentication is enabled at the destination"), "{told}");

        // Without authentication, the imported root user can be replaced once.
        for line in [
            "auth disable --user root:r",
            "user add root:new",
            "auth enable",
            "auth disable --user root:new",
        ] {
            let told = to.says(line);
            assert!(!told.contains("Error"), "{line}: {told}");
        }
        assert!(to.says("user add root:again").contains("already exists"));
    });
}

#[test]
fn a_mirror_replicates_writes() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        for line in ["put app/1 a", "put app/2 b", "put other c"] {
            from.says(line);
        }
        to.says("put mine d");
        let (source, destination) = (from.endpoint(), to.endpoint());
        let args = ["make-mirror", &destination, "--endpoints", &source];
        let mirror =
            Running::start(&[&args[..], &["--prefix=app/", "--dest-prefix=copy/"]].concat());
        until("the key is copied", async || (to.says("get copy/2") == "copy/2\nb\n").then_some(()))
            .await;
        from.says("del app/1");
        from.says("put app/3 e");
        until("the write is mirrored", async || {
            (to.says("get copy/3") == "copy/3\ne\n").then_some(())
        })
        .await;
        assert_eq!(to.says("get --prefix --print-value-only "), "b\ne\nd\n");
        assert_eq!(mirror.change_over().await, "4\n");

        let itself = Running::start(&["make-mirror", &source, "--endpoints", &source]);
        until("the request is rejected", async || {
            itself.read("err").contains("refer to the same cluster").then_some(())
        })
        .await;
        assert_eq!(from.says("get --prefix --print-value-only "), "b\ne\nc\n");
    });
}

#[test]
fn a_watcher_resumes_at_the_destination() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        let mut client = from.client().await;
        fill(&mut client, "k/", 9000).await;
        let start = client.delete("k/000001", None).await.unwrap().header().unwrap().revision();
        let import = Running::import(&from, &to, &["--require-revisions"]);
        import.until_following().await;
        assert!(to.says("put a b").contains("an import is in progress"));
        assert_eq!(from.says("put k/000002 again"), "OK\n");
        // One revision that needs several requests.
        assert_eq!(from.says("del k/ --prefix"), "8999\n");
        from.says("put last 1");
        import.change_over().await;

        let events = async |server: &Server, start| {
            let options = WatchOptions::new().with_all_keys().with_start_revision(start);
            let mut watch = server.client().await.watch("", Some(options)).await.unwrap();
            let mut events = Vec::new();
            while events.len() < 9002 {
                let response = watch.message().await.unwrap().unwrap();
                if response.canceled() {
                    return Err(response.compact_revision());
                }
                events.extend(response.events().iter().map(|event| format!("{event:?}")));
            }
            Ok(events)
        };
        assert!(events(&to, start).await.unwrap() == events(&from, start).await.unwrap());
        assert_eq!(events(&to, start - 1).await, Err(start));
    });
}

/// Deletes all keys and puts `config` in one revision, which it returns.
async fn replace_all(client: &mut Client, value: &str, deletes_again: bool) -> i64 {
    let delete = TxnOp::delete("", Some(DeleteOptions::new().with_all_keys()));
    let mut ops = vec![delete.clone(), TxnOp::put("config", value, None)];
    ops.extend(deletes_again.then_some(delete));
    client.txn(Txn::new().and_then(ops)).await.unwrap().header().unwrap().revision()
}

/// The events from revision `first` through `last`.
async fn history(server: &Server, first: i64, last: i64) -> Vec<String> {
    let options = WatchOptions::new().with_all_keys().with_start_revision(first);
    let mut watch = server.client().await.watch("", Some(options)).await.unwrap();
    let (mut events, mut revision) = (Vec::new(), 0);
    while revision < last {
        let response = watch.message().await.unwrap().unwrap();
        assert!(!response.canceled(), "{response:?}");
        for event in response.events() {
            revision = event.kv().unwrap().mod_revision();
            events.push(format!("{event:?}"));
        }
    }
    events
}

#[test]
fn a_put_after_a_deletion_in_the_same_revision_is_imported() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        let mut client = from.client().await;
        client.put("config", "1", None).await.unwrap();
        // The initial copy ends at such a revision, and the resumed import receives it again.
        replace_all(&mut client, "2", false).await;
        Running::import(&from, &to, &["--require-revisions"]).until_following().await;
        let import = Running::import(&from, &to, &["--require-revisions"]);
        import.until_following().await;
        let first = replace_all(&mut client, "3", false).await;
        replace_all(&mut client, "4", true).await;
        let last = client.put("config", "5", None).await.unwrap().header().unwrap().revision();
        import.change_over().await;
        assert_eq!(history(&to, first, last).await, history(&from, first, last).await);
    });
}

#[test]
fn an_aborted_import_releases_the_destination() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        let mut import = Running::import(&from, &to, &[]);
        import.until_following().await;
        assert!(to.says("import --abort").starts_with("The import was aborted"));
        assert_eq!(to.says("put mine 1"), "OK\n");
        from.says("put theirs 1");
        assert!(!end_of(&mut import.child, "the import").await.success());
        assert!(import.read("err").contains("this one was aborted"), "{}", import.read("err"));
        let line = format!("import --overwrite --require-revisions --from {}", from.endpoint());
        assert!(to.says(&line).contains("cannot preserve revisions"));
        assert_eq!(to.says("get --prefix "), "mine\n1\n");
    });
}

/// Locks rank their holder and waiters by create revision.
#[test]
fn new_revisions_keep_the_order_of_creation() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        for line in ["put q/c 1", "put q/a 1", "put q/b 1", "put q/c 2"] {
            from.says(line);
        }
        for line in ["put q/a 1", "put q/b 1", "put q/c 2"] {
            to.says(line);
        }
        let import = Running::import(&from, &to, &["--prefix=q/", "--overwrite"]);
        import.until_following().await;
        signal(&import.child, Signal::STOP);
        let mut client = from.client().await;
        for key in ["q/f", "q/e", "q/d"] {
            client.put(key, "1", None).await.unwrap();
        }
        signal(&import.child, Signal::CONT);
        import.change_over().await;
        let mut client = to.client().await;
        let mut created = Vec::new();
        for key in ["q/c", "q/a", "q/b", "q/f", "q/e", "q/d"] {
            created.push(client.get(key, None).await.unwrap().kvs()[0].create_revision());
        }
        assert!(created.is_sorted_by(|a, b| a < b), "{created:?}");
    });
}
