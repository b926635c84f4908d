//! How many failures a cluster tolerates: `safe-to-stop`, the table of `status`, and the metrics.

use std::{
    os::unix::fs::symlink,
    process::Stdio,
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    process::Command,
};

use crate::{
    failing_disk::FailingDisk,
    raw,
    servers::{Links, Servers, assert_within, binary, run, shared, until},
};

const WITNESS: usize = 2;

const SAFE: i32 = 0;
const UNKNOWN: i32 = 1;
const UNSAFE: i32 = 4;

/// The exit code of a command, and its stdout followed by its stderr.
#[derive(Debug)]
struct Outcome {
    code: i32,
    text: String,
}

impl Outcome {
    /// It does not block the thread, which also runs the proxies.
    async fn of(command: &mut Command, endpoint: &str) -> Self {
        let command = command.env("KONTIKI_ENDPOINTS", endpoint).stdin(Stdio::null());
        let output = command.output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        Self { code: output.status.code().unwrap(), text: text.replace('\r', "") }
    }

    fn is(&self, code: i32, part: &str) -> bool {
        self.code == code && self.text.contains(part)
    }
}

async fn piped(endpoint: &str, line: &str) -> Outcome {
    Outcome::of(Command::new(binary()).args(line.split(' ')), endpoint).await
}

/// Runs a command with a pseudoterminal as its stdout.
async fn on_terminal(program: &str, endpoint: &str, line: &str) -> Outcome {
    let line = format!("{} {line}", shlex::try_quote(program).unwrap());
    Outcome::of(Command::new("script").args(["-qec", &line, "/dev/null"]), endpoint).await
}

/// Repeats a command until it has this result. A busy machine can delay the members' reports.
async fn until_result(endpoint: &str, line: &str, code: i32, part: &str) {
    let mut last = String::new();
    until(&format!("`{line}` to exit with {code} and `{part}`"), async || {
        let outcome = piped(endpoint, line).await;
        if outcome.text != last {
            eprintln!("{line}: {outcome:?}");
            last.clone_from(&outcome.text);
        }
        outcome.is(code, part).then_some(())
    })
    .await;
}

async fn until_table(endpoint: &str, code: i32, part: &str) -> String {
    let mut last = String::new();
    until(&format!("a table with `{part}`"), async || {
        let outcome = on_terminal(binary(), endpoint, "status --cluster").await;
        if outcome.text != last {
            eprintln!("{}", outcome.text);
            last.clone_from(&outcome.text);
        }
        outcome.is(code, part).then_some(outcome.text)
    })
    .await
}

/// Waits for a sample of the metric whose line contains `part`.
async fn until_sample(endpoint: &str, name: &str, part: &str) {
    until(&format!("{name} with `{part}`"), async || {
        let page = raw::get(endpoint, "/metrics");
        let mut samples = page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        samples.any(|line| line.contains(part)).then_some(())
    })
    .await;
}

/// Waits until `/readyz` and `/health` both pass, or both name a hung disk.
async fn until_probes(endpoint: &str, is_healthy: bool) {
    for path in ["/readyz", "/health"] {
        let part = if is_healthy { " 200 OK" } else { "does not complete writes" };
        let matches = async || raw::get(endpoint, path).contains(part).then_some(());
        until(&format!("{path} with `{part}`"), matches).await;
    }
}

/// Returns the first line of the web UI's status stream.
async fn web_status(endpoint: &str) -> serde_json::Value {
    let mut stream = TcpStream::connect(endpoint).await.unwrap();
    stream.write_all(b"GET /page/status HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    loop {
        let line = lines.next_line().await.unwrap().unwrap();
        if line.starts_with('{') {
            return serde_json::from_str(&line).unwrap();
        }
    }
}

/// Starts the data nodes `n1` and `n2`, and the witness `n3`.
async fn start_with_witness(servers: &mut Servers) {
    servers.become_joiner(WITNESS);
    (0..WITNESS).for_each(|index| servers.start(index));
    servers.until_ready(0).await;
    let data = servers.endpoint(0);
    let add = format!("members add n3 --witness --peer-urls {}", servers.peer_url(WITNESS));
    until_result(&data, &add, 0, "serve --witness").await;
    servers.set_env(WITNESS, "KONTIKI_WITNESS", "true".into());
    servers.start(WITNESS);
    until_result(&data, "status --cluster", 0, "witness n3").await;
    until_result(&data, "move-leader n1", 0, "").await;
}

