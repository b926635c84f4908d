//! Keeps a member without data from forming an empty cluster in place of an etcd cluster.
//!
//! Kontiki cannot join etcd, so members that replace etcd's one at a time receive no data.

use std::{io, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream};
use kontiki::{RealDisk, storage::SmallFile, transport::DiscoverError};
use kontiki_tls::{Stream, Tls};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{self, Instant},
};

use super::{bootstrap::discover, run_blocking};
use crate::{
    ServerConfig, StartError,
    config::{Checked, Url},
    net::sockets::{self, Listener},
    storage::{data_dir::member_dir, etcd::database::Member},
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// etcd dials a missing member every 100 ms.
const LISTEN_TIME: Duration = Duration::from_millis(400);
const REQUEST_BYTES_MAX: u64 = 8 << 10;
const CONNECTIONS_MAX: usize = 16;
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Why a member waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// etcd runs at this URL.
    Running(String),
    /// The initial cluster is that of an etcd cluster, which has stopped since.
    Replaced,
    /// A caller has failed its TLS handshake with this error, and may be a former peer.
    Unidentified(String),
}

/// What a member without data knows about etcd among its initial peers.
pub(super) struct EtcdPeers<'a> {
    urls: Vec<&'a String>,
    /// Where etcd's members would call, if `--initial-cluster` lists none of them.
    listen: &'a [String],
    own: &'a [String],
    tls: Option<&'a Tls>,
    /// Holds `settings` once they are known to be those of an etcd cluster.
    record: SmallFile,
    settings: Vec<u8>,
    warned: Option<(Obstacle, Instant)>,
}

impl<'a> EtcdPeers<'a> {
    pub(super) fn new(
        config: &ServerConfig,
        checked: &'a Checked,
        own: &'a [String],
        tls: Option<&'a Tls>,
    ) -> Self {
        let others = checked.members.iter().filter(|(name, _)| *name != config.name);
        // The first member of a cluster that has grown still lists only itself.
        let is_listed_alone = !config.initial_cluster.is_empty() && checked.members.len() == 1;
        Self {
            urls: others.flat_map(|(_, urls)| urls).collect(),
            listen: if is_listed_alone { &checked.listen_peers } else { &[] },
            own,
            tls,
            record: SmallFile::new(member_dir(&config.data_dir).join("etcd-peers"), *b"KTKETCDP"),
            settings: format!("{} {:?}", config.initial_cluster_token, checked.members).into(),
            warned: None,
        }
    }

    /// Asks all peers once.
    pub(super) async fn obstacle(&self) -> Result<Option<Obstacle>, StartError> {
        let probes = self.urls.iter().map(async |url| Some((*url, self.probe(url).await?)));
        let found: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        let caller = match self.await_caller().await.transpose() {
            Ok(caller) => caller,
            Err(error) => return Ok(Some(Obstacle::Unidentified(error.to_string()))),
        };
        let is_replacement =
            caller.is_some() || found.iter().any(|(_, members)| self.replaces_one_of(members));
        let is_recorded = self.update_record(is_replacement).await?;
        let running = found.first().map(|(url, _)| (*url).clone()).or(caller);
        Ok(running.map(Obstacle::Running).or(is_recorded.then_some(Obstacle::Replaced)))
    }

    /// Whether the initial members are known to have been an etcd cluster.
    pub(super) async fn is_recorded(&self) -> Result<bool, StartError> {
        self.update_record(false).await
    }

    /// Returns whether the record existed before.
    async fn update_record(&self, is_replacement: bool) -> Result<bool, StartError> {
        let record = self.record.clone();
        let settings = self.settings.clone();
        let is_recorded = run_blocking(move || {
            // A corrupt record still shows that etcd was seen.
            let is_recorded =
                record.read(&RealDisk).map_or(true, |stored| stored.as_ref() == Some(&settings));
            if is_replacement && !is_recorded {
                record.replace(&RealDisk, &settings).map_err(io::Error::other)?;
            }
            Ok(is_recorded)
        });
        is_recorded
            .await
            .map_err(|source| StartError::DataDir { path: self.record.path().into(), source })
    }

    /// Listens briefly, and returns the peer URLs of an etcd member that takes this one for its peer.
    /// Returns an error if a caller fails its TLS handshake.
    async fn await_caller(&self) -> Option<io::Result<String>> {
        if self.listen.iter().all(|address| address.ends_with(":0")) {
            return None;
        }
        // The node reports an address that it cannot bind.
        let listeners = sockets::listen(self.listen).await.ok()?;
        let accepted = listeners.into_iter().map(|listener: Listener| {
            stream::unfold(listener, |listener| async move {
                Some((listener.accept().await.ok()?.0, listener))
            })
            .boxed()
        });
        let tls = self.tls.cloned();
        let mut callers = stream::select_all(accepted)
            .map(move |stream| read_caller(stream, tls.clone()))
            .buffer_unordered(CONNECTIONS_MAX)
            .filter_map(|caller| {
                std::future::ready(match caller {
                    // A load balancer's check only connects and closes.
                    Err(error) if error.kind() != io::ErrorKind::InvalidData => None,
                    caller => caller.transpose(),
                })
            });
        time::timeout(LISTEN_TIME, callers.next()).await.ok()?
    }

