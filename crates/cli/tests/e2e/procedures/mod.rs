//! Runs the operational procedures of the manual, in sequence, against one cluster.
//!
//! The commands come from the `sh` blocks of the pages, and each block's `# On ...` comment selects
//! the hosts. Only addresses, paths and the service manager (including package installation and
//! the service account) are substituted. As root, the services run as `nobody`.

mod hosts;
mod manual;
mod two_sites;

use std::{collections::BTreeSet, fs, ops::RangeInclusive};

use crate::servers::alone;
use hosts::{Hosts, Outcome, poll};
use manual::{Block, blocks};

const DEPLOYMENT: &str = "operations/deployment.md";
const AUTHENTICATION: &str = "operations/authentication.md";
const BACKUP: &str = "operations/backup-and-restore.md";
const MEMBERSHIP: &str = "operations/membership.md";
const MIGRATION: &str = "operations/migrating-from-etcd.md";
const TLS: &str = "operations/tls.md";
const UNDO: &str = "operations/undo.md";
const ARCHIVE: &str = "operations/continuous-backup.md";
const UPGRADES: &str = "operations/upgrades.md";
const RECOVERY: &str = "troubleshooting/disaster-recovery.md";

/// Every block of these pages must run, except for the one that builds the package.
const COVERED_PAGES: [&str; 6] = [DEPLOYMENT, BACKUP, MEMBERSHIP, TLS, UPGRADES, RECOVERY];

const CA_HOST: usize = 0;
const MEMBERS: [usize; 3] = [1, 2, 3];
/// Not `n1`, so that an example address that is hard-coded in the recovery commands is noticed.
const SURVIVOR: usize = 2;
const ALL_STEPS: RangeInclusive<u32> = 0..=u32::MAX;

/// Follows the manual.
struct Operator {
    hosts: Hosts,
    /// The hosts that "each member" refers to.
    members: Vec<usize>,
    executed: BTreeSet<(&'static str, String)>,
}

impl Operator {
    fn new() -> Self {
        Self { hosts: Hosts::new(), members: MEMBERS.into(), executed: BTreeSet::new() }
    }

