//! Determines whether a server bootstraps a cluster, joins one, or restarts.
//!
//! A server that has run before takes its identity from its data directory, regardless of the
//! current flags. A new server that is configured to bootstrap first checks whether its peers
//! already have a cluster, because it may be replacing a server whose disk was lost. The same
//! command line therefore works for the entire lifetime of a cluster.

use std::{collections::BTreeSet, time::Duration};

use kontiki::{
    Identity, Membership, NodeId,
    transport::{DiscoverError, Discovered},
    with_causes,
};
use kontiki_tls::Tls;
use tokio::{net::lookup_host, time::timeout};

use super::etcd_peers::{EtcdPeers, Obstacle};
use crate::{
    ServerOptions, StartError,
    config::{BootstrapMode, Checked, ConfigError, ServerConfig, Url, alternatives, raft_address},
    state::members::MemberRegistry,
    storage::data_dir::{Marker, PublishedIdentity},
};

/// How long a joining server waits to be added. Operators add a server at about the time that they
/// start it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Names that cannot be looked up within this time are compared as text only.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the founders' IDs are derived from `https` URLs. The first start decides, so that a
/// later change of the flags cannot change the IDs. Performs blocking I/O.
pub(crate) fn has_https_ids(
    config: &ServerConfig,
    like_etcd: bool,
    has_data: bool,
) -> Result<bool, StartError> {
    let marker = Marker::https_ids(&config.data_dir);
    let is_wanted = like_etcd && config.listen_peer_urls.iter().any(|url| Url::parse(url).is_tls());
    let decided = match (has_data, is_wanted) {
        (true, _) => marker.is_set(),
        (false, true) => marker.set().map(|()| true),
        (false, false) => marker.clear().map(|()| false),
    };
    decided.map_err(|source| StartError::DataDir { path: marker.path().to_owned(), source })
}

/// Checks `--witness` against the kind of member that `node` was added as.
pub(super) fn check_kind(
    membership: &Membership,
    node: NodeId,
    is_witness: bool,
) -> Result<(), ConfigError> {
    let why = match (membership.is_witness(node), is_witness) {
        (true, false) => "is required, because this member was added as a witness",
        (false, true) => {
            "this member was added as a data node; omit the flag, or remove the member by the ID \
             that `kontiki members` lists, run `kontiki members add --witness` and use \
             an empty data directory"
        }
        _ => return Ok(()),
    };
    Err(ConfigError::new("witness", why))
}

/// Warns if this member of a larger cluster would bootstrap a cluster of its own after losing its disk.
pub(super) fn warn_if_outgrown(config: &ServerConfig, membership: &Membership) {
    let is_listed_alone = config.members().is_ok_and(|members| members.len() == 1);
    if is_listed_alone && config.initial_cluster_state == "new" && 1 < membership.members.len() {
        tracing::warn!(
            "--initial-cluster lists only this member or is unset, but the cluster has grown. After a \
             loss of its disk, it could bootstrap a new cluster and accept writes until a peer fences \
             it; list all members, or set --initial-cluster-state existing"
        );
    }
}

/// Logs the IDs by which clients know the member, and the limits that requests are subject to.
pub(super) fn log_started(
    config: &ServerConfig,
    options: &ServerOptions,
    registry: &MemberRegistry,
) {
    let (cluster_id, member_id) = registry.ids();
    tracing::info!(
        name = config.name,
        member_id = format!("{member_id:x}"),
        cluster_id = format!("{cluster_id:x}"),
        peer_urls = registry.me().peer_urls.join(","),
        max_request_bytes = config.max_request_bytes,
        max_txn_ops = config.max_txn_ops,
        quota_backend_bytes = options.quota_bytes.unwrap_or(0),
        "started the member",
    );
}

/// Adopts the identity in an existing data directory.
pub(crate) fn adopt_identity(
    config: &ServerConfig,
    found: &Identity,
    registry: &MemberRegistry,
) -> Result<(), StartError> {
    let published = PublishedIdentity::read(&config.data_dir);
    check_owner(config, published.as_ref(), found)?;
    registry.recall(found.node, &found.genesis);
    if let Some(urls) = moved_to(config, published.as_ref(), found) {
        tracing::info!(urls = urls.join(","), "peer URL changed; announcing it to the cluster");
        registry.move_to(&urls);
    }
    Ok(())
}

