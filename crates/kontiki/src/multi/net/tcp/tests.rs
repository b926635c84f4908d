//! Tests of the handshake between hosts, with real sockets.

use std::task::Waker;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::{runtime::mailbox::Mailbox, transport::tcp::outdated::capture::Log};

const CLUSTER: u64 = 7;
const WRONG_VERSION: u8 = 1;

fn hello(version: u8, lane: u8, from: u64, to: u64) -> Vec<u8> {
    let ids = [CLUSTER, from, to].map(u64::to_le_bytes);
    [b"KTKHOSTS", &[version, lane][..], ids.as_flattened()].concat()
}

/// Greets host 1 as host 2, and returns the verdict.
async fn greet(address: &str, version: u8, lane: u8) -> u8 {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&hello(version, lane, 2, 1)).await.unwrap();
    stream.read_u8().await.unwrap()
}

#[tokio::test]
async fn an_outdated_host_is_refused_in_both_directions_and_logged_once() {
    let log = Log::start();
    let old_host = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let connector = Connector::default();
    let listener = connector.bind("127.0.0.1:0").await.unwrap();
    let address = listener.address().unwrap();
    let (mut network, connections) = HostNetwork::new(NetworkSettings {
        host: HostId(1),
        cluster: CLUSTER,
        connector,
        frame_bytes_max: 1024,
        queue_bytes_max: 1024,
    });
    network.set_address(HostId(2), &old_host.local_addr().unwrap().to_string());
    let inputs = Mailbox::default();
    let running = connections.start(listener, FrameSink(inputs.clone()));

    // There are three lanes, so some of these are reconnects. None falls back to version 1.
    for lane in [0, 1, 2, 0, 1, 2] {
        let (mut stream, _) = old_host.accept().await.unwrap();
        let mut received = [0; 34];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(received[..], hello(2, received[9], 1, 2));
        stream.write_u8(WRONG_VERSION).await.unwrap();
        assert_eq!(greet(&address, 1, lane).await, WRONG_VERSION);
    }
    assert_eq!(network.room(HostId(2), HostLane::Control), None);
    assert!(inputs.take(Waker::noop()).is_empty());
    log.assert_one_refusal();

    assert_eq!(greet(&address, 2, 0).await, 0, "the host is upgraded");
    running.close().await;
}
