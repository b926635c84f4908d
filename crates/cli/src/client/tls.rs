//! TLS connections, configured by etcdctl's flags.

use std::{
    io::{self, IoSlice},
    os::fd::OwnedFd,
    path::PathBuf,
    pin::Pin,
    sync::OnceLock,
    task::{Context, Poll},
};

use clap::Args;
use http::Uri;
use hyper_util::rt::TokioIo;
use kontiki_server::tls::{Stream, Tls, TlsOptions};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
    sync::oneshot,
};
use tower_service::Service;

use crate::failure::{Failure, with_causes};

/// TLS options. Any of them makes `https` the default scheme of the endpoints.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct TlsArgs {
    /// CA certificate for verifying the servers (default: the system trust store)
    #[arg(long, global = true, value_name = "FILE", env = "KONTIKI_CACERT", hide_env = true)]
    pub(crate) cacert: Option<PathBuf>,

    /// Client certificate for TLS authentication
    #[arg(id = "client_cert", long = "cert", global = true, value_name = "FILE")]
    #[arg(env = "KONTIKI_CERT", hide_env = true)]
    pub(crate) cert: Option<PathBuf>,

    /// Private key of the client certificate
    #[arg(id = "client_key", long = "key", global = true, value_name = "FILE")]
    #[arg(env = "KONTIKI_KEY", hide_env = true)]
    pub(crate) key: Option<PathBuf>,

    /// Skip verification of server certificates
    #[arg(long, global = true)]
    pub(crate) insecure_skip_tls_verify: bool,

    #[arg(skip)]
    loaded: OnceLock<Tls>,
}

impl TlsArgs {
    /// Skips verification, for local servers that this program has started.
    pub(crate) fn unverified() -> Self {
        Self { insecure_skip_tls_verify: true, ..Self::default() }
    }

    /// Creates the options for a second cluster, which has its own flags.
    pub(crate) fn new(
        cacert: Option<PathBuf>,
        cert: Option<PathBuf>,
        key: Option<PathBuf>,
        insecure_skip_tls_verify: bool,
    ) -> Self {
        Self { cacert, cert, key, insecure_skip_tls_verify, loaded: OnceLock::new() }
    }

    pub(crate) fn is_given(&self) -> bool {
        let is_named = [&self.cacert, &self.cert, &self.key].into_iter().any(Option::is_some);
        is_named || self.insecure_skip_tls_verify
    }

    /// Loads the files. Returns a connector, and a receiver that reports whether the server
    /// accepted the first connection.
    pub(crate) fn connector(
        &self,
        uses_tls: bool,
        route: Route,
    ) -> Result<(Connector, oneshot::Receiver<Answered>), Failure> {
        let tls = match self.loaded.get() {
            _ if !uses_tls => None,
            Some(tls) => Some(tls.clone()),
            None => {
                let tls = self.load("h2")?;
                Some(self.loaded.get_or_init(|| tls).clone())
            }
        };
        let (first, answered) = oneshot::channel();
        Ok((Connector { tls, route, first: Some(first) }, answered))
    }

    /// Loads the files, for connections that negotiate `protocol` through ALPN.
    pub(crate) fn load(&self, protocol: &str) -> Result<Tls, Failure> {
        let mut options = TlsOptions::default();
        options.trusted_ca_file.clone_from(&self.cacert);
        options.cert_file.clone_from(&self.cert);
        options.key_file.clone_from(&self.key);
        options.skips_verification = self.insecure_skip_tls_verify;
        options.protocols = vec![protocol.to_owned()];
        Tls::new(options).map_err(|error| Failure::usage(with_causes(&error)))
    }
}

/// Whether the server responded, or the error.
pub(crate) type Answered = Result<(), String>;

/// How a channel gets its sockets. It requests another one whenever its connection has closed.
#[derive(Debug)]
pub(crate) enum Route {
    /// Connects to the URI's host.
    Host,
    /// Connects to a Unix socket instead.
    Unix(PathBuf),
    /// Uses this socket, and never reconnects.
    Once(Option<TcpStream>),
}

impl Route {
    /// Returns the route of the next connection.
    fn next(&mut self) -> Self {
        match self {
            Self::Host => Self::Host,
            Self::Unix(path) => Self::Unix(path.clone()),
            Self::Once(stream) => Self::Once(stream.take()),
        }
    }

    async fn open(self, to: &Uri) -> io::Result<TcpStream> {
        let stream = match self {
            Self::Host => {
                let host = to.host().unwrap_or_default().trim_matches(['[', ']']);
                TcpStream::connect((host, to.port_u16().unwrap_or(443))).await?
            }
            Self::Unix(path) => {
                // The I/O calls are the same for every stream socket.
                let socket = OwnedFd::from(UnixStream::connect(path).await?.into_std()?);
                return TcpStream::from_std(socket.into());
            }
            Self::Once(stream) => stream.ok_or_else(|| io::Error::other("connection closed"))?,
        };
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

/// Opens gRPC connections.
#[derive(Debug)]
pub(crate) struct Connector {
    tls: Option<Tls>,
    route: Route,
    /// Used by the first connection only.
    first: Option<oneshot::Sender<Answered>>,
}

type Connecting = Pin<Box<dyn Future<Output = io::Result<TokioIo<Observed>>> + Send>>;

impl Service<Uri> for Connector {
    type Response = TokioIo<Observed>;
    type Error = io::Error;
    type Future = Connecting;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Connecting {
        let tls = self.tls.clone();
        let route = self.route.next();
        let first = self.first.take();
        Box::pin(async move {
            let host = to.host().unwrap_or_default();
            let stream = route.open(&to).await?;
            let stream = match tls {
                Some(tls) => tls.connect(stream, &[host.to_owned()]).await?,
                None => Stream::Left(stream),
            };
            Ok(TokioIo::new(Observed { stream, first }))
        })
    }
}

/// A connection that reports the result of its first read. In TLS 1.3, a server rejects a client
/// certificate after the client has finished its handshake. The HTTP library hides that alert.
#[derive(Debug)]
pub(crate) struct Observed {
    stream: Stream,
    first: Option<oneshot::Sender<Answered>>,
}

impl Observed {
    fn report(&mut self, answered: Answered) {
        if let Some(first) = self.first.take() {
            // The receiver is gone after a timeout.
            drop(first.send(answered));
        }
    }

    fn note<T>(&mut self, done: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if let Poll::Ready(Err(error)) = &done {
            self.report(Err(error.to_string()));
        }
        done
    }
}

impl AsyncRead for Observed {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = Pin::new(&mut this.stream).poll_read(cx, buf);
        if matches!(read, Poll::Ready(Ok(()))) {
            this.report(Ok(()));
        }
        this.note(read)
    }
}

impl AsyncWrite for Observed {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.note(written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        this.note(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.stream).poll_flush(cx);
        this.note(flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
