//! Logs and errors name what has happened, in the operator's terms.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

use rustix::process::Signal;

use crate::{
    raw,
    servers::{Servers, kontiki, run, shared, until},
};

fn printed(line: &str) -> (bool, String) {
    let output = kontiki(&Vec::from_iter(line.split(' ')));
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn a_replacement_is_logged_without_puzzles_and_a_refused_removal_has_a_cause() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.kill(2);
        until("a leader", async || servers.command("put k v").ok()).await;
        let refusal = servers.command("members remove n2").unwrap_err();
        let (_, problems) = refusal.split_once("etcdserver: unhealthy cluster: ").expect(&refusal);
        // n2 may already have reported that it cannot reach n3.
        assert!(problems.split(", ").any(|problem| problem.starts_with("n3 ")), "{refusal}");

        servers.command("members replace n3").unwrap();
        std::fs::remove_dir_all(servers.data_dir(2)).unwrap();
        servers.become_joiner(2);
        servers.start(2);
        until("the replacement", async || {
            servers.command("members list -w simple").ok().filter(|list| list.lines().count() == 3)
        })
        .await;
        for log in (0..3).map(|index| servers.log(index)) {
            for text in ["but found", "0@0", "Report {", "NodeId("] {
                assert!(!log.contains(text), "{text}: {log}");
            }
        }
    });
}

#[test]
fn the_quota_is_not_called_a_full_disk() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.set_flag("--quota-backend-bytes=20000");
        servers.start_all().await;
        // The writes of the warm-up reach the quota.
        let (is_success, report) = printed(&format!(
            "bench put --warmup 3s --duration 200ms --clients 4 --endpoints {}",
            servers.endpoint(0)
        ));
        assert!(!is_success && report.contains("no operation succeeded"), "{report}");
        let cause = "has reached --quota-backend-bytes";
        // The stream repeats the member's health.
        let mut page = TcpStream::connect(servers.endpoint(0)).unwrap();
        page.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
        page.write_all(b"GET /page/status HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
        let mut lines = BufReader::new(page).lines().map(Result::unwrap);
        until("the member's health to name the quota", async || {
            lines.next().unwrap().contains(cause).then_some(())
        })
        .await;
        assert!(!servers.log(0).contains("a disk is full"), "{}", servers.log(0));
        for text in [servers.transcript("status"), servers.log(0)] {
            assert!(text.contains(cause), "{text}");
        }
    });
}

#[test]
fn a_benchmark_without_a_response_fails() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.start_all().await;
        servers.signal(0, Signal::STOP);
        for limit in ["--duration 200ms", "--timeout 100ms --total 5"] {
            let line = format!("bench put --warmup 0s {limit} --endpoints {}", servers.endpoint(0));
            let (is_success, report) = printed(&line);
            assert!(!is_success && report.contains("no operation succeeded"), "{report}");
        }
    });
}

#[test]
fn an_etcd_member_is_not_logged_as_a_client() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.start_all().await;
        raw::get(servers.peer_url(0).trim_start_matches("http://"), "/raft/stream/message/1");
        until("the log line", async || servers.log(0).contains("an etcd member").then_some(()))
            .await;
    });
}

#[test]
fn the_help_has_the_defaults_of_each_name() {
    let words = |line| Vec::from_iter(printed(line).1.split_whitespace()).join(" ");
    let help = words("etcd --help");
    assert!(
        help.contains("NAME.etcd when run as `etcd`") && !help.contains("[default: extensive]")
    );
    let help = words("snapshot verify --help");
    assert!(help.contains("member/wal") && !help.contains("--endpoints"), "{help}");
}
