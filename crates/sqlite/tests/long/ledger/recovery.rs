//! Follows the procedures of the library's manual.

use kontiki_sqlite::rusqlite::Connection;

use super::{
    cluster::{Cluster, SEEDS, until},
    load::{Load, accounts_at, assert_has, open_on_each},
};

/// Returns the assignment of `variable` that a command has suggested.
fn suggestion<'a>(output: &'a str, variable: &str) -> Option<&'a str> {
    output.lines().map(str::trim).find(|line| line.starts_with(&format!("{variable}=")))
}

#[test]
fn a_member_is_replaced_at_its_address_and_at_another_one() {
    let mut cluster = Cluster::new();
    let load = Load::start(&cluster);
    let first = cluster.id(2);
    cluster.destroy(&[2]);
    cluster.start(&[2]);
    cluster.settle(&SEEDS, &[]);
    load.verify(&cluster);
    let second = cluster.id(2);
    assert_ne!(first, second);

    cluster.destroy(&[2]);
    cluster.start(&[3]);
    cluster.settle(&SEEDS, &[3]);
    cluster.admin(&format!("members remove {second}"));
    cluster.settle(&[0, 1, 3], &[]);
    cluster.wait_for_log(0, &format!("removed {second} at {}", cluster.address(2)));

    // The quorum now needs the new voter.
    cluster.terminate(&[1]);
    load.verify(&cluster);
}

#[test]
fn a_wrong_copy_is_found_and_repaired() {
    let mut cluster = Cluster::new();
    let accounts = open_on_each(&cluster);
    let wrong = cluster.id(2);
    let file = cluster.data_dir(2).join("data.sqlite");
    let corrupt = |cluster: &mut Cluster| {
        cluster.terminate(&[2]);
        Connection::open(&file).unwrap().execute("INSERT INTO accounts VALUES (7, 7)", ()).unwrap();
        cluster.start(&[2]);
        cluster.settle(&SEEDS, &[]);
    };
    let wait_until_equal = |cluster: &Cluster| {
        cluster.admin("compare");
        assert!(!accounts_at(&cluster.address(2)).contains(&7));
    };

    // The first time, the node repairs itself, and keeps its old file.
    corrupt(&mut cluster);
    wait_until_equal(&cluster);
    assert!(file.with_extension("sqlite.outvoted").exists());

    corrupt(&mut cluster);
    // A slow member may be missing from a comparison.
    until("the difference", || {
        let output = cluster.try_admin("compare");
        assert_eq!(output.status.code(), Some(1));
        let text = String::from_utf8(output.stdout).unwrap();
        let is_found = |line: &str| line.starts_with(&wrong) && line.ends_with("table accounts");
        text.lines().any(is_found).then_some(())
    });
    assert!(accounts_at(&cluster.address(2)).contains(&7));
    cluster.admin(&format!("repair {wrong}"));
    wait_until_equal(&cluster);
    assert_has(&cluster, &accounts);
}

#[test]
fn a_backup_is_restored_once() {
    let mut cluster = Cluster::new();
    let load = Load::start(&cluster);
    let saved = load.verify(&cluster);
    cluster.admin("backup ledger.backup");
    let later = open_on_each(&cluster);
    load.finish();

    cluster.destroy(&SEEDS);
    let verified = cluster.admin("verify ledger.backup");
    cluster.set(suggestion(&verified, "KONTIKI_RESTORE").unwrap());
    cluster.start(&SEEDS);
    cluster.settle(&SEEDS, &[]);
    assert_has(&cluster, &saved);
    assert!(accounts_at(&cluster.address(0)).is_disjoint(&later));

    assert_restart_keeps_new_writes(&mut cluster);
}

#[test]
fn a_cluster_is_rebuilt_once_after_the_loss_of_two_of_three_disks() {
    let mut cluster = Cluster::new();
    let load = Load::start(&cluster);
    load.verify(&cluster);
    // A rebuild keeps only the survivor's log. A linearizable read makes that catch up first.
    let acknowledged = load.finish();
    assert_has(&cluster, &acknowledged);
    let survivor = cluster.id(1);

    cluster.destroy(&[0, 2]);
    cluster.start(&[0, 2]);
    cluster.wait_for_log(1, "quorum lost");
    cluster.wait_for_log(0, "may have no quorum");
    let setting = until("the name of the survivor", || {
        let status = cluster.admin("status");
        let setting = suggestion(&status, "KONTIKI_REBUILD")?;
        setting.ends_with(&format!(":{survivor}")).then(|| setting.to_owned())
    });

    cluster.terminate(&SEEDS);
    cluster.set(&setting);
    cluster.start(&SEEDS);
    cluster.settle(&SEEDS, &[]);
    assert_has(&cluster, &acknowledged);

    assert_restart_keeps_new_writes(&mut cluster);
}

/// The operator has forgotten to remove the setting.
fn assert_restart_keeps_new_writes(cluster: &mut Cluster) {
    let accounts = open_on_each(cluster);
    let ids = SEEDS.map(|node| cluster.id(node));
    cluster.terminate(&SEEDS);
    cluster.start(&SEEDS);
    cluster.settle(&SEEDS, &[]);
    assert_has(cluster, &accounts);
    assert_eq!(SEEDS.map(|node| cluster.id(node)), ids);
}