/// Rejects the data directory of another member of the same cluster. Otherwise, two processes would
/// run with the same identity.
fn check_owner(
    config: &ServerConfig,
    published: Option<&PublishedIdentity>,
    found: &Identity,
) -> Result<(), StartError> {
    let members = config.members().unwrap_or_default();
    let others = || members.iter().filter(|(name, _)| *name != config.name);
    let owner = match published {
        Some(published) => others().find(|(name, _)| *name == published.name),
        // Version 0.1.0 did not store the name, so compare the initial addresses.
        None => {
            let at = found.genesis.member(found.node).map(|member| &*member.address);
            others().find(|(_, urls)| alternatives(&raft_address(urls)).any(|it| Some(it) == at))
        }
    };
    let Some((owner, _)) = owner else { return Ok(()) };
    let (dir, owner, name) = (config.data_dir.clone(), owner.clone(), config.name.clone());
    Err(StartError::OtherServer { dir, owner, name })
}

/// The name and address to persist once the cluster has recorded them. If the flags specify no
/// usable address, the stored one is kept.
pub(crate) fn published(config: &ServerConfig, advertised: &str) -> PublishedIdentity {
    let before = PublishedIdentity::read(&config.data_dir).map(|published| published.peer_address);
    let is_told = !config.initial_advertise_peer_urls.is_empty() && !is_wildcard(advertised);
    let peer_address = before.filter(|_| !is_told).unwrap_or_else(|| advertised.to_owned());
    PublishedIdentity { name: config.name.clone(), peer_address }
}

/// Whether this includes a wildcard address, to which peers cannot connect.
fn is_wildcard(address: &str) -> bool {
    alternatives(address).any(|at| at.starts_with("0.0.0.0:") || at.starts_with("[::]:"))
}

/// Returns the peer URLs to publish, if they differ from those that this server last published.
/// Unchanged flags therefore do not revert an operator's member update.
fn moved_to(
    config: &ServerConfig,
    published: Option<&PublishedIdentity>,
    found: &Identity,
) -> Option<Vec<String>> {
    let urls = &config.initial_advertise_peer_urls;
    let now = Some(raft_address(urls)).filter(|address| !address.is_empty())?;
    let previous = match published {
        Some(published) => published.peer_address.clone(),
        None => found.genesis.member(found.node).map(|member| member.address.to_string())?,
    };
    (!is_wildcard(&now) && previous != now).then(|| urls.clone())
}

/// How a server starts.
#[derive(Clone, Debug)]
pub(crate) struct Resolved {
    pub(crate) mode: BootstrapMode,
    /// The address by which the cluster knows it.
    pub(crate) advertised: String,
    /// Whether this is the first start of an initial member, whichever mode it has.
    pub(crate) is_founding: bool,
}

