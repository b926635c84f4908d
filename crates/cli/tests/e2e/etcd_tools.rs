//! The behavior that scripts expect of `etcdctl` and `etcdutl`, and `preflight` on etcd's
//! deployment files.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::process::CommandExt as _,
    process::{Command, Stdio},
};

use rustix::process::Signal;

use crate::servers::{Servers, binary, directory, end_of, free_ports, run, shared, signal, until};

fn tool(name: &str, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.arg0(name).args(line.split_whitespace()).stdin(Stdio::null());
    command
}

/// The exit code, and stdout followed by stderr.
fn outcome(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn expect(command: &mut Command, code: i32, text: &str) {
    let (actual, output) = outcome(command);
    assert!(actual == Some(code) && output.contains(text), "{command:?}: {actual:?}: {output}");
}

#[test]
fn etcdctl_accepts_cobras_syntax_and_prints_what_scripts_match() {
    let _shared = shared();
    run(async {
        let servers = Servers::three().await;
        let at = servers.endpoint(0);
        for (name, line, code, text) in [
            ("etcdctl", "put a 1", 0, "OK"),
            ("etcdctl", "--consistency S --limit 0x1 get a -w JSON", 0, r#""count":1"#),
            ("etcdctl", "ro add r --dial-timeout=0 --cacert=", 0, "Role r created"),
            ("kontiki", "role --prefix grant-permission r READWRITE a", 0, "Role r updated"),
            ("etcdctl", "user add u --interactive=false", 0, "the password of u is empty"),
            ("etcdctl", "user add v", 1, "must not be empty"),
            ("kontiki", "user add v --interactive=false", 1, "must not be empty"),
            ("kontiki", "user add v: --allow-empty-password", 0, "User v created"),
            ("etcdctl", "lock l false", 1, "Error: exit status 1"),
            ("etcdctl", "member remove 1", 1, "etcdserver: member not found"),
            ("etcdctl", "put a 2", 0, "OK"),
            ("etcdctl", "compact 3", 0, "compacted"),
            ("etcdctl", "watch a --rev 1", 1, "watch is canceled by the server"),
            ("etcdctl", "watch a --rev 1 -w json", 1, r#""Canceled":true"#),
            ("etcdctl", "watch", 2, "a key to watch is required"),
        ] {
            expect(&mut tool(name, &format!("--endpoints {at} {line}")), code, text);
        }

        let follower = (servers.leader().await + 1) % 3;
        let (at, name) = (servers.endpoint(follower), servers.name(follower));
        let line = format!("--endpoints {at} move-leader {name}");
        let error = "no leader endpoint given at [";
        expect(&mut tool("etcdctl", &line), 1, error);
        expect(tool("kontiki", &line).arg("--endpoints-only"), 1, error);
        expect(&mut tool("kontiki", &line), 0, "Leadership transferred");

        // etcd's own etcdctl prints "added as learner" if the response has this field.
        let port = free_ports(1)[0];
        let line = format!("--endpoints {at} member add n --peer-urls http://127.0.0.1:{port}");
        let added = until("the member is added", async || {
            let (code, output) = outcome(tool("etcdctl", &line).arg("-wjson"));
            (code == Some(0)).then_some(output)
        })
        .await;
        assert!(!added.contains("isLearner"), "{added}");
        for line in
            (0..3).flat_map(|it| servers.log(it).lines().map(str::to_owned).collect::<Vec<_>>())
        {
            assert!(line.matches(r#""level":"#).count() <= 1, "{line}");
        }
    });
}

#[test]
fn etcdctl_waits_for_a_server_and_reports_interruptions() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        let at = servers.endpoint(0);
        let etcdctl = |line: &str| tool("etcdctl", &format!("--endpoints {at} {line}"));
        expect(&mut etcdctl("get a --command-timeout 10ms"), 1, "Error: context deadline exceeded");

        let mut list = etcdctl("member list --consistency s --command-timeout 5m --debug");
        let mut list = list.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut attempts = BufReader::new(list.stderr.take().unwrap()).lines();
        assert!(attempts.nth(1).unwrap().unwrap().contains("cannot reach"));
        servers.start_all().await;
        assert!(attempts.any(|line| line.unwrap().ends_with("connected")));
        end_of(&mut list, "member list").await;

        expect(&mut etcdctl("put a 1"), 0, "OK");
        let mut watch = etcdctl("watch -i");
        watch.env("ETCDCTL_WATCH_KEY", "a").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut watch = watch.spawn().unwrap();
        watch.stdin.take().unwrap().write_all(b"watch --rev 1\n").unwrap();
        let events = BufReader::new(watch.stdout.take().unwrap()).lines().take(3);
        assert_eq!(events.map(Result::unwrap).collect::<Vec<_>>(), ["PUT", "a", "1"]);
        signal(&watch, Signal::KILL);
        end_of(&mut watch, "watch").await;

        let mut locks = Vec::new();
        for count in ["1\n", "2\n"] {
            let mut lock = etcdctl("lock l");
            locks.push(lock.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
            let keys = || outcome(&mut etcdctl("get l/ --prefix --count-only")).1;
            until("the lock is requested", async || (keys() == count).then_some(())).await;
        }
        let errors = locks.into_iter().rev().map(|lock| {
            signal(&lock, Signal::INT);
            lock.wait_with_output().unwrap().stderr
        });
        assert_eq!(errors.collect::<Vec<_>>()[0], b"Error: context canceled\n");
    });
}

#[test]
fn membership_changes_are_rejected_during_the_delay_after_a_start() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        servers.set_env(0, "KONTIKI_MEMBERSHIP_CHANGE_DELAY", "1h".to_owned());
        servers.start_all().await;
        let at = |index, line: &str| {
            tool("kontiki", &format!("--endpoints {} members {line}", servers.endpoint(index)))
        };
        let add = format!("add n --learner --peer-urls http://127.0.0.1:{}", free_ports(1)[0]);
        for line in [&add, &format!("remove {}", servers.name(2))] {
            expect(&mut at(0, line), 1, "etcdserver: unhealthy cluster");
        }
        let added = until("another member accepts the change", async || {
            let (code, output) = outcome(&mut at(1, &add));
            (code == Some(0)).then_some(output)
        });
        let id = added.await.split_whitespace().nth(1).unwrap().to_owned();
        until("the learner is removed", async || {
            (outcome(&mut at(0, &format!("remove {id}"))).0 == Some(0)).then_some(())
        })
        .await;
    });
}

