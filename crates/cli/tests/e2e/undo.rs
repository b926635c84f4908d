//! Restoring a prefix of a running cluster.

use std::fs;

use etcd_client::{Txn, TxnOp};

use crate::{
    archive::{archiving_server, assert_fails, run_all, set_archiving, until_archived},
    servers::{Servers, run, shared},
};

fn keys(servers: &Servers) -> String {
    servers.command("get '' --prefix").unwrap().trim().replace('\n', " ")
}

#[test]
fn a_mistake_is_undone_from_history_or_the_archive_and_later_changes_stay() {
    let _shared = shared();
    for is_compacted in [false, true] {
        run(async {
            let servers = archiving_server(&["--max-txn-ops=2"]).await;
            let lease = servers.client(0).await.lease_grant(600, None).await.unwrap().id();
            run_all(
                &servers,
                &format!(
                    "put p/a 1; put p/b 1; put p/c 1; put p/d 1; put p/e 1 --lease {lease:x}; put q 1"
                ),
            );
            run_all(&servers, "del p --from-key; put p/b wrong; put p/f wrong"); // revisions 8 to 10
            run_all(
                &servers,
                &format!(
                    "put p/c later; put p/d later; del p/d; put p/g later; lease revoke {lease:x}"
                ),
            );
            if is_compacted {
                run_all(&servers, "compact 14");
                until_archived(&servers).await;
                assert_fails(
                    &servers,
                    "undo p/ --revision 8 --archive-url=",
                    &["nearest restorable one is 14"],
                );
            }
            let undo = |flags| {
                servers.command(&format!("undo p/ --revision 8 --through 10 {flags}")).unwrap()
            };
            let (before, plan) = (keys(&servers), undo("--dry-run").replace('"', ""));
            let expected = [
                "recreate p/a",
                "revert p/b",
                "skip (changed later) p/c",
                "skip (changed later) p/d",
                "skip (lease ended) p/e",
                "delete p/f",
            ];
            assert_eq!(Vec::from_iter(plan.lines().take(6)), expected);
            assert_eq!(keys(&servers), before);

            run_all(&servers, "put p/a 1"); // as after an interruption
            assert!(
                undo("--detach-leases").contains("1 recreated, 1 reverted, 1 deleted, 2 skipped")
            );
            assert!(undo("").contains("0 recreated, 0 reverted, 0 deleted, 2 skipped"));
            assert_eq!(keys(&servers), "p/a 1 p/b 1 p/c later p/e 1 p/g later");
            undo("--overwrite");
            assert_eq!(keys(&servers), "p/a 1 p/b 1 p/c 1 p/d 1 p/e 1 p/g later");
            assert_fails(&servers, "undo p/ --revision 99", &["only at revision"]);
        });
    }
}

#[test]
fn every_key_of_a_large_deletion_is_restored() {
    let _shared = shared();
    run(async {
        let servers = archiving_server(&["--max-txn-ops=100"]).await;
        let mut client = servers.client(0).await;
        for first in (0..2_500).step_by(100) {
            let put = |number| TxnOp::put(format!("p/{number}"), format!("{number}"), None);
            let puts = Vec::from_iter((first..first + 100).map(put));
            client.txn(Txn::new().and_then(puts)).await.unwrap();
        }
        let before = keys(&servers);
        run_all(&servers, "del p/ --prefix");
        let report = servers.command("undo p/ --revision 27").unwrap();
        assert!(report.contains("2500 recreated, 0 reverted, 0 deleted, 0 skipped"));
        assert_eq!(keys(&servers), before);
    });
}

#[test]
fn another_clusters_write_at_the_same_revision_is_not_the_mistake() {
    let _shared = shared();
    run(async {
        let (source, target) = (archiving_server(&[]).await, archiving_server(&[]).await);
        run_all(&source, "put a 1; del a");
        run_all(&target, "put b 1; put c 1; compact 3");
        let (timeline, dir) = (until_archived(&source).await, source.dir.path().display());
        assert_fails(
            &target,
            &format!("undo '' --revision 3 --archive-url '{dir}/archive'"),
            &["another cluster"],
        );
        run_all(
            &target,
            &format!("undo '' --revision 3 --archive-url '{dir}/archive' --timeline {timeline}"),
        );
        assert_eq!(keys(&target), "a 1 b 1 c 1");
    });
}

#[test]
fn the_timeline_of_an_earlier_cluster_with_the_same_id_needs_confirmation() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        run_all(&servers, "put a old; del a");
        until_archived(&servers).await;
        servers.kill(0);
        fs::remove_dir_all(servers.data_dir(0)).unwrap();
        set_archiving(&mut servers, false);
        servers.start_all().await;
        set_archiving(&mut servers, true);
        run_all(&servers, "put a new; del a; compact 3");
        assert_fails(&servers, "undo a --revision 3", &["another cluster"]);
    });
}

#[test]
fn a_deletion_after_a_gap_in_the_archive_is_kept() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        run_all(&servers, "put p/a 1; put p/b 1; del p/ --prefix"); // revisions 2 to 4
        until_archived(&servers).await;
        servers.stop(0).await;
        set_archiving(&mut servers, false);
        servers.start_all().await;
        run_all(&servers, "put q 1; put q 2; put q 3; compact 7 --physical");
        servers.stop(0).await;
        set_archiving(&mut servers, true);
        servers.start_all().await;
        until_archived(&servers).await;
        run_all(&servers, "put p/a 2; del p/a; put q 4; put q 5");
        until_archived(&servers).await;
        run_all(&servers, "compact 11; undo p/ --revision 4");
        assert_eq!(keys(&servers), "p/b 1 q 5");
    });
}
