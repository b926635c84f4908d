//! Tests restarts while another thread starts processes. A child shares the sockets of its parent
//! until it executes its program. This is a separate binary because that would disturb other tests.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::{
    io,
    net::TcpListener,
    process,
    sync::{
        Arc,
        mpsc::{self, TryRecvError},
    },
    thread,
};

use kontiki::{
    Builder, Command, EntryId, Host, LogOptions, Raft, StateMachine, groups::HostBuilder,
    storage::MemoryDisk,
};
use kontiki_test_support::free_ports;

/// If a stop only closed its listeners, about a quarter of these would fail.
const RESTARTS: usize = 200;

struct Nothing;

impl StateMachine for Nothing {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {}

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// Starts processes until the returned sender is dropped.
fn start_processes() -> mpsc::Sender<()> {
    let (running, stopped) = mpsc::channel();
    thread::spawn(move || {
        while stopped.try_recv() == Err(TryRecvError::Empty) {
            process::Command::new("true").status().unwrap();
        }
    });
    running
}

fn free_address() -> String {
    format!("127.0.0.1:{}", free_ports(1)[0])
}

fn small_log() -> LogOptions {
    LogOptions { segment_bytes: 64 << 10, spares: 1, ..LogOptions::default() }
}

fn node(address: &str) -> Builder<Nothing> {
    let builder = Raft::builder(1, Nothing).bootstrap([(1, address)]);
    builder.disk(Arc::new(MemoryDisk::default())).data_dir("data").log_options(small_log())
}

fn host(address: &str) -> HostBuilder {
    let builder = Host::builder(1).peers([(1, address)]);
    builder.disk(Arc::new(MemoryDisk::default())).data_dir("data").log_options(small_log())
}

#[tokio::test]
async fn a_node_restarts_immediately_on_its_addresses() {
    let _processes = start_processes();
    let address = free_address();
    let other = free_address();
    for _ in 0..RESTARTS {
        node(&address).also_listen(&other).start().await.unwrap().shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_host_restarts_immediately_on_its_address() {
    let _processes = start_processes();
    let address = free_address();
    for _ in 0..RESTARTS {
        host(&address).start().await.unwrap().shutdown().await.unwrap();
    }
}

/// With socket activation, the service manager passes the same socket to the next process.
#[tokio::test]
async fn a_supplied_socket_keeps_listening_after_a_shutdown() {
    let socket = TcpListener::bind(free_address()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let raft = node(&address).listener(socket.try_clone().unwrap()).start().await.unwrap();
    raft.shutdown().await.unwrap();
    std::net::TcpStream::connect(&address).unwrap();
    let host = host(&address).listener(socket.try_clone().unwrap()).start().await.unwrap();
    host.shutdown().await.unwrap();
    std::net::TcpStream::connect(&address).unwrap();
}
