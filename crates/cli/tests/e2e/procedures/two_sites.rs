//! The procedures for two data nodes and a witness.

use rustix::process::Signal;

use super::{ALL_STEPS, DEPLOYMENT, MEMBERS, MEMBERSHIP, Operator, RECOVERY, hosts::poll};
use crate::servers::alone;

const GUIDE: &str = "operations/two-sites.md";
const DEPLOY: &str = "Deploy two sites";
const DATA_NODES: [usize; 2] = [1, 2];
const WITNESS: usize = 3;

impl Operator {
    fn deploy_two_sites(&mut self) {
        self.follow(DEPLOYMENT, "Deploy a cluster", 1..=4);
        self.follow(GUIDE, DEPLOY, 1..=2);
        self.follow_on(&DATA_NODES, DEPLOYMENT, "Deploy a cluster", 7..=8);
        self.follow(GUIDE, DEPLOY, 3..=3);
        self.put("deployed");
        self.assert_two_copies_of("deployed");
    }

    fn assert_two_copies_of(&mut self, value: &str) {
        self.follow(GUIDE, DEPLOY, 4..=4);
        for host in DATA_NODES {
            assert_eq!(self.client(host, "get hello --print-value-only").trim(), value, "n{host}");
        }
        let search = format!("grep -rq {value} /var/lib/kontiki");
        let is_stored = MEMBERS.map(|host| self.hosts.shell(host, &search).is_success);
        assert_eq!(is_stored, [true, true, false], "the disks that hold `{value}`");
    }

    /// Writes while `n1` is unavailable, and checks that the documented metrics show it.
    fn put_single_copy(&mut self, value: &str) {
        self.put(value);
        poll("n2 to report a single copy", || {
            let output = self.follow(GUIDE, "Loss of a site", 1..=1);
            output.lines().filter(|it| it.contains("kontiki_") && !it.ends_with(" 0")).count() == 2
        });
    }

    fn lose_a_site(&mut self) {
        self.client(1, "move-leader n1");
        self.hosts.crash(1);
        self.put_single_copy("without-a-site");
        self.follow(GUIDE, "Loss of a site", 2..=2);
        self.assert_two_copies_of("without-a-site");
    }

    /// To its peers, a frozen process is a site whose links drop all packets.
    fn lose_links(&mut self) {
        self.client(1, "move-leader n1");
        self.hosts.signal(1, Signal::STOP);
        self.put_single_copy("without-links");
        self.hosts.signal(1, Signal::CONT);
        self.assert_two_copies_of("without-links");
    }

    fn provision_site(&mut self, host: usize) {
        self.provision(host);
        self.follow(GUIDE, DEPLOY, 1..=1);
    }

    fn replace_each_member(&mut self) {
        for (host, survivor) in [(1, 2), (2, 1), (WITNESS, 1)] {
            let (before, value) = (self.member_ids(survivor), format!("without-n{host}"));
            self.provision_site(host);
            self.client(survivor, &format!("put hello {value}"));
            if host == WITNESS {
                self.follow(GUIDE, "Replace the witness", ALL_STEPS);
                self.follow(MEMBERSHIP, "Replace a failed member", ALL_STEPS);
            } else {
                self.follow_on(&[host], GUIDE, "Replace a data node", ALL_STEPS);
            }
            self.assert_two_copies_of(&value);
            assert_eq!(self.member_ids(survivor).difference(&before).count(), 1);
        }
    }

    /// The only copy is first down, and then destroyed.
    fn fail_twice(&mut self) {
        self.strand_n2("returned");
        self.follow(GUIDE, "Loss of a site", 2..=2);
        self.assert_two_copies_of("returned");

        self.strand_n2("destroyed");
        self.provision_site(1);
        self.follow(RECOVERY, "Recover from quorum loss", 2..=3);
        self.follow_on(&DATA_NODES, RECOVERY, "Recover from quorum loss", 4..=4);
        self.follow(MEMBERSHIP, "Replace a failed member", 1..=1);
        self.follow(GUIDE, DEPLOY, 3..=3);
        self.assert_two_copies_of("returned");
    }

    /// Leaves `n2` and the witness running, while only `n1` has the value.
    fn strand_n2(&mut self, value: &str) {
        self.hosts.crash(2);
        self.client(1, &format!("put hello {value}"));
        self.hosts.crash(1);
        assert!(self.hosts.shell(2, "systemctl start kontiki").is_success);
        let read = self.hosts.shell(2, "kontiki get hello --user root");
        assert!(!read.is_success, "a stale data node served {}", read.stdout);
    }

    fn require_two_copies(&mut self) {
        self.put("stored-twice");
        self.follow(GUIDE, "Require two copies", ALL_STEPS);
        for host in MEMBERS {
            self.follow_on(&[host], GUIDE, "Restart or upgrade the members", ALL_STEPS);
            self.assert_two_copies_of("stored-twice");
        }
        self.hosts.crash(1);
        assert_eq!(self.client(2, "get hello --print-value-only").trim(), "stored-twice");
        assert!(!self.hosts.shell(2, "kontiki put other once --user root").is_success);
        self.follow_on(&[1], GUIDE, "Replace a data node", ALL_STEPS);
        self.put("accepted-again");
        self.assert_two_copies_of("accepted-again");
    }
}

#[test]
fn the_documented_procedures_for_two_sites_work_in_sequence() {
    let _alone = alone();
    let mut operator = Operator::new();
    operator.deploy_two_sites();
    operator.lose_a_site();
    operator.lose_links();
    operator.replace_each_member();
    operator.fail_twice();
    operator.require_two_copies();
    operator.assert_covers(&[GUIDE]);
}
