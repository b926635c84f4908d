//! Long-running commands log in again when their token expires.

use std::{
    fs,
    io::{self, Write as _},
    process::{Command, Stdio},
    sync::mpsc,
};

use kontiki_server::proto::etcdserverpb as pb;

use super::{client::Api, enable_auth};
use crate::{
    servers::{Process, Servers, WAIT_LIMIT, binary, end_of, run, shared, until},
    shim::WallClock,
};

const APP: &str = "--user=app:app";

/// One member that issues JWTs.
struct Fixture {
    servers: Servers,
    clock: WallClock,
    root: Api,
}

impl Fixture {
    async fn start() -> Self {
        let mut servers = Servers::unstarted_with(1);
        let key = servers.dir.path().join("jwt.key");
        fs::write(&key, "the shared secret of these tests").unwrap();
        servers.set_flag(&format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display()));
        let clock = WallClock::of(&mut servers, 0);
        servers.start_all().await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        Self { servers, clock, root }
    }

    async fn expire_tokens(&mut self) {
        self.clock.set(3600);
        assert_eq!(self.root.count("app/", false).await.unwrap_err(), "invalid auth token");
        self.root = self.root.login("root", "root").await.unwrap();
    }

    fn spawn(&self, args: &[&str]) -> Client {
        let mut command = Command::new(binary());
        command.args(args).args(["--dial-timeout=30s", "--command-timeout=30s"]);
        command.env("KONTIKI_ENDPOINTS", self.servers.endpoint(0));
        let mut process = Process::piped(command.stdin(Stdio::piped()).stderr(Stdio::piped()));
        let (sender, lines) = mpsc::channel();
        process.forward(&sender, Some);
        Client { process, lines }
    }

    /// Starts a contender for `app/job`, and lets it win only after its token has expired.
    async fn win_late(&mut self, args: &[&str]) -> Client {
        self.root.put("app/job/holder", "").await.unwrap();
        // No renewal is due, which would also log in again.
        let contender = self.spawn(&[args, &["--ttl=600"]].concat());
        let is_queued = async || (self.root.count("app/job/", false).await == Ok(2)).then_some(());
        until("the contender is queued", is_queued).await;
        self.expire_tokens().await;
        let release = pb::DeleteRangeRequest { key: "app/job/holder".into(), ..Default::default() };
        self.root.call::<()>("KV/DeleteRange", release).await.unwrap();
        contender
    }
}

struct Client {
    process: Process,
    lines: mpsc::Receiver<String>,
}

impl Client {
    fn wait_for_line(&mut self, prefix: &str) {
        while let Ok(line) = self.lines.recv_timeout(WAIT_LIMIT) {
            if line.starts_with(prefix) {
                return;
            }
        }
        drop(self.process.kill());
        panic!("no line starts with {prefix}: {}", self.stderr());
    }

    fn enter(&mut self, line: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    fn stderr(&mut self) -> String {
        io::read_to_string(self.process.stderr.take().unwrap()).unwrap()
    }

    async fn assert_fails(&mut self, cause: &str) {
        assert_eq!(end_of(&mut self.process, "the client exits").await.code(), Some(1));
        let stderr = self.stderr();
        assert!(stderr.contains(cause), "{stderr}");
    }
}

fn with_fixture(test: impl AsyncFnOnce(Fixture)) {
    let _shared = shared();
    run(async { test(Fixture::start().await).await });
}

#[test]
fn a_lock_is_acquired_after_the_token_has_expired() {
    with_fixture(async |mut fixture| {
        fixture.win_late(&["lock", "app/job", APP]).await.wait_for_line("app/job/");
    });
}

#[test]
fn an_election_is_won_after_the_token_has_expired() {
    with_fixture(async |mut fixture| {
        fixture.win_late(&["elect", "app/job", "winner", APP]).await.wait_for_line("winner");
    });
}

#[test]
fn an_interactive_watch_accepts_watchers_after_the_token_has_expired() {
    with_fixture(async |mut fixture| {
        fixture.root.put("app/a", "first").await.unwrap();
        fixture.root.put("app/b", "second").await.unwrap();
        let mut watch = fixture.spawn(&["watch", "--interactive", APP]);
        watch.enter("watch app/a --rev=1");
        watch.wait_for_line("first");
        fixture.expire_tokens().await;
        watch.enter("watch app/b --rev=1");
        watch.wait_for_line("second");
        fixture.root.put("app/a", "third").await.unwrap();
        watch.wait_for_line("third");
    });
}

#[test]
fn observers_log_in_again_until_their_password_is_wrong() {
    with_fixture(async |fixture| {
        let key = "app/job/holder";
        fixture.root.put(key, "first").await.unwrap();
        let mut observers = [
            fixture.spawn(&["watch", key, "--rev=1", APP]),
            fixture.spawn(&["elect", "app/job", "--listen", APP]),
        ];
        observers.iter_mut().for_each(|observer| observer.wait_for_line("first"));
        // Setting a password invalidates the user's tokens.
        fixture.root.set_password("app", "app").await.unwrap();
        fixture.root.put(key, "second").await.unwrap();
        observers.iter_mut().for_each(|observer| observer.wait_for_line("second"));
        fixture.root.set_password("app", "changed").await.unwrap();
        for observer in &mut observers {
            observer.assert_fails("authentication failed").await;
        }
    });
}

#[test]
fn a_token_from_the_command_line_is_not_retried() {
    with_fixture(async |mut fixture| {
        let token = fixture.root.login("app", "app").await.unwrap().token;
        let mut contender =
            fixture.win_late(&["lock", "app/job", "--auth-jwt-token", &token]).await;
        contender.assert_fails("invalid auth token").await;
    });
}
