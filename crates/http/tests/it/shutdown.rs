//! Graceful shutdown.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use axum::{Router, routing::get};
use futures_util::FutureExt as _;
use kontiki_http::ServeError;
use kontiki_test_support::free_ports;
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    sync::{Barrier, oneshot},
    task::JoinHandle,
    time::timeout,
};

use crate::common::{rest, skip, status};

/// Shorter than the time after which an idle connection is closed anyway.
const PROMPTLY: Duration = Duration::from_secs(8);

/// A server whose route `/slow` waits at `barrier` twice.
struct Stoppable {
    address: (&'static str, u16),
    barrier: Arc<Barrier>,
    task: JoinHandle<Result<(), ServeError>>,
}

impl Stoppable {
    fn start(grace_period: Duration) -> (Self, oneshot::Sender<()>) {
        let address = ("127.0.0.1", free_ports(1)[0]);
        let barrier = Arc::new(Barrier::new(2));
        let shared = Arc::clone(&barrier);
        let slow = async move || {
            shared.wait().await;
            shared.wait().await;
            "finished"
        };
        let router = Router::new().route("/slow", get(slow));
        let (stop, signal) = oneshot::channel();
        let mut serve =
            kontiki_http::serve_with_shutdown(address, router, signal.map(drop), grace_period)
                .boxed();
        assert!((&mut serve).now_or_never().is_none(), "the first poll binds the port");
        (Self { address, barrier, task: tokio::spawn(serve) }, stop)
    }

    async fn send(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    /// Returns once the handler runs. All earlier connections have then been accepted.
    async fn begin_slow_request(&self) -> TcpStream {
        let stream = self.send("GET /slow HTTP/1.1\r\n\r\n").await;
        self.barrier.wait().await;
        stream
    }
}

#[tokio::test]
async fn a_request_in_flight_finishes_while_other_connections_are_closed_or_refused() {
    let (server, stop) = Stoppable::start(Duration::MAX);
    let mut unused = server.send("").await;
    let mut idle = server.send("GET /other HTTP/1.1\r\n\r\n").await;
    assert_eq!(status(&mut idle).await, 404);
    let mut in_flight = server.begin_slow_request().await;
    stop.send(()).unwrap();
    for stream in [&mut unused, &mut idle] {
        timeout(PROMPTLY, rest(stream)).await.unwrap();
    }
    let error = TcpStream::connect(server.address).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    assert!(!server.task.is_finished());

    server.barrier.wait().await;
    assert_eq!(status(&mut in_flight).await, 200);
    assert!(timeout(PROMPTLY, rest(&mut in_flight)).await.unwrap().ends_with(b"finished"));
    timeout(PROMPTLY, server.task).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn a_stuck_request_is_closed_after_the_grace_period() {
    let (server, stop) = Stoppable::start(Duration::from_secs(600));
    let mut unused = server.send("").await;
    let mut stuck = server.begin_slow_request().await;
    stop.send(()).unwrap();
    rest(&mut unused).await; // the grace period has begun
    skip(500).await;
    assert!(!server.task.is_finished());
    skip(100).await;
    timeout(PROMPTLY, server.task).await.unwrap().unwrap().unwrap();
    assert_eq!(rest(&mut stuck).await, b"");
}