#[test]
fn a_broken_link_to_the_witness_is_reported_although_all_probes_pass() {
    let _shared = shared();
    run(Box::pin(async {
        let links = Links::default();
        let mut servers = Servers::unstarted_behind(&links).await;
        // The documented time limit is for the default timeout.
        servers.set_flag("--election-timeout=1000");
        start_with_witness(&mut servers).await;
        let leader = servers.endpoint(0);
        let witness = servers.endpoint(WITNESS);
        for endpoint in [&leader, &witness] {
            until_sample(endpoint, "kontiki_tolerated_failures", "} 1").await;
        }

        links.cut(1, WITNESS);
        let cut_at = Instant::now();
        for endpoint in [&leader, &witness] {
            until_sample(endpoint, "kontiki_tolerated_failures", "} 0").await;
        }
        assert_within(Duration::from_secs(5), cut_at.elapsed(), "reporting the link");
        // On a busy machine, the leader may have changed. Only a third member sees a `no_link`.
        until_result(&leader, "move-leader n1", 0, "").await;
        until_sample(&leader, "kontiki_limiting_member", "problem=\"no_link\"").await;
        until_sample(&witness, "kontiki_limiting_member", "member=\"n2\"").await;
        let table = until_table(&leader, 0, "cannot reach n3").await;
        let row = |name| table.lines().find(|line| line.starts_with(name)).unwrap();
        assert!(row("n2").ends_with("cannot reach n3") && row("n3").contains("witness"), "{table}");
        assert!(row("Failures tolerated: 0 of 1").contains("cannot reach"), "{table}");
        until("the web UI's status", async || {
            let health = &web_status(&leader).await["health"];
            (health["tolerated"] == 0 && health["limit"]["problem"] == "no_link").then_some(())
        })
        .await;
        // Neither of the two could take over without the other.
        for endpoint in [&leader, &servers.endpoint(1), &witness] {
            until_result(endpoint, "safe-to-stop n1", UNSAFE, "reach").await;
        }
        until_result(&leader, "safe-to-stop n2", SAFE, "safe to stop n2").await;
        until_result(&leader, "safe-to-stop n3", SAFE, "safe to stop n3").await;
        until_result(&leader, "status --cluster", 0, "witness n3").await;
        assert!(raw::get(&witness, "/readyz").ends_with("ok\n"));

        links.heal();
        let waited = piped(&witness, "safe-to-stop --wait 30s").await;
        assert!(waited.is(SAFE, "safe to stop any one member"), "{waited:?}");
    }));
}

#[test]
fn a_witness_reports_its_disk() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Servers::unstarted();
        servers.set_flag("--election-timeout=1000");
        let disk = FailingDisk::below(&mut servers, WITNESS);
        start_with_witness(&mut servers).await;
        let leader = servers.endpoint(0);
        until_sample(&servers.endpoint(WITNESS), "kontiki_witness_disk_free_bytes", "").await;
        until_sample(&leader, "kontiki_tolerated_failures", "} 1").await;

        // The cluster is idle, so only a probe touches the disk.
        disk.stall();
        let stalled_at = Instant::now();
        until_sample(&leader, "kontiki_limiting_member", "problem=\"disk_stalled\"").await;
        assert_within(Duration::from_secs(5), stalled_at.elapsed(), "reporting the disk");
        until_result(&leader, "safe-to-stop n2", UNSAFE, "n3 has a stalled disk").await;
        disk.heal();
        until_result(&leader, "safe-to-stop n2", SAFE, "").await;
    }));
}

