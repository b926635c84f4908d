//! Change feeds on a local node.

use std::fs::File;

use kontiki::Retry;
use kontiki_sqlite::{Db, sql::Builder};

use super::bank::{Bank, SCHEMA, Transfer, TransfersAfter};
use crate::{
    app::{soon, until},
    site::{Site, assert_fails},
};

async fn bank(node: Builder) -> Db<Bank> {
    node.migrations([SCHEMA]).extension().start().await.unwrap()
}

async fn pay(db: &Db<Bank>, memo: &str) {
    db.call(Transfer { payer: 1, payee: 2, amount: 1, memo: memo.to_owned() }).await.unwrap();
}

#[tokio::test]
async fn a_local_feed_survives_a_restart_but_not_a_restore() {
    let site = Site::new(1);
    let db = bank(site.node(0)).await;
    db.raft().backup(File::create(site.path("backup")).unwrap()).await.unwrap();
    let mut feed = db.feed(None);
    let (events, ()) = tokio::join!(feed.next(TransfersAfter(0)), pay(&db, "lost"));
    assert_eq!(events.unwrap(), [(1, "lost".to_owned())]);
    let origin = feed.origin();
    db.shutdown().await.unwrap();
    let db = bank(site.node(0)).await;
    assert_eq!(db.feed(origin).next(TransfersAfter(0)).await.unwrap().len(), 1);

    let second_site = Site::new(1);
    let restored = bank(second_site.node(0).restore(site.path("backup"))).await;
    // A plain query would skip this transfer, which reuses the ID of the lost one.
    pay(&restored, "new").await;
    let error = soon(restored.feed(origin).next(TransfersAfter(1))).await.unwrap_err();
    assert!(error.is_restored() && error.retry() == Retry::No, "{error}");
    assert_eq!(restored.feed(None).next(TransfersAfter(0)).await.unwrap(), [(1, "new".to_owned())]);

    let third_site = Site::new(1);
    let other = bank(third_site.node(0)).await;
    assert_fails(soon(other.feed(origin).next(TransfersAfter(1))).await, "another cluster");
}

#[tokio::test]
async fn a_local_feed_has_its_origin_before_the_first_event() {
    let site = Site::new(1);
    let db = bank(site.node(0)).await;
    let mut feed = db.feed(None);
    until(async || {
        tokio::select! {
            biased;
            _ = feed.next(TransfersAfter(0)) => panic!("the feed has an event"),
            () = async {} => {}
        }
        feed.origin().is_some()
    })
    .await;
}
