//! Tests the log output of two groups in one process. This is a separate binary because it captures
//! all output.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::{
    io::{self, Write},
    net::TcpListener,
    sync::{Arc, Mutex},
};

use kontiki::{Command, EntryId, LogOptions, Raft, StateMachine};

#[derive(Debug)]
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

#[derive(Clone, Debug, Default)]
struct Lines(Arc<Mutex<Vec<u8>>>);

impl Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Both groups have a node 1 and a node 2.
#[tokio::test]
async fn every_log_line_includes_the_group() {
    let lines = Lines::default();
    let writer = lines.clone();
    tracing_subscriber::fmt()
        .with_ansi(false)
        .with_max_level(tracing::Level::DEBUG)
        .with_writer(move || writer.clone())
        .init();
    let dir = tempfile::tempdir().unwrap();
    for group in ["orders", "users"] {
        let sockets = [1, 2].map(|id| (id, TcpListener::bind("127.0.0.1:0").unwrap()));
        let members =
            sockets.each_ref().map(|(id, socket)| (*id, socket.local_addr().unwrap().to_string()));
        let mut nodes = Vec::new();
        for (id, socket) in sockets {
            let node = Raft::builder(id, Nothing)
                .group(group)
                .data_dir(dir.path().join(format!("{group} {id}")))
                .bootstrap(members.clone())
                .listener(socket)
                .log_options(LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() })
                .start();
            nodes.push(node.await.unwrap());
        }
        for node in &nodes {
            node.propose("x").await.unwrap();
        }
    }
    let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
    // A proposal is logged in the caller's span.
    let is_own = |line: &&str| line.contains(" kontiki") && !line.contains("proposal{");
    let own: Vec<&str> = text.lines().filter(is_own).collect();
    for named in ["orders", "users"].map(|group| format!("kontiki{{group=\"{group}\"}}")) {
        for part in ["kontiki::runtime::driver", "tcp::accept", "tcp::lane"] {
            let is_there = |line: &&str| line.contains(&named) && line.contains(part);
            assert!(own.iter().any(is_there), "{named} {part}: {text}");
        }
    }
    for line in own {
        assert!(line.contains("kontiki{group="), "{line}");
    }
}