#[test]
fn a_leader_with_a_slow_disk_is_named_and_stays_ready() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Servers::unstarted();
        servers.set_flag("--election-timeout=1000");
        let disk = FailingDisk::below(&mut servers, 0);
        (0..3).for_each(|index| servers.start(index));
        let slow = servers.endpoint(0);
        let other = servers.endpoint(1);
        until_result(&other, "put k v", 0, "").await;
        until_result(&slow, "move-leader n1", 0, "").await;
        disk.slow_down();
        until_table(&other, 0, "has a slow disk").await;
        until_sample(&other, "kontiki_slow_member", "member=\"n1\"").await;
        until_probes(&slow, true).await;
    }));
}

#[test]
fn a_member_whose_disk_hangs_fails_its_checks_and_is_the_only_one_that_can_be_removed() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Servers::unstarted();
        servers.set_flag("--election-timeout=2000");
        let disk = FailingDisk::below(&mut servers, 2);
        (0..3).for_each(|index| servers.start(index));
        let leader = servers.endpoint(0);
        let hung = servers.endpoint(2);
        until_result(&leader, "put k v", 0, "").await;
        until_result(&leader, "move-leader n1", 0, "").await;
        // A member that has not stored the new term sends nothing, so its check would only time out.
        until_result(&hung, "put k v", 0, "").await;
        for is_healthy in [false, true, false] {
            if is_healthy {
                disk.heal();
            } else {
                disk.stall();
            }
            until_probes(&hung, is_healthy).await;
            let (code, part) = if is_healthy { (0, "") } else { (1, "does not complete writes") };
            until_result(&hung, "endpoint health", code, part).await;
        }
        // A restart would not help.
        until("/livez to pass", async || raw::get(&hung, "/livez").ends_with("ok\n").then_some(()))
            .await;

        let cause = "unhealthy cluster: n3 has a stalled disk";
        until_result(&leader, "members remove n2", 1, cause).await;
        until_result(&leader, "members remove n3", 0, "").await;
        until_result(&leader, "put k v", 0, "").await;
        disk.heal();
    }));
}

#[test]
fn the_exit_code_distinguishes_safe_unsafe_and_unknown() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Servers::unstarted();
        servers.start_all().await;
        servers.command("user add root:secret").unwrap();
        servers.command("auth enable").unwrap();
        let endpoint = servers.endpoint(0);
        let check = async |arguments: &str, code, part| {
            let line = format!("safe-to-stop --user root:secret {arguments}");
            until_result(&endpoint, &line, code, part).await;
        };
        check("n2", SAFE, "It is safe to stop n2.").await;
        check("n2 -w json", SAFE, r#""tolerated_failures":1"#).await;
        // Waiting would not help with these two, so they end before the test's time limit.
        check("n9 --wait 1h", UNKNOWN, "member n9 not found").await;
        until_result(&endpoint, "safe-to-stop n2 --wait 1h", UNKNOWN, "pass --user").await;

        // The answer rests on new reports, so it is correct at once.
        until_result(&endpoint, "move-leader n1 --user root:secret", 0, "").await;
        servers.kill(2);
        let refused = piped(&endpoint, "safe-to-stop n2 --user root:secret").await;
        assert!(refused.is(UNSAFE, "n3 is unreachable"), "{refused:?}");
        check("--wait 600ms -w json", UNSAFE, r#""verdict":"unsafe""#).await;
        check("n3", SAFE, "It is safe to stop n3.").await;
        until_result(&servers.endpoint(2), "safe-to-stop n2", UNKNOWN, "cannot determine").await;

        servers.start(2);
        let waited = piped(&endpoint, "safe-to-stop n2 --user root:secret --wait 30s").await;
        assert_eq!(waited.code, SAFE, "{waited:?}");
    }));
}