    /// A lone etcd that does not know this member may only occupy a peer's address by accident.
    fn replaces_one_of(&self, members: &[Member]) -> bool {
        let mut urls = members.iter().flat_map(|member| &member.peer_urls);
        members.len() != 1
            || urls.any(|url| {
                Url::parse(url)
                    .tcp_address()
                    .is_ok_and(|address| self.own.iter().any(|own| own == address))
            })
    }

    /// Explains `obstacle`, and pauses before the next attempt.
    pub(super) async fn wait(&mut self, obstacle: Obstacle) {
        self.warned.take_if(|(last, at)| *last != obstacle || WARNING_INTERVAL <= at.elapsed());
        if self.warned.is_none() {
            match &obstacle {
                Obstacle::Running(url) => tracing::warn!(
                    url,
                    "a peer runs etcd, and this member has no data; waiting. Kontiki cannot join an \
                     etcd cluster, so do not replace more members. Put this one back on etcd, and \
                     switch all at once as in docs/operations/migrating-from-etcd.md",
                ),
                Obstacle::Replaced => tracing::warn!(
                    file = %self.record.path().display(),
                    "the initial members were an etcd cluster, and this member has none of its \
                     data; waiting. Restore etcd's data as in \
                     docs/operations/migrating-from-etcd.md. Only to create an empty cluster, \
                     delete `file` on each member that has it",
                ),
                Obstacle::Unidentified(error) => tracing::warn!(
                    error,
                    "a caller fails its TLS handshake on the peer port, and this member has no data; \
                     waiting, because that may be a member of an existing cluster. Correct the peer \
                     certificates, or stop the caller",
                ),
            }
            self.warned = Some((obstacle, Instant::now()));
        }
        time::sleep(RETRY_INTERVAL).await;
    }

    /// Returns the members of the etcd cluster at `url`, if there is one.
    async fn probe(&self, url: &str) -> Option<Vec<Member>> {
        let address = Url::parse(url).tcp_address().ok()?;
        // A Kontiki peer would log the HTTP request as a misdirected client.
        self.check_foreign(address).await?;
        // It may have started just now, so ask again once something listens.
        time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok()?;
        self.check_foreign(address).await?;
        let tls = self.tls.filter(|_| Url::parse(url).is_tls());
        let mut response = Vec::new();
        // The headers are proof enough, even if the body does not follow.
        drop(
            time::timeout(PROBE_TIMEOUT, request_members(address.to_owned(), tls, &mut response))
                .await,
        );
        members_in(&response)
    }

    /// Returns `None` if Kontiki responds at `address`.
    async fn check_foreign(&self, address: &str) -> Option<()> {
        // Each own address takes a connection, and any response is enough.
        let own = self.own.get(..1).unwrap_or_default();
        let asked = discover(&[address.to_owned()], own, Duration::ZERO, self.tls).await;
        matches!(asked, Err(DiscoverError::Unreachable { .. })).then_some(())
    }
}

/// Returns `None` unless the response is etcd's. The list is empty while the body is incomplete.
fn members_in(response: &[u8]) -> Option<Vec<Member>> {
    let response = String::from_utf8_lossy(response);
    let (head, body) = response.split_once("\r\n\r\n")?;
    let is_etcd = head.to_ascii_lowercase().contains("\r\nx-etcd-cluster-id:");
    is_etcd.then(|| serde_json::from_str(body).unwrap_or_default())
}

/// Returns the caller's peer URLs if it requests one of etcd's Raft streams.
async fn read_caller(stream: TcpStream, tls: Option<Tls>) -> io::Result<Option<String>> {
    let stream = match tls {
        Some(tls) => tls.accept(stream).await?,
        None => Stream::Left(stream),
    };
    let mut stream = stream.take(REQUEST_BYTES_MAX);
    let mut request = Vec::new();
    while stream.read_buf(&mut request).await? != 0 {
        let text = String::from_utf8_lossy(&request).to_ascii_lowercase();
        // A Kontiki peer retries once its connection is closed.
        if !text.starts_with("get /raft/") && !"get /raft/".starts_with(&text) {
            break;
        }
        if let Some((head, _)) = text.split_once("\r\n\r\n") {
            let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
            let urls = header("x-peerurls:").unwrap_or_default().trim().to_owned();
            return Ok(header("x-etcd-cluster-id:").map(|_| urls));
        }
    }
    Ok(None)
}

async fn request_members(
    address: String,
    tls: Option<&Tls>,
    response: &mut Vec<u8>,
) -> io::Result<()> {
    // With HTTP/1.0, the response is not chunked.
    let request = format!("GET /members HTTP/1.0\r\nHost: {address}\r\n\r\n");
    let stream = TcpStream::connect(&address).await?;
    let mut stream = match tls {
        Some(tls) => tls.connect_to(stream, &[address]).await?,
        None => Stream::Left(stream),
    };
    // With TLS 1.3, a rejection of the certificate follows the handshake. Only a read reports it.
    if stream.write_all(request.as_bytes()).await.is_ok() {
        drop(stream.flush().await);
    }
    // etcd may keep the connection open for seconds after its response.
    let mut stream = stream.take(RESPONSE_BYTES_MAX);
    while stream.read_buf(response).await? != 0
        && members_in(response).is_none_or(|members| members.is_empty())
    {}
    Ok(())
}
