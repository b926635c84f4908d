//! Peer connections that the application opens and accepts.

mod unwind;

use std::{
    fmt, io,
    net::SocketAddr,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc::{self, error::TrySendError},
    task::JoinSet,
    time::timeout,
};

use self::unwind::CatchUnwind;
use super::{
    connector::Security,
    listener::{Arrival, Origin},
    stream::{Stream, boxed},
};
use crate::clock::BoxFuture;

/// The time limit of the hook, which may also resolve the address and greet a proxy.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The streams that may wait for the node. Unlike those in a socket's backlog, each uses a descriptor.
const BACKLOG: usize = 64;

type Hook = dyn Fn(String) -> BoxFuture<'static, io::Result<Stream>> + Send + Sync;

/// Carries the default transport over byte streams that the application supplies, such as those of a
/// shared port, a tunnel or Unix sockets. Pass it to [`Builder::streams`](crate::Builder::streams) or
/// [`HostBuilder::streams`](crate::groups::HostBuilder::streams).
///
/// The node calls your hook for each outgoing connection, and you pass each incoming one to
/// [`accept`](Self::accept). Start accepting before the node starts, because a new node waits for its
/// seeds. Clones are handles to the same streams, which serve one node or host at a time.
///
/// ```
/// # #[cfg(unix)] {
/// use std::io;
///
/// use kontiki::transport::Streams;
/// use tokio::net::{UnixListener, UnixStream};
///
/// /// Each address, such as `a:1`, names a Unix socket.
/// fn unix_sockets(own_address: &str) -> io::Result<Streams> {
///     let streams = Streams::new(|address| UnixStream::connect(format!("/run/myapp/{address}")));
///     let listener = UnixListener::bind(format!("/run/myapp/{own_address}"))?;
///     let incoming = streams.clone();
///     tokio::spawn(async move {
///         while let Ok((stream, _)) = listener.accept().await {
///             incoming.accept(stream, None).ok(); // the peer retries
///         }
///     });
///     Ok(streams)
/// }
/// # }
/// ```
///
/// # The hook
///
/// It receives one `host:port` from the seeds or the membership, and resolves it as it likes. It must
/// not block its thread. It is canceled after five seconds, or after two for a probe, so cache slow
/// lookups. After an error, a timeout or a panic, the node retries.
///
/// **Return [`ConnectionRefused`](io::ErrorKind::ConnectionRefused) only if the peer's own machine has
/// refused the connection.** Followers take that as evidence that their leader's process has exited,
/// and elect another at once. For a proxy's error, return another kind. Failover then takes an election
/// timeout.
///
/// # The streams
///
/// They must be reliable and ordered. On a TCP socket, set `TCP_NODELAY`. The node sends its own
/// keepalives, and secures the streams with its secret or certificates. Without either, it trusts
/// every stream that you accept, so it starts only with
/// [`trust_network`](crate::Builder::trust_network).
#[doc(alias("StreamLayer", "dialer", "multiplex"))]
#[derive(Clone)]
pub struct Streams(Arc<Inner>);

struct Inner {
    hook: Arc<Hook>,
    security: Security,
    attached: Mutex<Option<Attached>>,
}

/// The hook runs in a task of its own, so no caller observes its state after a panic.
impl UnwindSafe for Streams {}
impl RefUnwindSafe for Streams {}

/// The node that has attached last.
struct Attached {
    address: String,
    backlog: mpsc::Sender<Arrival>,
}

/// The error returned by [`Streams::accept`]. The stream is closed, and its peer retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AcceptError {
    /// The node has not started yet, or has stopped.
    #[error("no node is accepting peer connections")]
    NotListening,
    /// 64 earlier streams are still waiting, because the node is recovering its data or has reached its
    /// limit of 256 connections.
    #[error("too many peer connections are waiting")]
    Busy,
}

impl Streams {
    /// Creates streams that open each connection with `dial`.
    pub fn new<F, S>(dial: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let hook: Arc<Hook> = Arc::new(move |address| {
            let dialing = dial(address);
            Box::pin(async move { dialing.await.map(|stream| boxed(CatchUnwind::new(stream))) })
        });
        Self(Arc::new(Inner { hook, security: Security::None, attached: Mutex::default() }))
    }

