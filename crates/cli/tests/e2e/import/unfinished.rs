//! The destination of an exact import, before the import has verified it.

use kontiki_server::proto::{
    kontikipb::{ImportAction, ImportRequest, ImportResponse},
    mvccpb::KeyValue,
};
use kontiki_test_support::grpc::Connection;

use super::{Running, Server, history};
use crate::raw;
use crate::servers::{directory, run, shared, until};

fn probe(server: &Server, path: &str) -> String {
    raw::get(server.endpoint(), path)
}

#[test]
fn an_unfinished_import_serves_no_current_data() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let mut to = Server::start(dir.path().join("to"), &[]).await;
        from.says("put a 1");
        Running::import(&from, &to, &[]).until_following().await;
        let save = format!("snapshot save {}", dir.path().join("backup.db").display());
        // The second round follows a restart.
        for _ in 0..2 {
            for line in ["get a", "get a --stream", "endpoint health", &save] {
                let output = to.says(line);
                assert!(output.contains("an import is in progress"), "{line}: {output}");
            }
            let ready = probe(&to, "/readyz");
            assert!(ready.contains(" 503 ") && ready.contains("an import is"), "{ready}");
            assert!(probe(&to, "/livez").contains(" 200 "));
            to.child.kill().unwrap();
            to.child.wait().unwrap();
            to.child = super::serve(&to.dir, to.ports, to.flags);
            until("a local read", async || {
                (to.says("get a --consistency=s") == "a\n1\n").then_some(())
            })
            .await;
        }
        let output = to.says(&format!("import --once --from {}", from.endpoint()));
        assert!(output.contains("The clusters match: 1 keys"), "{output}");
        assert_eq!(to.says("get a"), "a\n1\n");
        assert!(probe(&to, "/readyz").contains(" 200 "));
    });
}

#[test]
fn the_destination_requires_authentication_during_and_after_an_import() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        for line in
            ["put secret 1", "user add root:old", "user add ops:o", "user grant-role ops root"]
        {
            from.says(line);
        }
        from.says("auth enable");
        let flags = ["--from-user=ops:o"];
        Running::import(&from, &to, &flags).until_following().await;
        for line in ["get secret --consistency=s", "import --abort"] {
            let output = to.says(line);
            assert!(output.contains("pass --user"), "{line}: {output}");
        }
        assert_eq!(to.says("get secret --consistency=s --user root:old"), "secret\n1\n");

        // The same command resumes the import.
        let options = etcd_client::ConnectOptions::new().with_user("ops", "o");
        let mut client =
            etcd_client::Client::connect([from.endpoint()], Some(options)).await.unwrap();
        client.user_change_password("root", "new").await.unwrap();
        let import = Running::import(&from, &to, &flags);
        import.until_following().await;
        let output = import.change_over().await;
        assert!(!output.contains("auth enable"), "{output}");
        assert!(to.says("get secret").contains("pass --user"));
        assert_eq!(to.says("user list --user root:new"), "ops\nroot\n");
    });
}

#[test]
fn an_import_does_not_lock_the_operator_out_with_a_passwordless_root() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let flags = &["--allow-passwordless-root"];
        let from = Server::start(dir.path().join("from"), flags).await;
        let to = Server::start(dir.path().join("to"), flags).await;
        for line in [
            "put secret 1",
            "user add root --no-password",
            "user add ops:o",
            "user grant-role ops root",
            "auth enable",
        ] {
            from.says(line);
        }
        let import = format!("import --once --from {} --from-user=ops:o", from.endpoint());
        let refused = to.says(&import);
        assert!(refused.contains("root user has no password"), "{refused}");
        assert_eq!(to.says("get secret --consistency=s"), "");

        // The advice of that error.
        for line in ["user add root:new", "auth enable"] {
            let told = to.says(line);
            assert!(!told.contains("Error"), "{line}: {told}");
        }
        let told = to.says(&format!("{import} --user root:new"));
        assert!(told.contains("The clusters match: 1 keys"), "{told}");
        assert_eq!(to.says("get secret --user root:new"), "secret\n1\n");
    });
}

/// The temporary user remains if an import is killed before it enables authentication.
#[test]
fn an_import_keeps_the_authentication_that_the_operator_enabled() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        from.says("put secret 1");
        for line in ["user add kontiki-import:x", "user add root:r", "auth enable"] {
            to.says(line);
        }
        let output = to.says(&format!("import --once --user root:r --from {}", from.endpoint()));
        assert!(output.contains("The clusters match"), "{output}");
        assert!(to.says("get secret").contains("pass --user"));
    });
}

async fn send(server: &Server, request: ImportRequest) -> ImportResponse {
    let connection = Connection::open(server.endpoint()).await;
    connection.unary("/kontikipb.Maintenance/Import", request).await.unwrap()
}

/// The final keys are equal, because a later put hides the wrong event.
#[test]
fn a_history_that_differs_from_the_source_is_not_accepted() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        let mut client = from.client().await;
        let mut put =
            async |value| client.put("k", value, None).await.unwrap().header().unwrap().revision();
        let created = put("1").await;
        Running::import(&from, &to, &[]).until_following().await;
        let (wrong, last) = (put("2").await, put("3").await);

        let state = send(&to, ImportRequest::default()).await.state.unwrap();
        let mut write = ImportRequest::default();
        write.set_action(ImportAction::Write);
        (write.version, write.importer) = (state.version, state.importer);
        let event = |mod_revision, version, value: &'static str| KeyValue {
            key: "k".into(),
            value: value.into(),
            create_revision: created,
            mod_revision,
            version,
            lease: 0,
        };
        write.events = vec![event(wrong, 2, "wrong"), event(last, 3, "3")];
        send(&to, write).await;

        let output = to.says(&format!("import --once --from {}", from.endpoint()));
        assert!(output.contains("The imported history differs"), "{output}");
        assert!(output.contains("The clusters match"), "{output}");
        assert!(to.says(&format!("get k --rev={wrong}")).contains("compacted"));
        assert_eq!(history(&to, last, last).await, history(&from, last, last).await);
    });
}