/// Determines whether a server without data bootstraps or joins a cluster.
pub(crate) async fn resolve_mode(
    config: &ServerConfig,
    checked: &Checked,
    registry: &MemberRegistry,
    tls: Option<&Tls>,
) -> Result<Resolved, StartError> {
    let advertised = alternatives(&checked.advertised).next().unwrap_or_default().to_owned();
    let mode = checked.bootstrap_mode.clone();
    if let BootstrapMode::Known { .. } = mode {
        return Ok(Resolved { mode, advertised, is_founding: false });
    }
    let own = own_addresses(config, checked).await?;
    let mut etcd = EtcdPeers::new(config, checked, &own, tls);
    let (others, advice) = match &checked.bootstrap_mode {
        BootstrapMode::Founder { me, voters } => {
            let others: Vec<String> =
                voters.iter().filter(|(id, _)| id != me).map(|(_, at)| at.clone()).collect();
            let voters =
                Membership::of_voters(voters.iter().map(|(id, at)| (NodeId(*id), at.as_str())));
            let ask = || Discovered::may_bootstrap(&others, &own, NodeId(*me), &voters, tls);
            if others.is_empty() {
                while let Some(obstacle) = etcd.obstacle().await? {
                    etcd.wait(obstacle).await;
                }
            }
            if others.is_empty() || may_bootstrap(ask, &mut etcd).await? {
                registry.note_names(&voters);
                return Ok(Resolved { mode, advertised, is_founding: true });
            }
            (others, "")
        }
        BootstrapMode::Joiner { others } | BootstrapMode::Known { others } => {
            let mut advice = if checked.is_witness { "" } else { BOOTSTRAP_ADVICE };
            while let Err(why) = discover(others, &own, Duration::ZERO, tls).await {
                match etcd.obstacle().await? {
                    Some(running @ Obstacle::Running(_)) => {
                        etcd.wait(running).await;
                        continue;
                    }
                    Some(Obstacle::Replaced) => advice = RESTORE_ADVICE,
                    Some(Obstacle::Unidentified(_)) | None => {}
                }
                warn_of_waiting(&why, advice);
                break;
            }
            (others.clone(), advice)
        }
    };
    let (found, advertised) = loop {
        let (found, address) = join(&others, &own, (advice, JOIN_TIMEOUT), tls).await?;
        // This member could give a quorum to a peer that has founded an empty cluster.
        if !is_initial(&found) || !etcd.is_recorded().await? {
            break (found, address);
        }
        etcd.wait(Obstacle::Replaced).await;
    };
    check_kind(&found.membership, found.id, checked.is_witness)?;
    registry.note_names(&found.membership);
    let mode = BootstrapMode::Joiner { others };
    Ok(Resolved { mode, advertised, is_founding: is_initial(&found) })
}

/// A member that is added later is a learner until it has run.
fn is_initial(found: &Discovered) -> bool {
    found.membership.voters().any(|voter| voter == found.id)
}

/// Returns `false` if the peers have a cluster to join. Waits while they are, or were, etcd's.
async fn may_bootstrap<F: Future<Output = Result<bool, DiscoverError>>>(
    ask: impl Fn() -> F,
    etcd: &mut EtcdPeers<'_>,
) -> Result<bool, StartError> {
    loop {
        let (answer, obstacle) = tokio::join!(ask(), etcd.obstacle());
        match (answer, obstacle?) {
            (Ok(true), Some(obstacle)) => etcd.wait(obstacle).await,
            (Ok(may_bootstrap), _) => return Ok(may_bootstrap),
            (Err(why), _) => {
                warn_of_waiting(&why, "");
                return Ok(false);
            }
        }
    }
}

fn warn_of_waiting(why: &DiscoverError, if_unreachable: &'static str) {
    let advice = advice_for(why, if_unreachable);
    tracing::warn!(why = with_causes(why), "waiting to join the cluster{advice}");
}