    /// Like [`new`](Self::new), but the node always uses `secret` on these streams, so its builder
    /// cannot leave them unauthenticated. Requires the `tls` feature.
    #[cfg(feature = "tls")]
    pub fn with_secret<F, S>(
        secret: kontiki_tls::Secret,
        dial: impl Fn(String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        Self::new(dial).secured(Security::Secret(secret))
    }

    /// Like [`with_secret`](Self::with_secret), with certificates.
    #[cfg(feature = "tls")]
    pub fn with_tls<F, S>(
        tls: kontiki_tls::Tls,
        dial: impl Fn(String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        Self::new(dial).secured(Security::Tls(tls))
    }

    #[cfg(feature = "tls")]
    fn secured(self, security: Security) -> Self {
        Self(Arc::new(Inner {
            hook: Arc::clone(&self.0.hook),
            security,
            attached: Mutex::default(),
        }))
    }

    /// Hands a connection from a peer's hook to the node. This does not wait.
    ///
    /// `from` is the peer's socket address, if you know it. It appears in the log. Without it, a node
    /// that must verify the addresses of its TLS clients rejects the stream.
    ///
    /// # Errors
    ///
    /// Fails if no node is listening, or if too many streams are waiting for it.
    pub fn accept(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        from: Option<SocketAddr>,
    ) -> Result<(), AcceptError> {
        let backlog = self.attached().as_ref().map(|attached| attached.backlog.clone());
        let arrival = Arrival { stream: boxed(CatchUnwind::new(stream)), origin: Origin(from) };
        backlog.ok_or(AcceptError::NotListening)?.try_send(arrival).map_err(|error| match error {
            TrySendError::Full(_) => AcceptError::Busy,
            TrySendError::Closed(_) => AcceptError::NotListening,
        })
    }

    /// Returns the listen address of the node that accepts streams now, if any.
    #[must_use]
    pub fn listen_address(&self) -> Option<String> {
        let attached = self.attached();
        let listening = attached.as_ref().filter(|attached| !attached.backlog.is_closed());
        listening.map(|attached| attached.address.clone())
    }

    pub(super) fn security(&self) -> &Security {
        &self.0.security
    }

    /// Directs the accepted streams to the result, until that is dropped.
    pub(super) fn attach(&self, address: &str) -> io::Result<Backlog> {
        let mut attached = self.attached();
        if attached.as_ref().is_some_and(|other| !other.backlog.is_closed()) {
            let why = "another node or host is using these streams";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, why));
        }
        let (backlog, arrivals) = mpsc::channel(BACKLOG);
        *attached = Some(Attached { address: address.to_owned(), backlog });
        Ok(Backlog { address: address.to_owned(), arrivals: Mutex::new(arrivals) })
    }

    pub(super) async fn dial(&self, address: &str) -> io::Result<Stream> {
        let hook = Arc::clone(&self.0.hook);
        let address = address.to_owned();
        // The task contains a panic, and ends when the set is dropped.
        let mut task = JoinSet::new();
        task.spawn(async move { hook(address).await });
        match timeout(DIAL_TIMEOUT, task.join_next()).await {
            Ok(Some(Ok(dialed))) => dialed,
            Ok(_) => Err(io::Error::other("the hook that dials peers has panicked")),
            Err(_) => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "the hook that dials peers timed out"))
            }
        }
    }

    fn attached(&self) -> MutexGuard<'_, Option<Attached>> {
        // Each update is a single assignment.
        self.0.attached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Streams")
            .field("listen_address", &self.listen_address())
            .finish_non_exhaustive()
    }
}

/// The accepted streams that the node has not taken yet.
#[derive(Debug)]
pub(crate) struct Backlog {
    pub(super) address: String,
    /// Only one task polls it at a time.
    arrivals: Mutex<mpsc::Receiver<Arrival>>,
}

impl Backlog {
    pub(super) fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<Arrival> {
        let mut arrivals = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
        // Once all handles are gone, nothing arrives any more.
        std::task::ready!(arrivals.poll_recv(cx)).map_or(Poll::Pending, Poll::Ready)
    }
}
