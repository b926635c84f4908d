//! Leases that change at the source during an import.

use etcd_client::{Client, LeaseGrantOptions, PutOptions};
use rustix::process::Signal;

use super::{Revisions, Running, Server};
use crate::servers::{directory, run, shared, signal};

async fn grant(client: &mut Client, id: i64, ttl: i64, key: Option<&str>) {
    client.lease_grant(ttl, Some(LeaseGrantOptions::new().with_id(id))).await.unwrap();
    if let Some(key) = key {
        client.put(key, "v", Some(PutOptions::new().with_lease(id))).await.unwrap();
    }
}

async fn revision(client: &mut Client) -> i64 {
    client.get("a", None).await.unwrap().header().unwrap().revision()
}

/// The IDs and granted TTLs of all leases.
async fn leases(server: &Server) -> Vec<(i64, i64)> {
    let (mut client, mut found) = (server.client().await, Vec::new());
    for lease in client.leases().await.unwrap().leases() {
        let ttl = client.lease_time_to_live(lease.id(), None).await.unwrap().granted_ttl();
        found.push((lease.id(), ttl));
    }
    found
}

fn leases_follow_the_source(revisions: Revisions, is_killed: bool) {
    let _shared = shared();
    run(async {
        let dir = directory();
        let from = Server::start(dir.path().join("from"), &[]).await;
        let to = Server::start(dir.path().join("to"), &[]).await;
        let flags = revisions.prepare(&to);
        let mut client = from.client().await;
        for (id, key) in [(1, Some("a")), (2, None), (3, Some("c")), (4, None)] {
            grant(&mut client, id, 600, key).await;
        }
        let mut import = Running::import(&from, &to, flags);
        import.until_following().await;
        signal(&import.child, if is_killed { Signal::KILL } else { Signal::STOP });
        let first = revision(&mut client).await + 1;
        for id in 1..=4 {
            client.lease_revoke(id).await.unwrap();
        }
        grant(&mut client, 1, 300, Some("b")).await;
        grant(&mut client, 2, 900, None).await;
        let last = revision(&mut client).await;
        if is_killed {
            import = Running::import(&from, &to, &[]);
            import.until_following().await;
        } else {
            signal(&import.child, Signal::CONT);
        }
        let output = import.change_over().await;
        assert_eq!(leases(&to).await, [(1, 300), (2, 900)], "{output}");
        assert_eq!(to.content(), from.content());
        if revisions == Revisions::Preserved {
            assert_eq!(
                super::history(&to, first, last).await,
                super::history(&from, first, last).await
            );
        }
    });
}

#[test]
fn a_lease_that_is_granted_again_gets_its_new_ttl() {
    leases_follow_the_source(Revisions::Preserved, false);
}

#[test]
fn a_resumed_import_replicates_the_lease_changes_that_it_missed() {
    leases_follow_the_source(Revisions::Preserved, true);
}

#[test]
fn an_import_with_new_revisions_replicates_lease_changes() {
    leases_follow_the_source(Revisions::New, true);
}
