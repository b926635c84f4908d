//! Tests of running servers that need access to their internals.

mod alarms;
mod fixture;
mod full_disk;
mod full_memory;
mod limited_disk;
mod provisional_watches;

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kontiki::{RealDisk, SnapshotWriter as _, StateMachine as _};
use kontiki_store::{Bytes, PutRequest, Request, Store, StoreOptions};
use kontiki_test_support::{DiskHooks, HookedDisk};
use tokio::time;

use super::{Server, running::recovery::store_failed};
use crate::{
    ServerConfig, ServerOptions,
    config::settings::Settings,
    environment::System,
    state::{auth::Tokens, machine::KvMachine, members::MemberRegistry, readiness::Readiness},
    storage::{data_dir::store_dir, repair, reserve::Reserve},
};

/// Flips a bit in every occurrence of `from` in the file.
fn damage(path: &Path, from: &[u8]) {
    use std::io::{Seek, SeekFrom, Write};

    let content = std::fs::read(path).unwrap();
    let places: Vec<usize> =
        (0..content.len()).filter(|&at| content[at..].starts_with(from)).collect();
    assert!(!places.is_empty(), "the value is on disk");
    // In place, because a running server may append to the file.
    let mut file = std::fs::File::options().write(true).open(path).unwrap();
    for at in places {
        file.seek(SeekFrom::Start(at as u64)).unwrap();
        file.write_all(&[content[at] ^ 1]).unwrap();
    }
}

fn corrupt() -> kontiki_store::Fatal {
    kontiki_store::Fatal::Corrupt { file: "1.seg".into(), offset: 7, what: "a test".to_owned() }
}

/// Corrupt data is never served, and is reported even without writes.
#[tokio::test]
async fn corruption_found_by_a_read_stops_the_server() {
    let dir = tempfile::tempdir().unwrap();
    let config = ServerConfig {
        data_dir: dir.path().join("data"),
        listen_client_urls: vec!["http://127.0.0.1:0".into()],
        listen_peer_urls: vec!["http://127.0.0.1:0".into()],
        ..ServerConfig::default()
    };
    let server = Server::start(config).await.unwrap();
    let read = server.service.report_corruption::<()>(Err(corrupt().into()));
    assert!(read.is_err());
    let fault = time::timeout(Duration::from_secs(30), server.failed()).await.unwrap();
    assert!(repair::damage_of(&fault).is_some(), "{fault}");
    server.shutdown().await.unwrap();
}

/// A leader must not retry a corrupt snapshot forever.
#[tokio::test]
async fn corruption_found_by_a_snapshot_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        StoreOptions { value_cache_bytes: 0, background: false, ..StoreOptions::default() };
    let store = Arc::new(Store::open(dir.path(), options).unwrap());
    let value = Bytes::from_static(b"a value that is nowhere else");
    let put = PutRequest { key: "k".into(), value: value.clone(), ..PutRequest::default() };
    store.apply(&[(1, 1, Request::Put(put))], (1, 1)).unwrap();
    store.flush().unwrap();
    let registry = MemberRegistry::new(&[], "t", "a", false);
    let readiness = Readiness::open(Arc::new(RealDisk), dir.path().to_owned(), &store).unwrap();
    let options = ServerOptions::default();
    let reserve = Reserve::new(Arc::new(RealDisk), dir.path().to_owned(), &options);
    let settings = Settings::new(&ServerConfig::default(), &options);
    let (env, tokens) = (System::current(), Tokens::new(&options).unwrap());
    let mut machine = KvMachine::new(&env, &settings, store, registry, readiness, reserve, tokens);
    damage(&dir.path().join("00000001-0000000000000001-00000000.seg"), &value);
    let snapshot = machine.snapshot().unwrap();
    assert!(snapshot.write_to(&mut Vec::new()).is_err());
    let fault = machine.signals.store_fault.borrow().clone();
    assert!(matches!(fault, Some(kontiki_store::Fatal::Corrupt { .. })), "{fault:?}");
}

/// Fails every sync once it is set.
#[derive(Debug, Default)]
struct FailingSync(AtomicBool);

impl DiskHooks for FailingSync {
    fn before_sync_data(&self) -> std::io::Result<()> {
        if self.0.load(Ordering::Relaxed) { Err(std::io::Error::other("a test")) } else { Ok(()) }
    }
}

/// An idle server must also stop when its store fails.
#[tokio::test]
async fn a_store_failure_is_reported_without_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let hooks = Arc::new(FailingSync::default());
    let options = StoreOptions { background: false, ..StoreOptions::default() };
    let disk = HookedDisk::new(RealDisk, Arc::clone(&hooks));
    let store = Store::open_on(disk, dir.path(), options).unwrap();
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    store.apply(&[(1, 1, Request::Put(put))], (1, 1)).unwrap();
    let well = time::timeout(Duration::from_millis(10), store_failed(&store)).await;
    assert!(well.is_err());

    hooks.0.store(true, Ordering::Relaxed);
    assert!(store.flush().is_err());
    let fatal = time::timeout(Duration::from_secs(30), store_failed(&store)).await.unwrap();
    assert!(matches!(fatal, kontiki_store::Fatal::Io { .. }), "{fatal}");
}

/// Corruption that closes the store of an idle server is repaired too.
#[tokio::test]
async fn corruption_that_closes_the_store_is_reported_without_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let config = ServerConfig { cache_bytes: Some(0), ..ServerConfig::on_free_ports(dir.path()) };
    let store_dir = store_dir(&config.data_dir);
    let server = Server::start(config).await.unwrap();
    assert!(server.ready().await);
    let value = Bytes::from_static(b"a value that is nowhere else");
    let put = PutRequest { key: "k".into(), value: value.clone(), ..PutRequest::default() };
    server.service.propose(Request::Put(put.clone()).encode()).await.unwrap();
    let store = &server.service.store;
    store.flush().unwrap();

    damage(&store_dir.join("00000001-0000000000000001-00000000.seg"), &value);
    // This command needs the old value, so it fails before it changes the applied index.
    let put = PutRequest { ignore_value: true, value: Bytes::new(), ..put };
    assert!(store.apply(&[(1_000, 1, Request::Put(put))], (1_000, 1)).is_err());
    assert!(store.check().is_err(), "the store is closed");
    let fault = time::timeout(Duration::from_secs(30), server.failed()).await.unwrap();
    assert!(repair::damage_of(&fault).is_some(), "{fault}");
}
