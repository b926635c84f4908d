//! Restored clusters in which one founder starts late.
//!
//! Only a restored cluster elects its first leader without all founders.

use super::{CURRENT_LEVEL, LOWEST_LEVEL, ask, until_level, until_level_at};
use crate::servers::{Servers, kontiki, run, shared, until};

const ROOT: &str = "--user=root:secret";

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
pub(crate) async fn restored_founders() -> Servers {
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
fn two_founders_reach_the_lowest_level_and_accept_a_late_founder() {
    let _shared = shared();
    run(async {
        let mut servers = restored_founders().await;
        start(&mut servers, &[0, 1]).await;
        let lease = grant(&servers).await;
        until_level_at(&servers, &[0, 1], LOWEST_LEVEL).await;

        start(&mut servers, &[2]).await;
        until_level(&servers, CURRENT_LEVEL).await;
        let renewed = client_command(&servers, 2, &["lease", "keep-alive", "--once", &lease]);
        assert!(renewed.contains("TTL(600)"), "{renewed}");
    });
}

/// The release stays at level 3 while a founder is missing, or while it is pinned there.
#[cfg(feature = "release-tests")]
#[test]
fn a_released_cluster_at_a_lower_level_upgrades_one_member_at_a_time() {
    const LIMIT: &str = "KONTIKI_FEATURE_LEVEL_MAX";
    let _shared = shared();
    for (running, level_max) in [(&[0, 1][..], LOWEST_LEVEL), (&[0, 1, 2], 3)] {
        run(Box::pin(async {
            let mut servers = restored_founders().await;
            for index in 0..3 {
                servers.set_program(index, &super::released_binary());
                servers.set_env(index, LIMIT, level_max.to_string());
            }
            start(&mut servers, running).await;
            until_level_at(&servers, running, 3).await;
            let lease = grant(&servers).await;
            client_command(&servers, 0, &["user", "add", "root:secret"]);
            client_command(&servers, 0, &["user", "grant-role", "root", "root"]);
            client_command(&servers, 0, &["auth", "enable"]);
            for &upgraded in running {
                servers.stop(upgraded).await;
                servers.set_program(upgraded, crate::servers::binary().as_ref());
                servers.set_env(upgraded, LIMIT, LOWEST_LEVEL.to_string());
                start(&mut servers, &[upgraded]).await;
                for &index in running {
                    servers.until_ready(index).await;
                    let name = format!("{upgraded}/{index}");
                    client_command(&servers, index, &["role", "add", &name, ROOT]);
                    client_command(&servers, index, &["put", &name, "v", "--lease", &lease, ROOT]);
                }
                if level_max < LOWEST_LEVEL && upgraded == 0 {
                    let is_warning =
                        |line: &str| line.contains("holds back") && line.contains("n3");
                    until("the pinned member is logged", async || {
                        servers.log(0).lines().any(is_warning).then_some(())
                    })
                    .await;
                }
            }
            until_level_at(&servers, running, LOWEST_LEVEL).await;
            if running.len() < 3 {
                // The late founder still runs the release.
                start(&mut servers, &[2]).await;
            }
            until_level(&servers, LOWEST_LEVEL).await;
            let roles = client_command(&servers, 2, &["role", "list", ROOT]);
            assert_eq!(roles.matches('/').count(), running.len().pow(2), "{roles}");
        }));
    }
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
