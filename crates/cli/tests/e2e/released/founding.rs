//! Restored clusters in which one founder starts late or is limited to a low feature level.
//!
//! Only a restored cluster elects its first leader without all founders.

use super::{CURRENT_LEVEL, ask, feature_level, until_level};
use crate::servers::{Servers, kontiki, run, shared, until};

/// The level of a cluster in which a founder has not reported.
const FOUNDING_LEVEL: u64 = 3;

const ROOT: &str = "--user=root:secret";

fn limit_level(servers: &mut Servers, index: usize, level: u64) {
    servers.set_env(index, "KONTIKI_FEATURE_LEVEL_MAX", level.to_string());
}

async fn start(servers: &mut Servers, indexes: &[usize]) {
    indexes.iter().for_each(|index| servers.start(*index));
    for index in indexes {
        servers.until_ready(*index).await;
    }
}

/// Runs a client command that must succeed.
fn client_command(servers: &Servers, index: usize, args: &[&str]) -> String {
    let output = kontiki(&[args, &["--endpoints", &servers.endpoint(index)]].concat());
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn restore(servers: &Servers, index: usize, backup: &str) {
    let flags = servers.flags(index);
    let needed = ["--name", "--data-dir", "--initial-cluster=", "--initial-advertise"];
    let flags = flags.iter().filter(|flag| needed.iter().any(|name| flag.starts_with(name)));
    let mut args = vec!["snapshot", "restore", backup];
    args.extend(flags.map(String::as_str));
    let restored = kontiki(&args);
    assert!(restored.status.success(), "{restored:?}");
}

/// Returns three unstarted members, restored from the backup of an empty store.
async fn restored_founders() -> Servers {
    let mut source = Servers::unstarted_with(1);
    source.start_all().await;
    let backup = source.dir.path().join("backup.db");
    let backup = backup.to_str().unwrap();
    client_command(&source, 0, &["snapshot", "save", backup]);
    let servers = Servers::unstarted();
    (0..3).for_each(|index| restore(&servers, index, backup));
    servers
}

async fn grant(servers: &Servers) -> String {
    format!("{:x}", servers.client(0).await.lease_grant(600, None).await.unwrap().id())
}

#[test]
fn two_founders_serve_leases_and_accept_a_late_founder_at_level_3() {
    let _shared = shared();
    run(async {
        let mut servers = restored_founders().await;
        start(&mut servers, &[0, 1]).await;
        let lease = grant(&servers).await;
        assert_eq!(feature_level(&servers, 0), Some(FOUNDING_LEVEL));

        limit_level(&mut servers, 2, FOUNDING_LEVEL);
        start(&mut servers, &[2]).await;
        for index in 0..3 {
            let renewed =
                client_command(&servers, index, &["lease", "keep-alive", "--once", &lease]);
            assert!(renewed.contains("TTL(600)"), "{renewed}");
        }
        client_command(&servers, 0, &["downgrade", "validate", "3.5"]);

        servers.stop(2).await;
        limit_level(&mut servers, 2, CURRENT_LEVEL);
        start(&mut servers, &[2]).await;
        until_level(&servers, CURRENT_LEVEL).await;
        // The previous release supports this level too.
        client_command(&servers, 0, &["downgrade", "validate", "3.5"]);
    });
}

#[test]
fn a_quorum_that_includes_a_founder_at_level_3_serves_leases() {
    let _shared = shared();
    run(async {
        let mut servers = restored_founders().await;
        limit_level(&mut servers, 1, FOUNDING_LEVEL);
        start(&mut servers, &[0, 1]).await;
        grant(&servers).await;
        start(&mut servers, &[2]).await;
        until_level(&servers, FOUNDING_LEVEL).await;
    });
}

#[test]
fn a_cluster_bootstrapped_at_level_one_waits_for_all_members() {
    let _shared = shared();
    run(async {
        let mut servers = restored_founders().await;
        servers.start(0);
        for limit in [1, CURRENT_LEVEL] {
            limit_level(&mut servers, 1, limit);
            start(&mut servers, &[1]).await;
            let rejected = servers.client(0).await.lease_grant(600, None).await.unwrap_err();
            assert!(rejected.to_string().contains("stays at level 1"), "{rejected}");
            servers.stop(1).await;
        }
        start(&mut servers, &[1, 2]).await;
        until_level(&servers, CURRENT_LEVEL).await;
    });
}

#[test]
fn two_restored_founders_serve_logins_and_leases() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        let backup = servers.data_dir(0).with_file_name("backup.db");
        let backup = backup.to_str().unwrap();
        let source = Servers::three().await;
        let lease = grant(&source).await;
        client_command(&source, 0, &["user", "add", "root:secret"]);
        client_command(&source, 0, &["user", "grant-role", "root", "root"]);
        client_command(&source, 0, &["auth", "enable"]);
        client_command(&source, 0, &["snapshot", "save", backup, ROOT]);
        drop(source);

        for index in 0..2 {
            restore(&servers, index, backup);
            servers.start(index);
        }
        until("root logs in and is granted a lease", async || {
            let output = ask(&servers.endpoint(0), &["lease", "grant", "60", ROOT]);
            output.contains("granted with TTL").then_some(())
        })
        .await;
        let renewed = client_command(&servers, 0, &["lease", "keep-alive", "--once", &lease, ROOT]);
        assert!(renewed.contains("TTL(600)"), "{renewed}");
    });
}

#[test]
fn restored_leases_expire_below_the_feature_level_of_leases() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        let backup = servers.data_dir(0).with_file_name("backup.db");
        let backup = backup.to_str().unwrap();
        let source = Servers::three().await;
        let lease = source.client(0).await.lease_grant(6, None).await.unwrap().id();
        client_command(&source, 0, &["put", "key", "v", "--lease", &format!("{lease:x}")]);
        client_command(&source, 0, &["snapshot", "save", backup]);
        drop(source);

        for index in 0..3 {
            restore(&servers, index, backup);
            limit_level(&mut servers, index, 2);
        }
        start(&mut servers, &[0, 1, 2]).await;
        until("the lease expires", async || {
            ask(&servers.endpoint(0), &["get", "key"]).is_empty().then_some(())
        })
        .await;
    });
}
