//! Runs the auction example as separate processes.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use kontiki_test_support::{Process, base_port, example};

fn auction(dir: &Path, port: u16, args: &str) -> Command {
    let mut command = example("auction");
    command.args(args.split(' ')).current_dir(dir).env("AUCTION_PORT", port.to_string());
    command
}

#[test]
fn the_feed_continues_through_kills_a_lost_disk_and_an_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let port = base_port(9);
    let command = |args: &str| auction(dir.path(), port, args);
    let output = |args: &str| String::from_utf8(command(args).output().unwrap().stdout).unwrap();
    let serve =
        |node, release| Some(Process::start(&mut command(&format!("serve {node} {release}"))));
    let until_healthy = || {
        let deadline = Instant::now() + Duration::from_mins(1);
        while output("overview").matches("is safe to stop []").count() != 3 {
            assert!(Instant::now() < deadline, "{}", output("overview"));
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    let mut nodes = [1, 2, 3].map(|node| serve(node, 1));
    let mut feed = Process::piped(&mut command("feed"));
    let mut lines = feed.lines();
    let mut bid = |number: usize, bidder: &str| {
        let receipt = output(&format!("bid {bidder} {number}00"));
        assert_eq!(receipt, format!("Accepted {{ number: {number} }}\n"));
        assert_eq!(lines.next().unwrap(), format!("{number}: {bidder} bids {number}00"));
    };
    bid(1, "ada");
    assert_eq!(output("bid bo 50"), "TooLow { highest: 100 }\n");
    for node in 1..=3 {
        until_healthy();
        nodes[node - 1] = None;
        bid(node + 1, "bo");
        if node == 2 {
            std::fs::remove_dir_all(dir.path().join("auction-data/2")).unwrap();
        }
        nodes[node - 1] = serve(node, 2);
    }
    assert_eq!(output("counts"), "[(1, \"ada\"), (3, \"bo\")]\n");
    bid(5, "ada");
    assert_eq!(output("counts"), "[(2, \"ada\"), (3, \"bo\")]\n");
}