/// The remedy for a server without data that cannot join. Once a peer has responded, a cluster exists.
fn advice_for(why: &DiscoverError, if_unreachable: &'static str) -> &'static str {
    match why {
        DiscoverError::Unreachable { .. } => if_unreachable,
        DiscoverError::Bound { .. } => REPLACE_ADVICE,
        _ => LISTING_ADVICE,
    }
}

const REPLACE_ADVICE: &str = "; this member has run before, so check --data-dir and its mount. If \
    its data is lost, run `kontiki members replace NAME`, or `etcdctl member remove` and `etcdctl \
    member add`. If a majority has lost its data, stop those members, and rebuild the cluster from \
    a survivor";

const LISTING_ADVICE: &str = "; the peers already belong to a cluster. Check that \
    --initial-cluster lists the right peers, and that it is the same on all initial members";

const BOOTSTRAP_ADVICE: &str = "; check that the peers are running Kontiki. Only to create a new, \
                                empty cluster, set --initial-cluster-state new on all members";

const RESTORE_ADVICE: &str = "; the peers were an etcd cluster, whose data must be restored as in \
                              docs/operations/migrating-from-etcd.md";

/// Requests this server's identity from its peers.
pub(super) async fn discover(
    others: &[String],
    own: &[String],
    time_limit: Duration,
    tls: Option<&Tls>,
) -> Result<(Discovered, String), DiscoverError> {
    Discovered::by_any(others, own, time_limit, tls).await
}

async fn join(
    others: &[String],
    own: &[String],
    (advice, time_limit): (&'static str, Duration),
    tls: Option<&Tls>,
) -> Result<(Discovered, String), StartError> {
    discover(others, own, time_limit, tls).await.map_err(|source| {
        let advice = advice_for(&source, advice);
        StartError::Join { source, advice }
    })
}

/// The addresses under which the cluster may know this server: those in the flags, and those that
/// their host names resolve to.
async fn own_addresses(
    config: &ServerConfig,
    checked: &Checked,
) -> Result<Vec<String>, StartError> {
    let mut own: Vec<String> = alternatives(&checked.advertised).map(str::to_owned).collect();
    let mut means = look_up(&checked.advertised).await;
    if let Some(listed) = checked.listed.clone().filter(|listed| *listed != checked.advertised) {
        let also = look_up(&listed).await;
        if !means.is_empty() && !also.is_empty() && means.is_disjoint(&also) {
            return Err(ConfigError::other_address(config).into());
        }
        own.extend(alternatives(&listed).map(str::to_owned));
        means.extend(also);
    }
    own.extend(means);
    let mut seen = BTreeSet::new();
    own.retain(|address| seen.insert(address.clone()));
    Ok(own)
}

async fn look_up(address: &str) -> BTreeSet<String> {
    let mut resolved = BTreeSet::new();
    for name in alternatives(address) {
        if let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host(name)).await {
            resolved.extend(found.map(|at| at.to_string()));
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kontiki::{Membership, NodeId, StoreId};

    use super::*;
    use crate::{Server, storage::data_dir};

    /// The identity of `n2` in a two-member cluster.
    fn of_n2() -> Identity {
        let voters = [(NodeId(1), "h1:2380"), (NodeId(2), "h2:2380")];
        let genesis = Membership::of_voters(voters);
        Identity { cluster: 1, node: NodeId(2), store: StoreId(1), genesis }
    }

    fn config(name: &str, url: &str, initial_cluster: &str) -> ServerConfig {
        ServerConfig {
            name: name.to_owned(),
            initial_advertise_peer_urls: vec![url.to_owned()],
            initial_cluster: initial_cluster.to_owned(),
            ..ServerConfig::default()
        }
    }

    const BOTH: &str = "n1=http://h1:2380,n2=http://h2:2380";

    fn published(name: &str) -> PublishedIdentity {
        PublishedIdentity { name: name.to_owned(), peer_address: "h2:2380".to_owned() }
    }

    #[test]
    fn a_data_directory_of_another_member_is_detected() {
        let is_refused = |config: ServerConfig| {
            let with = check_owner(&config, Some(&published("n2")), &of_n2()).is_err();
            assert_eq!(check_owner(&config, None, &of_n2()).is_err(), with, "as of 0.1.0");
            with
        };
        assert!(!is_refused(config("n2", "http://h2:2380", BOTH)));
        assert!(is_refused(config("n1", "http://h1:2380", BOTH)));
        assert!(is_refused(config("n1", "http://h9:1", BOTH)), "also with a new address");
        // The member was renamed and moved, and all flags agree on its new name and address.
        let all = "n1=http://h1:2380,b=http://h9:2380";
        assert!(!is_refused(config("b", "http://h9:2380", all)));
        assert!(!is_refused(config("b", "http://h9:2380", "")));
        let error = check_owner(&config("n1", "http://h1:2380", BOTH), None, &of_n2());
        let previous = error.unwrap_err().to_string();
        assert!(previous.contains("member \"n2\", but --name is \"n1\""), "{previous}");
    }

    #[test]
    fn only_a_changed_address_is_published() {
        let moved = |url: &str, published: Option<&PublishedIdentity>| {
            moved_to(&config("n2", url, BOTH), published, &of_n2()).is_some()
        };
        for published in [None, Some(&published("n2"))] {
            assert!(!moved("http://h2:2380", published));
            assert!(!moved("http://h2:2380/", published));
            assert!(!moved("http://0.0.0.0:1", published), "a wildcard address is unreachable");
            assert!(moved("http://h2:1", published));
        }
        let previous = PublishedIdentity { peer_address: "h2:1".to_owned(), ..published("n2") };
        assert!(!moved("http://h2:1", Some(&previous)));
        assert!(
            moved("http://h2:2380", Some(&previous)),
            "the original address is published again"
        );
        let unsaid =
            ServerConfig { initial_advertise_peer_urls: vec![], ..ServerConfig::default() };
        assert_eq!(moved_to(&unsaid, None, &of_n2()), None);
    }

    /// A configuration on unused loopback ports.
    fn fresh(dir: &std::path::Path) -> ServerConfig {
        ServerConfig {
            data_dir: dir.to_owned(),
            listen_client_urls: vec!["http://127.0.0.1:0".into()],
            listen_peer_urls: vec!["http://127.0.0.1:0".into()],
            ..ServerConfig::default()
        }
    }

    #[tokio::test]
    async fn an_etcd_data_directory_is_rejected_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        fs::write(dir.path().join("member/snap/db"), "").unwrap();
        let error = Server::start(fresh(dir.path())).await.unwrap_err().to_string();
        assert!(error.contains("is an etcd data directory"), "{error}");
        assert_eq!(
            fs::read_dir(dir.path().join("member")).unwrap().count(),
            1,
            "the directory is unchanged"
        );
    }

    /// If `--data-dir` points one level too deep, the server must not start empty next to its own
    /// data.
    #[tokio::test]
    async fn a_subdirectory_of_a_data_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(fresh(dir.path())).await.unwrap();
        assert!(server.ready().await);
        server.shutdown().await.unwrap();
        assert!(data_dir::identity(dir.path()).unwrap().is_some());
        for (inside, previous) in [("member", "its parent directory"), ("member/raft", "library")] {
            let error = Server::start(fresh(&dir.path().join(inside))).await.unwrap_err();
            assert!(error.to_string().contains(previous), "{error}");
        }
    }

    /// If all new servers are configured to join, none bootstraps the cluster.
    #[tokio::test]
    async fn a_join_without_reachable_peers_suggests_cluster_state_new() {
        let others = ["127.0.0.1:1".to_owned()];
        let own = ["127.0.0.1:2".to_owned()];
        let error =
            join(&others, &own, (BOOTSTRAP_ADVICE, Duration::ZERO), None).await.unwrap_err();
        assert!(error.to_string().ends_with("set --initial-cluster-state new on all members"));
    }

    #[test]
    fn no_new_cluster_is_suggested_once_a_peer_has_responded() {
        let address = "h2:2380".to_owned();
        let wiped = DiscoverError::Bound { address: address.clone(), id: NodeId(2) };
        assert!(advice_for(&wiped, BOOTSTRAP_ADVICE).contains("kontiki members replace"));
        for why in [wiped, DiscoverError::NotAMember { address }, DiscoverError::Clusters(1, 2)] {
            assert!(!advice_for(&why, BOOTSTRAP_ADVICE).contains("--initial-cluster-state"));
        }
    }

    /// A host name in one flag matches its address in the other. Two different addresses do not
    /// match.
    #[tokio::test]
    async fn peer_urls_are_compared_by_resolved_address() {
        let own = async |url: &str, listed: &str| {
            let config = config("n2", url, &format!("n1=http://h:1,n2={listed}"));
            own_addresses(&config, &config.check(false).unwrap()).await
        };
        let own_2 = own("http://localhost:7", "http://127.0.0.1:7").await.unwrap();
        assert!(own_2.starts_with(&["localhost:7".to_owned(), "127.0.0.1:7".to_owned()]));
        let error = own("http://127.0.0.1:7", "http://127.0.0.2:7").await.unwrap_err();
        assert!(error.to_string().starts_with("--initial-cluster: lists http://127.0.0.2:7"));
    }
}
