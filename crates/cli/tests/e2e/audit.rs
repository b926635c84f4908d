//! The audit log of a real server.

use std::fs;

use etcd_client::{Compare, CompareOp, Txn, TxnOp};
use serde_json::{Value, json};

use crate::{
    archive::run_all,
    servers::{Servers, run, shared, until},
};

async fn audited_server() -> Servers {
    let mut servers = Servers::unstarted_with(1);
    servers.set_flag(&format!("--audit-log={}/audit", servers.dir.path().display()));
    ["--audit-read-prefixes=s/", "--bcrypt-cost=4"].iter().for_each(|flag| servers.set_flag(flag));
    servers.start_all().await;
    servers
}

fn text(servers: &Servers) -> String {
    fs::read_to_string(servers.dir.path().join("audit")).unwrap()
}

fn records(servers: &Servers) -> Vec<Value> {
    text(servers).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn writes_logins_denials_and_selected_reads_are_recorded_without_secrets() {
    let _shared = shared();
    run(async {
        let mut servers = audited_server().await;
        let mut client = servers.client(0).await;
        let txn = Txn::new()
            .when([Compare::value("a", CompareOp::Equal, "SECRET")])
            .and_then([TxnOp::delete("UNLOGGED", None)]);
        client.txn(txn.or_else([TxnOp::put(*b"s/\n\xff", "SECRET", None)])).await.unwrap();
        let lease = format!("{:x}", client.lease_grant(1, None).await.unwrap().id());
        run_all(
            &servers,
            "get UNLOGGED; get s --prefix; user add ann:SECRET; user add root:SECRET; auth enable; del s/ --prefix --user root:SECRET",
        );
        for line in [
            "get x --user ann:SECRET",
            "put y SECRET",
            "get x --user ann:SECRET2",
            "get x --user SECRET:a",
            "members remove n1 --user ann:SECRET",
        ] {
            servers.command(line).unwrap_err();
        }
        let deletions = [1, 2, 3].map(|byte| TxnOp::delete(vec![byte; 600], None));
        client.txn(Txn::new().and_then(deletions)).await.unwrap_err();
        until("the expiry", async || text(&servers).find("LeaseExpire")).await;
        servers.stop(0).await;

        let (text, records) = (text(&servers), records(&servers));
        assert!(!text.contains("SECRET") && !text.contains("UNLOGGED"), "{text}");
        for expected in [
            json!({"event": "Txn", "ops": [{"op": "put", "key": r"s/\x0a\xff"}], "revision": 2}),
            json!({"event": "Txn", "ops_omitted": 2, "result": "denied"}),
            json!({"event": "LeaseGrant", "lease": lease}),
            json!({"event": "LeaseExpire", "lease": lease, "result": "ok"}),
            json!({"event": "Range", "ops": [{"op": "read", "key": "s", "range_end": "t"}]}),
            json!({"event": "UserAdd", "target_user": "ann", "result": "ok"}),
            json!({"event": "Authenticate", "user": "root", "result": "ok"}),
            json!({"event": "DeleteRange", "user": "root", "revision": 3, "member": "n1"}),
            json!({"ops": [{"op": "delete", "key": "s/", "range_end": "s0", "deleted": 1}]}),
            json!({"event": "Range", "user": "ann", "result": "denied"}),
            json!({"event": "Put", "ops": [{"op": "write", "key": "y"}], "result": "denied"}),
            json!({"event": "Authenticate", "user": "ann", "result": "denied"}),
            json!({"event": "MemberRemove", "user": "ann", "result": "denied"}),
        ] {
            let matches = |record: &&Value| {
                expected.as_object().unwrap().iter().all(|(name, value)| record[name] == *value)
            };
            assert_eq!(records.iter().filter(matches).count(), 1, "{expected} in\n{text}");
        }
        assert!(records[1]["client"].as_str().unwrap().starts_with("127.0.0.1:"));
    });
}

#[test]
fn a_request_that_is_not_authorized_has_a_small_record() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(2);
        servers.set_env(0, "KONTIKI_AUDIT_LOG", format!("{}/audit", servers.dir.path().display()));
        servers.set_flag("--bcrypt-cost=4");
        servers.start_all().await;
        run_all(&servers, "user add root:r; auth enable");
        servers.client(0).await.get("a", None).await.unwrap_err(); // applies the change on this member
        let mut client = servers.client(0).await;
        let deletions = (0..100).map(|byte| TxnOp::delete(vec![byte; 5000], None));
        let txn = Txn::new().and_then(Vec::from_iter(deletions));
        client.txn(txn.clone()).await.unwrap_err();
        // Without a quorum, the request ends before it can be denied.
        servers.kill(1);
        client.txn(txn).await.unwrap_err();
        until("the record", async || text(&servers).find(r#""result":"failed""#)).await;
        assert!(text(&servers).lines().all(|line| line.len() < 4096));
    });
}

#[test]
fn a_crash_is_marked_and_a_moved_file_is_reopened() {
    let _shared = shared();
    run(async {
        let mut servers = audited_server().await;
        fs::rename(servers.dir.path().join("audit"), servers.dir.path().join("moved")).unwrap();
        run_all(&servers, "put a 1");
        servers.stop(0).await;
        servers.start_all().await;
        servers.kill(0);
        servers.start_all().await;
        let events = Vec::from_iter(records(&servers).iter().map(|it| it["event"].clone()));
        assert_eq!(events, ["Put", "Stop", "Start", "Lost", "Start"]);
    });
}
