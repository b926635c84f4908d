//! Logins and the validity of tokens.

use std::{cell::Cell, fs, rc::Rc, time::SystemTime};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::hmac;
use tempfile::NamedTempFile;
use tokio::task::JoinSet;

use super::{
    client::{Api, next},
    cluster, enable_auth,
};
use crate::servers::{Servers, alone, kontiki, run, shared, until};

const SECRET: &[u8] = b"the shared secret of these tests";

async fn jwt_cluster() -> (Servers, Api, NamedTempFile) {
    let key = NamedTempFile::new().unwrap();
    fs::write(&key, SECRET).unwrap();
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display());
    let servers = cluster(&[&flag]).await;
    let root = enable_auth(&Api::at(&servers, 0)).await;
    (servers, root, key)
}

/// A token for `app` from another issuer. The times are in seconds from now.
fn external_token(revision: u64, not_before: i64, expires: i64) -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let [nbf, exp] = [not_before, expires].map(|offset| now.saturating_add_signed(offset));
    let claims = format!(r#"{{"username":"app","revision":{revision},"nbf":{nbf},"exp":{exp}}}"#);
    let signed = [r#"{"alg":"HS256"}"#, &claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

#[test]
fn a_login_that_races_with_a_password_change_gets_no_lasting_token() {
    let _shared = shared();
    run(async {
        let servers = cluster(&["--bcrypt-cost=6"]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        let mut logins = JoinSet::new();
        for _ in 0..4 {
            let api = root.clone();
            logins.spawn(async move {
                let mut last = None;
                while let Ok(app) = api.login("app", "app").await {
                    last = Some(app);
                }
                last
            });
        }
        root.login("app", "app").await.unwrap();
        root.set_password("app", "new").await.unwrap();
        let sessions: Vec<_> = logins.join_all().await.into_iter().flatten().collect();
        assert!(!sessions.is_empty());
        for app in sessions {
            assert_eq!(app.put("app/k", "x").await.unwrap_err(), "invalid auth token");
        }
    });
}

#[test]
fn reads_do_not_queue_behind_logins() {
    let _alone = alone();
    run(async {
        let servers = cluster(&["--bcrypt-cost=8"]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        let (mut logins, finished) = (JoinSet::new(), Rc::new(Cell::new(0)));
        for _ in 0..300 {
            let (api, finished) = (root.clone(), Rc::clone(&finished));
            logins.spawn_local(async move {
                api.login("app", "app").await.unwrap();
                finished.set(finished.get() + 1);
            });
        }
        logins.join_next().await.unwrap().unwrap();
        root.count("app/", false).await.unwrap();
        assert!(finished.get() < 200, "the read waited for {} logins", finished.get());
    });
}

#[test]
fn an_empty_password_disables_login() {
    let _shared = shared();
    run(async {
        let servers = cluster(&[]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        root.set_password("app", "").await.unwrap();
        for password in ["", "app"] {
            assert!(
                root.login("app", password)
                    .await
                    .is_err_and(|error| error.starts_with("authentication failed"))
            );
        }
        assert_eq!(root.set_password("root", "").await.unwrap_err(), "invalid auth management");
    });
}

#[test]
fn a_token_is_not_valid_before_its_time() {
    let _shared = shared();
    run(async {
        let (_servers, root, _key) = jwt_cluster().await;
        root.with_token(&external_token(100, 0, 7200)).put("app/k", "x").await.unwrap();
        let early = root.with_token(&external_token(100, 3600, 7200));
        assert_eq!(early.put("app/k", "x").await.unwrap_err(), "invalid auth token");
    });
}

#[test]
fn a_watch_outlives_its_token() {
    let _shared = shared();
    run(async {
        let (_servers, root, _key) = jwt_cluster().await;
        // The server allows 60 seconds of clock skew.
        let app = root.with_token(&external_token(100, -100, -55));
        let mut watch = app.watch("app/k").await.unwrap();
        until("the token expires", async || app.count("app/", true).await.err()).await;
        root.add_role("unrelated").await.unwrap();
        root.put("app/k", "x").await.unwrap();
        assert_eq!(next(&mut watch).await.unwrap().events.len(), 1);
    });
}

#[test]
fn a_restore_does_not_revalidate_old_tokens() {
    let _shared = shared();
    run(async {
        let (mut servers, root, _key) = jwt_cluster().await;
        let before = root.login("app", "app").await.unwrap().token;
        root.set_password("app", "in the backup").await.unwrap();
        let file = servers.dir.path().join("backup.db").display().to_string();
        let saved = kontiki(&[
            "snapshot",
            "save",
            &file,
            "--user=root:root",
            "--endpoints",
            &servers.endpoint(0),
        ]);
        assert!(saved.status.success(), "{saved:?}");
        root.set_password("app", "later").await.unwrap();
        let after = root.login("app", "later").await.unwrap().token;
        (0..3).for_each(|index| servers.kill(index));
        for index in 0..3 {
            fs::remove_dir_all(servers.data_dir(index)).unwrap();
            let wanted = ["--name=", "--data-dir=", "--initial-cluster=", "--initial-advertise"];
            let flags = servers.flags(index);
            let mut args = vec!["snapshot", "restore", &file];
            args.extend(
                flags
                    .iter()
                    .map(String::as_str)
                    .filter(|flag| wanted.iter().any(|name| flag.starts_with(name))),
            );
            assert!(kontiki(&args).status.success());
            servers.start(index);
        }
        let app = until("a login", async || root.login("app", "in the backup").await.ok()).await;
        app.put("app/k", "x").await.unwrap();
        for token in [before, after, external_token(1, 0, 3600)] {
            assert_eq!(
                app.with_token(&token).put("app/k", "x").await.unwrap_err(),
                "revision of auth store is old"
            );
        }
    });
}