    fn assert_covers(&self, pages: &[&'static str]) {
        for block in pages.iter().copied().flat_map(blocks) {
            let is_executed = self.executed.contains(&(block.page, block.commands.clone()));
            assert!(is_executed || block.commands.starts_with("cargo "), "not tested: {block:#?}");
        }
    }

    /// Like [`follow`](Self::follow), for some of the members.
    fn follow_on(
        &mut self,
        members: &[usize],
        page: &'static str,
        section: &str,
        steps: RangeInclusive<u32>,
    ) {
        let all = std::mem::replace(&mut self.members, members.into());
        self.follow(page, section, steps);
        self.members = all;
    }

    /// Runs a range of numbered steps of a section, and returns the output of the last block.
    fn follow(&mut self, page: &'static str, section: &str, steps: RangeInclusive<u32>) -> String {
        let mut output = None;
        for block in blocks(page) {
            let step = block.step.split('.').next().unwrap().parse().unwrap_or(0);
            if block.section != section || !steps.contains(&step) {
                continue;
            }
            for (host, member) in self.targets(&block) {
                output = Some(self.run(&block, host, member).stdout);
            }
            self.executed.insert((page, block.commands));
        }
        output.unwrap_or_else(|| panic!("{page} has no commands in `{section}`, steps {steps:?}"))
    }

    /// The hosts that run a block, each with the member that `NAME` and `ADDRESS` refer to.
    fn targets(&self, block: &Block) -> Vec<(usize, usize)> {
        let members = self.members.iter().copied();
        let hosts: Vec<usize> = match block.location() {
            "the CA host" if block.commands.contains("once for each member") => {
                return members.map(|member| (CA_HOST, member)).collect();
            }
            "the CA host" => vec![CA_HOST],
            "each member" | "each member that is still accessible" | "the failed data node" => {
                members.collect()
            }
            "the survivor" | "each surviving member" => vec![SURVIVOR],
            "each other member" => members.filter(|member| *member != SURVIVOR).collect(),
            names => {
                let number = |name: &str| name.strip_prefix('n')?.parse().ok();
                let hosts: Option<_> = names.split(" and ").map(number).collect();
                hosts.unwrap_or_else(|| panic!("{}: unknown location `{names}`", block.page))
            }
        };
        hosts.into_iter().map(|host| (host, host)).collect()
    }

    fn run(&mut self, block: &Block, host: usize, member: usize) -> Outcome {
        // The only edit that the manual asks for. Other occurrences of n1 stay as they are.
        let identity = format!("NAME=n{member} ADDRESS=10.0.0.{member}");
        let commands = block.commands.replace("NAME=n1 ADDRESS=10.0.0.1", &identity);
        let place = format!("{}, {}, {}, on n{host}", block.page, block.section, block.step);
        let mut outcome = self.hosts.shell(host, &commands);
        if !outcome.is_success && block.step.contains("Verify") {
            // Verification steps are idempotent, and may run into an election on a loaded machine.
            eprintln!("retrying {place}: {}", outcome.stderr);
            poll(&place, || {
                outcome = self.hosts.shell(host, &commands);
                outcome.is_success
            });
        }
        assert!(outcome.is_success, "{place}:\n{commands}\n{}{}", outcome.stdout, outcome.stderr);

        let probes: Vec<&str> =
            outcome.stderr.lines().filter(|line| line.starts_with("curl -")).collect();
        let address = format!("//127.0.0.{host}:");
        let is_local = probes.iter().all(|probe| probe.contains(&address));
        assert!(is_local, "{place} checks another member: {probes:?}");
        let is_rolling = commands.lines().next().unwrap().contains("one at a time");
        let waits = probes.iter().any(|probe| probe.contains("/readyz"));
        assert!(waits || !is_rolling, "{place} does not wait for the member to become ready");
        outcome
    }

    /// Installs and configures a new host, without starting its member.
    fn provision(&mut self, host: usize) {
        self.hosts.reimage(host);
        self.follow_on(&[host], DEPLOYMENT, "Deploy a cluster", 1..=1);
        self.follow_on(&[host], DEPLOYMENT, "Deploy a cluster", 3..=5);
    }

    /// Runs a client command against one member, retrying until it succeeds.
    fn client(&mut self, host: usize, arguments: &str) -> String {
        let command =
            format!("kontiki {arguments} --endpoints https://10.0.0.{host}:2379 --user root");
        let mut output = String::new();
        poll(&command, || {
            let outcome = self.hosts.shell(host, &command);
            output = outcome.stdout;
            outcome.is_success
        });
        output
    }

    fn put(&mut self, value: &str) {
        self.client(SURVIVOR, &format!("put hello {value}"));
    }

    /// Checks that the members form one cluster of voters, and that each serves the value.
    fn assert_serves(&mut self, value: &str) {
        let mut lists = BTreeSet::new();
        for host in self.members.clone() {
            assert_eq!(self.client(host, "get hello --print-value-only").trim(), value, "n{host}");
            lists.insert(self.member_ids(host));
        }
        assert_eq!(lists.len(), 1, "{lists:?}");
        let first = self.members[0];
        assert!(!self.hosts.shell(first, "kontiki get hello").is_success, "no login is required");
    }

    /// The member IDs according to one member, once it lists the expected number of voters.
    fn member_ids(&mut self, host: usize) -> BTreeSet<String> {
        let mut ids = BTreeSet::new();
        poll(&format!("{} voters on n{host}", self.members.len()), || {
            // etcdctl's format: ID, status, name, peer URLs, client URLs, is learner.
            let list = self.client(host, "members");
            ids = list.lines().map(|line| line.split(',').next().unwrap().to_owned()).collect();
            ids.len() == self.members.len() && list.lines().all(|line| line.ends_with("false"))
        });
        ids
    }

    fn upgrade(&mut self) {
        let before = MEMBERS.map(|host| self.hosts.pid(host));
        self.follow(UPGRADES, "Rolling upgrade", ALL_STEPS);
        for (host, before) in MEMBERS.into_iter().zip(before) {
            assert_ne!(self.hosts.pid(host), before, "n{host} was not restarted");
        }
        self.assert_serves("world");
    }

    fn replace_n3(&mut self) {
        let before = self.member_ids(1);
        self.hosts.crash(3);
        fs::remove_dir_all(self.hosts.path(3, "/var/lib/kontiki/member/raft")).unwrap();
        self.put("written-without-n3");
        self.follow(MEMBERSHIP, "Replace a failed member", ALL_STEPS);
        self.assert_serves("written-without-n3");
        assert_eq!(self.member_ids(3).difference(&before).count(), 1);
    }

    fn add_and_remove_n4(&mut self) {
        self.put("before-n4");
        self.provision(4);
        self.follow(MEMBERSHIP, "Add a member", ALL_STEPS);
        self.members.push(4);
        self.assert_serves("before-n4");
        self.follow(MEMBERSHIP, "Remove a member", ALL_STEPS);
        self.members.pop();
        self.assert_serves("before-n4");
    }

    /// Restores twice, so that the second restore meets whatever the first one left behind.
    fn back_up_and_restore(&mut self) {
        self.put("in-the-backup");
        self.follow(BACKUP, "Create a backup", ALL_STEPS);
        self.put("after-the-backup");
        self.follow(BACKUP, "Restore a backup", ALL_STEPS);
        self.assert_serves("in-the-backup");
        self.follow(BACKUP, "Restore all members on one host", ALL_STEPS);

        // The second restore uses the scheduled backup from the deployment, and one new host.
        self.put("after-the-first-restore");
        let mut scheduled = fs::read_dir(self.hosts.path(1, "/var/lib/kontiki-backup")).unwrap();
        let scheduled = scheduled.next().unwrap().unwrap().path();
        fs::copy(scheduled, self.hosts.shared_dir().join("backup.db")).unwrap();
        self.provision(3);
        self.follow(BACKUP, "Restore a backup", ALL_STEPS);
        self.assert_serves("world");
    }

    /// One of the lost members returns with its old data, and the other as a new host.
    fn recover_from_quorum_loss(&mut self) {
        self.put("before-the-disaster");
        self.hosts.crash(1);
        self.provision(3);
        let metrics = self.follow(RECOVERY, "Recover from quorum loss", 1..=1);
        assert_eq!(metrics.lines().count(), 3, "{metrics}");
        self.follow(RECOVERY, "Recover from quorum loss", 2..=u32::MAX);
        self.assert_serves("before-the-disaster");
    }

    fn rotate_ca(&mut self) {
        self.follow(TLS, "Rotate a CA", 1..=2);
        self.follow(DEPLOYMENT, "Deploy a cluster", 3..=3);
        self.follow(TLS, "Renew certificates", ALL_STEPS);
        let renewed = fs::read_to_string(self.hosts.shared_dir().join("n2.crt")).unwrap();
        poll("n2 to serve its new certificate", || {
            self.hosts.shell(2, "openssl s_client -connect 10.0.0.2:2379").stdout.contains(&renewed)
        });
        self.follow(TLS, "Rotate a CA", 4..=u32::MAX);
    }

    fn require_client_certificates(&mut self) {
        self.follow(TLS, "Require client certificates", ALL_STEPS);
        assert!(!self.hosts.shell(1, "kontiki get hello --user root").is_success);
        let verify = "openssl verify -CAfile /etc/kontiki/ca.crt";
        assert!(self.hosts.shell(1, &format!("{verify} n1.crt")).is_success);
        let is_peer = self.hosts.shell(1, &format!("{verify} root.crt")).is_success;
        assert!(!is_peer, "the peer CA must not sign client certificates");
    }
}

#[test]
fn the_documented_procedures_work_in_sequence() {
    let _alone = alone();
    let mut operator = Operator::new();

    operator.follow(DEPLOYMENT, "Deploy a cluster", ALL_STEPS);
    operator.follow(AUTHENTICATION, "Create users and roles", ALL_STEPS);
    operator.assert_serves("world");
    operator.upgrade();
    operator.replace_n3();
    operator.back_up_and_restore();
    operator.add_and_remove_n4();
    operator.recover_from_quorum_loss();
    operator.rotate_ca();
    operator.require_client_certificates();
    operator.assert_covers(&COVERED_PAGES);
}

#[test]
fn the_tutorial_undoes_a_deletion_and_the_archive_restores_the_cluster() {
    let _alone = alone();
    let mut operator = Operator::new();
    operator.follow(DEPLOYMENT, "Deploy a cluster", 1..=9);
    MEMBERS.into_iter().for_each(|host| operator.hosts.mount_archive(host));
    operator.follow(ARCHIVE, "Enable continuous backup", ALL_STEPS);
    let new_login = "unset KONTIKI_ARCHIVE_URL KONTIKI_ARCHIVE_KEY_FILE; . ~/.profile";
    let verified = operator.hosts.shell(1, &format!("{new_login}; kontiki archive verify"));
    assert!(verified.is_success, "{}", verified.stderr);
    let output = operator.follow(UNDO, "Tutorial", ALL_STEPS);
    assert_eq!(output, "shop/color\nblue\nshop/limit\n25\nshop/owner\nann\n");
    operator.put("before-the-restore");
    let revision = operator.client(1, "get hello -w fields");
    let revision = revision.lines().find_map(|line| line.strip_prefix("\"Revision\" : ")).unwrap();
    poll("the upload", || {
        operator
            .hosts
            .shell(1, "kontiki archive list")
            .stdout
            .contains(&format!("to revision {revision} "))
    });
    operator.follow(ARCHIVE, "Restore a cluster", ALL_STEPS);
    operator.assert_serves("before-the-restore");
    operator.assert_covers(&[ARCHIVE, UNDO]);
}

/// `E2E_ETCD_DIR` names a directory with a real `etcd`, `etcdctl` and `etcdutl`. By default, this
/// binary runs under those names.
#[test]
fn the_documented_rollback_to_etcd_is_exact() {
    let _alone = alone();
    let mut operator = Operator::new();
    operator.follow(DEPLOYMENT, "Deploy a cluster", 1..=9);
    MEMBERS.into_iter().for_each(|host| operator.hosts.install_etcd(host));
    let granted = operator.client(1, "lease grant 600");
    let lease = granted.split(' ').nth(1).unwrap();
    for command in [&format!("put lock holder --lease {lease}"), "put job x", "del job"] {
        operator.client(1, command);
    }
    let state = |operator: &mut Operator| {
        let keys = operator.client(2, "get '' --prefix -w fields");
        let is_identity = |line: &str| ["ID\"", "RaftTerm"].iter().any(|it| line.contains(it));
        let keys: Vec<&str> = keys.lines().filter(|line| !is_identity(line)).collect();
        (keys.join("\n"), operator.client(2, "lease list"), operator.client(2, "user list"))
    };
    let before = state(&mut operator);

    operator.follow(MIGRATION, "Roll back to etcd", 0..=3);
    let output = operator.follow(MIGRATION, "Roll back to etcd", 4..=u32::MAX);
    assert!(output.contains("\"Count\" : 2"), "{output}");
    assert_eq!(state(&mut operator), before);
    operator.client(3, &format!("lease revoke {lease}"));
    assert_eq!(operator.client(1, "get lock"), "", "the key has lost its lease");
}