#[test]
fn status_prints_a_table_only_on_a_terminal() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Servers::three().await;
        let endpoint = servers.endpoint(0);
        let table = until_table(&endpoint, 0, "Failures tolerated: 1 of 1").await;
        let lines: Vec<&str> = table.lines().collect();
        let heading: Vec<&str> = lines[0].split_whitespace().collect();
        assert_eq!(heading, ["NAME", "ID", "ROLE", "LAG", "DB", "SIZE", "PROBLEMS"]);
        for member in servers.command("members").unwrap().lines() {
            let fields: Vec<&str> = member.split(", ").collect();
            let row = lines.iter().find(|line| line.starts_with(fields[2])).unwrap();
            assert!(row.contains(fields[0]), "the ID of {member} in {table}");
        }
        assert_eq!([" leader ", " follower "].map(|it| table.matches(it).count()), [1, 2]);

        let etcdctl = servers.dir.path().join("etcdctl");
        symlink(binary(), &etcdctl).unwrap();
        let as_etcdctl = format!("status --cluster --endpoints {endpoint}");
        for released in [
            piped(&endpoint, "status --cluster").await,
            on_terminal(binary(), &endpoint, "status --cluster -w simple").await,
            on_terminal(binary(), &endpoint, "-w simple status --cluster").await,
            on_terminal(etcdctl.to_str().unwrap(), &endpoint, &as_etcdctl).await,
        ] {
            let fields: Vec<usize> =
                released.text.lines().map(|it| it.split(',').count()).collect();
            assert_eq!(fields, [16; 3], "{released:?}");
        }

        (1..3).for_each(|index| servers.kill(index));
        let table = until_table(&endpoint, 1, "knows no leader; cannot reach n2, n3").await;
        let (table, _errors) = table.split_once("Error: ").unwrap();
        assert!(table.contains("there is no usable quorum"), "{table}");
        assert!(table.lines().all(|line| line.chars().count() <= 100), "{table}");
    }));
}

#[test]
fn the_status_reports_a_leftover_member_while_the_cluster_stays_healthy() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Servers::three().await;
        until_result(&servers.endpoint(2), "safe-to-stop", SAFE, "").await;
        (0..3).for_each(|index| servers.kill(index));
        // The cluster is recreated, and then n3 returns with its directory from the earlier one.
        let leftover = servers.dir.path().join("leftover");
        std::fs::rename(servers.data_dir(2), &leftover).unwrap();
        (0..2).for_each(|index| std::fs::remove_dir_all(servers.data_dir(index)).unwrap());
        servers.start_all().await;
        servers.stop(2).await;
        std::fs::remove_dir_all(servers.data_dir(2)).unwrap();
        std::fs::rename(&leftover, servers.data_dir(2)).unwrap();
        let endpoint = servers.endpoint(0);
        until_result(&endpoint, "put key value", 0, "OK").await;
        servers.start(2);
        until_result(&endpoint, "status -w json", 0, "another history").await;
        until_result(&endpoint, "endpoint health", 0, "is healthy").await;
    }));
}

#[cfg(feature = "slow-tests")]
#[test]
fn the_answer_is_sound_at_each_step_of_a_rolling_restart() {
    assert_sound_during_upgrade_from(binary().as_ref());
}

#[cfg(feature = "release-tests")]
#[test]
fn the_answer_is_sound_at_each_step_of_an_upgrade_from_the_released_version() {
    assert_sound_during_upgrade_from(&crate::released::released_binary());
}

#[cfg(feature = "slow-tests")]
fn assert_sound_during_upgrade_from(released: &std::path::Path) {
    let _shared = shared();
    // Each order leaves the leader with another combination of older and newer peers.
    for order in [[WITNESS, 1, 0], [0, 1, WITNESS]] {
        run(Box::pin(async {
            let mut servers = Servers::unstarted();
            (0..3).for_each(|index| servers.set_program(index, released));
            start_with_witness(&mut servers).await;
            for index in order {
                let survivor = usize::from(index == 0);
                let endpoint = servers.endpoint(survivor);
                let line = format!("safe-to-stop {}", servers.name(survivor));
                until_result(&endpoint, "safe-to-stop", SAFE, "").await;
                servers.stop(index).await;
                until_result(&endpoint, "put key value", 0, "OK").await;
                let needed = piped(&endpoint, &line).await;
                assert_ne!(needed.code, SAFE, "{needed:?}");
                servers.set_program(index, binary().as_ref());
                servers.start(index);
                until_result(&endpoint, "move-leader n1", 0, "").await;
            }
            until_result(&servers.endpoint(0), "safe-to-stop -w json", SAFE, "failures\":1").await;
        }));
    }
}