#[test]
fn completion_scripts_offer_the_commands_of_each_name() {
    for (name, offered, omitted) in [
        ("kontiki", "preflight", "internal-"),
        ("etcdctl", "member", "preflight"),
        ("etcdutl", "hashkv", "member"),
    ] {
        for shell in ["zsh", "fish", "powershell"] {
            expect(&mut tool(name, &format!("completion {shell}")), 0, offered);
        }
        let (_, script) = outcome(&mut tool(name, "completion bash"));
        let dir = directory();
        let complete = format!(
            "COMP_WORDS=({name} ''); COMP_CWORD=1; _{name} {name} '' {name}; echo \"${{COMPREPLY[@]}}\""
        );
        fs::write(dir.path().join("script"), script + &complete).unwrap();
        let (_, words) = outcome(Command::new("bash").arg(dir.path().join("script")));
        assert!(words.contains(offered) && !words.contains(omitted), "{name}: {words}");
    }
}

#[test]
fn preflight_reports_what_it_cannot_check() {
    let dir = directory();
    let pod = |command: &str| format!("spec: {{containers: [{{command: [{command}]}}]}}");
    let urls = "etcd, '--listen-peer-urls=http://$(IP):1', --initial-cluster=n=http://127.0.0.1:1";
    for (flag, text, code, expected) in [
        ("--env-file", "# etcd\rDAEMON_ARGS=--bogus\r".to_owned(), 1, "rejected: --bogus"),
        ("--env-file", "# etcd\n".to_owned(), 0, "warning: file contains no settings"),
        ("-- --config-file", String::new(), 0, "warning: file contains no settings"),
        ("-- --config-file", "x: &x {max-txn-ops: 1}\n<<: *x\n---\n".to_owned(), 0, "setting x"),
        ("-- --config-file", "heartbeat-interval: 0310".to_owned(), 0, "0 rejected"),
        ("--manifest", pod(urls), 0, "--initial-cluster was not checked; set the variable IP"),
        ("--manifest", pod("sh, -c, etcd"), 2, "the container runs sh"),
    ] {
        fs::write(dir.path().join("file"), text).unwrap();
        let mut preflight = tool("kontiki", &format!("preflight {flag} file"));
        expect(preflight.current_dir(dir.path()), code, expected);
    }
}

#[test]
fn a_server_that_cannot_start_logs_no_fatal_line() {
    let dir = directory();
    fs::write(dir.path().join("file"), "").unwrap();
    let [client, peer] = free_ports(2)[..] else { unreachable!() };
    let line = format!(
        "--data-dir file --listen-client-urls http://127.0.0.1:{client} --listen-peer-urls \
         http://127.0.0.1:{peer}"
    );
    let (code, output) = outcome(tool("etcd", &line).current_dir(dir.path()));
    assert!(code != Some(0) && !output.is_empty(), "{output}");
    assert!(!output.contains(r#""level":"fatal""#), "{output}");
}
