//! Clusters of `Db`, on real files and sockets.

use std::{
    fmt::Debug,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use kontiki::db::Database as _;
use kontiki_sqlite::{
    Db, Sqlite,
    sql::{Builder, Error},
};
use kontiki_test_support::{free_ports, wait_until_free};
use tempfile::TempDir;

use crate::app::soon;

/// The directories and addresses of a cluster.
pub(crate) struct Site {
    pub(crate) dir: TempDir,
    pub(crate) seeds: Vec<String>,
}

impl Site {
    pub(crate) fn new(size: usize) -> Self {
        let seeds = free_ports(size).iter().map(|port| format!("127.0.0.1:{port}")).collect();
        Self { dir: tempfile::tempdir().unwrap(), seeds }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The address for a node that is about to start.
    pub(crate) fn free_address(&self, at: usize) -> &str {
        wait_until_free(self.seeds[at].parse::<SocketAddr>().unwrap().port());
        &self.seeds[at]
    }

    pub(crate) fn node(&self, at: usize) -> Builder {
        Db::builder(self.path(&at.to_string()), self.free_address(at), &self.seeds)
    }

    pub(crate) async fn start(&self, configure: impl Fn(Builder) -> Builder) -> Vec<Db> {
        let starts = (0..self.seeds.len()).map(|at| tokio::spawn(configure(self.node(at)).start()));
        let mut nodes = Vec::new();
        for start in starts.collect::<Vec<_>>() {
            nodes.push(soon(start).await.unwrap().unwrap());
        }
        nodes
    }
}

pub(crate) async fn single(schema: &str) -> (Site, Db) {
    let site = Site::new(1);
    let db = site.start(|node| node.migrations([schema])).await.remove(0);
    (site, db)
}

pub(crate) async fn stop(nodes: Vec<Db>) {
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

#[track_caller]
pub(crate) fn assert_fails<T: Debug>(result: Result<T, Error>, reason: &str) {
    let message = kontiki::with_causes(&result.unwrap_err());
    assert!(message.contains(reason), "{message}");
}

/// Asserts that the exports of all nodes are equal, and returns their contents.
pub(crate) async fn contents(nodes: &[Db]) -> Vec<String> {
    let mut dumps = Vec::new();
    for node in nodes {
        let dir = tempfile::tempdir().unwrap();
        node.query::<i64>("SELECT 1", ()).await.unwrap();
        node.export(dir.path().join("db")).await.unwrap();
        dumps.push(dump(&dir.path().join("db")));
    }
    dumps.dedup();
    assert_eq!(dumps.len(), 1, "{dumps:#?}");
    dumps.remove(0)
}

pub(crate) fn dump(path: &Path) -> Vec<String> {
    Sqlite::dump(&Sqlite::open(path).unwrap().view().unwrap()).unwrap()
}
