//! A listener that serves peers at once, and clients once the node has started.

use std::{
    fmt,
    future::pending,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{Router, extract::Request, response::IntoResponse as _, routing::any};
use tokio::{sync::oneshot, task::JoinSet};
use tower_service::Service as _;

use crate::{
    server::{self, Listener, Service},
    wire::{LIVENESS_PATH, Refusal},
};

/// An HTTP port that peers and clients share. Created by [`Peers::listen`](crate::Peers::listen).
/// Dropping it closes the port and the connections of clients. Those of peers belong to the node.
///
/// It has the limits of [`serve`](crate::serve), which do not apply to peers. While clients use all of
/// its connections, further clients get the status 503 instead of waiting, except at `/livez`.
#[must_use = "dropping it closes the port"]
pub struct SharedPort {
    clients: Arc<OnceLock<Router>>,
    /// Takes the grace period.
    stop: oneshot::Sender<Duration>,
    task: JoinSet<()>,
}

impl SharedPort {
    pub(super) fn start(listener: Listener, peers: Service) -> Self {
        let clients = Arc::new(OnceLock::<Router>::new());
        let routes = Arc::clone(&clients);
        let forward = move |request: Request| async move {
            match routes.get() {
                Some(routes) => routes.clone().call(request).await.into_response(),
                // A restart would not help a node that waits for its seeds.
                None if request.uri().path() == LIVENESS_PATH => "ok\n".into_response(),
                None => Refusal::unavailable("the node is starting; retry later").into_response(),
            }
        };
        let router = peers.router.clone().fallback(forward.clone());
        // Nor would it help a node that has too many clients.
        let overflow = peers
            .router
            .route(LIVENESS_PATH, any(forward))
            .fallback(|| async { Refusal::unavailable("too many connections; retry later") });
        let service = Service { router, overflow: Some(overflow), ..peers };
        let (stop, stopped) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut grace_period = Duration::ZERO;
            let signal = async { grace_period = stopped.await.unwrap_or_default() };
            let open = server::accept(listener, service, signal).await;
            open.drain(grace_period).await;
        });
        Self { clients, stop, task }
    }

    /// Serves `router` to clients until the future is dropped. It keeps running after a node has
    /// stopped, so also wait for [`Raft::stopped`](kontiki::Raft::stopped).
    pub async fn serve(self, router: Router) {
        self.serve_with_shutdown(router, pending(), Duration::ZERO).await;
    }

    /// Like [`serve`](Self::serve), with the graceful shutdown of
    /// [`serve_with_shutdown`](crate::serve_with_shutdown). Connected peers stay connected.
    pub async fn serve_with_shutdown(
        self,
        router: Router,
        signal: impl Future<Output = ()>,
        grace_period: Duration,
    ) {
        let Self { clients, stop, task } = self;
        clients.get_or_init(|| router.with_state(())); // builds the routes once
        signal.await;
        if stop.send(grace_period).is_ok() {
            task.join_all().await;
        }
    }
}

impl fmt::Debug for SharedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedPort").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use kontiki::{Application, Context, Raft, Typed, tls::Secret};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;
    use crate::Peers;

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Idle;

    impl Application for Idle {
        type Command = ();
        type Response = ();

        fn apply(&mut self, (): (), _: &Context) {}
    }

    async fn request(address: &str, head: &str) -> (TcpStream, String) {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(format!("GET {head}\r\n\r\n").as_bytes()).await.unwrap();
        let mut line = *b"HTTP/1.1 200";
        stream.read_exact(&mut line).await.unwrap();
        (stream, String::from_utf8_lossy(&line[9..]).into_owned())
    }

    #[tokio::test]
    async fn peers_and_liveness_probes_do_not_need_the_connections_of_clients() {
        let address = format!("127.0.0.1:{}", kontiki_test_support::free_ports(1)[0]);
        let peers =
            Peers::with_secret(Secret::new("0123456789abcdef0123456789abcdef").unwrap()).unwrap();
        let service = Service { limit: 2, ..Service::new(peers.router(), None) };
        let port = SharedPort::start(server::bind(&address).await.unwrap(), service);
        port.clients
            .set(Router::new().route("/", get(async || ())).route("/livez", get(async || ())))
            .unwrap();
        let dir = tempfile::tempdir().unwrap();
        let node = Raft::builder(1, Typed::new(Idle)).data_dir(dir.path());
        let node = node.bootstrap([(1, &address)]);
        let _node = node.streams(peers.streams()).start().await.unwrap();

        let peer = "/kontiki/peer HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: kontiki-peer";
        let client = "/ HTTP/1.1";
        let mut open = Vec::new();
        for head in [peer, peer, peer, client, client, client, peer, "/livez HTTP/1.1"] {
            open.push(request(&address, head).await);
        }
        let statuses: Vec<_> = open.iter().map(|(_, status)| status).collect();
        assert_eq!(statuses, ["101", "101", "101", "200", "200", "503", "101", "200"]);
    }
}
