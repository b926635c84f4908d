//! The audit log of a real server.

use std::{fs, process::Command};

use etcd_client::{Compare, CompareOp, LeaseTimeToLiveOptions, PutOptions, Txn, TxnOp};
use kontiki_server::tls::make_certificates;
use serde_json::{Value, json};

use crate::{
    archive::run_all,
    servers::{Process, Servers, binary, directory, free_ports, run, shared, until},
};

async fn audited_server() -> Servers {
    let mut servers = Servers::unstarted_with(1);
    servers.set_flag(&format!("--audit-log={}/audit", servers.dir.path().display()));
    servers.set_flag("--audit-read-prefixes=s/");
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

#[test]
fn compared_and_listed_keys_are_named() {
    let _shared = shared();
    run(async {
        let mut servers = audited_server().await;
        let mut client = servers.client(0).await;
        let lease = client.lease_grant(600, None).await.unwrap().id();
        for key in ["s/a", "other"] {
            client.put(key, "1", Some(PutOptions::new().with_lease(lease))).await.unwrap();
        }
        let guess = Txn::new().when([Compare::value("s/a", CompareOp::Equal, "1")]);
        client.txn(guess.and_then([TxnOp::put("hit", "", None)])).await.unwrap();
        for options in [LeaseTimeToLiveOptions::new(), LeaseTimeToLiveOptions::new().with_keys()] {
            client.lease_time_to_live(lease, Some(options)).await.unwrap();
        }
        servers.stop(0).await;
        let ops = |event: &str| {
            Vec::from_iter(
                records(&servers)
                    .iter()
                    .filter(|it| it["event"] == event)
                    .map(|it| it["ops"].clone()),
            )
        };
        assert_eq!(
            ops("Txn"),
            [json!([{"op": "compare", "key": "s/a"}, {"op": "put", "key": "hit"}])]
        );
        assert_eq!(ops("LeaseTimeToLive"), [json!([{"op": "read", "key": "s/a"}])]);
    });
}

#[test]
fn a_deletion_that_outlives_its_client_is_recorded_as_one() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(2);
        servers.set_env(0, "KONTIKI_AUDIT_LOG", format!("{}/audit", servers.dir.path().display()));
        servers.start_all().await;
        run_all(&servers, "put a 1; move-leader n1");
        servers.kill(1);
        servers.command("del a --command-timeout 200ms").unwrap_err();
        let expected = r#""ops":[{"op":"delete","key":"a"}],"result":"unknown""#;
        until("the record", async || text(&servers).find(expected)).await;
    });
}

#[test]
fn a_gateway_request_names_its_certificate() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let made = make_certificates(dir.path(), vec!["127.0.0.1".into()]).unwrap();
        let [ca, cert, key] =
            [&made.ca_file, &made.cert_file, &made.key_file].map(|it| it.to_str().unwrap());
        let ports = free_ports(2);
        let (url, peer) =
            (format!("https://127.0.0.1:{}", ports[0]), format!("http://127.0.0.1:{}", ports[1]));
        let mut serve = Command::new(binary());
        serve.current_dir(&dir).args([
            "serve",
            "--audit-log",
            "audit",
            "--listen-client-urls",
            &url,
        ]);
        serve.args([
            "--listen-peer-urls",
            &peer,
            "--trusted-ca-file",
            ca,
            "--cert-file",
            cert,
            "--key-file",
            key,
        ]);
        let _server = Process::silent(&mut serve);
        let mut put = Command::new("curl");
        put.args(["-fs", "--noproxy", "*", "--cacert", ca, "--cert", cert, "--key", key]);
        put.args(["-d", r#"{"key":"YQ=="}"#, &format!("{url}/v3/kv/put")]);
        until("the put", async || put.output().unwrap().status.success().then_some(())).await;
        let has_record = async || {
            fs::read_to_string(dir.path().join("audit"))
                .ok()?
                .find(r#""Put","certificate":"kontiki""#)
        };
        until("the record", has_record).await;
    });
}
