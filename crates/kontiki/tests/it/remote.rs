//! Remote clients, over connections that lose requests and responses.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::{
    Application, Context, Raft, Retry, Typed,
    remote::{Client, ClientError, Connection, Request, Response},
    session::{SessionId, SessionLimits},
    testing::Cluster,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::task::JoinSet;

use crate::support::sum::Sum;

#[derive(Clone, Copy)]
enum Fault {
    LoseRequest,
    LoseResponse,
    /// Also evicts the session of a cluster that keeps only one.
    LoseResponseAndSession,
    Hang,
}

type Faults = Arc<Mutex<VecDeque<Fault>>>;

/// Sends JSON. Each command meets the next fault.
struct Link(Raft<Typed<Sum>>, Faults);

fn through_json<T: Serialize + DeserializeOwned>(value: &T) -> T {
    serde_json::from_slice(&serde_json::to_vec(value).unwrap()).unwrap()
}

impl Connection<Sum> for Link {
    type Error = io::Error;

    async fn call(&self, request: &Request<u64>) -> io::Result<Response<(u64, String)>> {
        let fault = request.command().and_then(|_| self.1.lock().unwrap().pop_front());
        if matches!(fault, Some(Fault::LoseRequest)) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let response = self.0.serve(through_json(request)).await;
        match fault {
            None => return Ok(through_json(&response)),
            Some(Fault::Hang) => std::future::pending().await,
            Some(Fault::LoseResponseAndSession) => drop(self.0.session().await.unwrap()),
            Some(Fault::LoseRequest | Fault::LoseResponse) => {}
        }
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

fn connect(cluster: &Cluster<Typed<Sum>>, faults: &Faults) -> Client<Sum, Link> {
    Client::new(cluster.running().into_iter().map(|id| Link(cluster.node(id), Arc::clone(faults))))
}

#[tokio::test]
async fn concurrent_commands_apply_once_despite_lost_messages_and_a_stopped_server() {
    let mut cluster = Cluster::new(3, Typed::<Sum>::default).await;
    let losses = [Fault::LoseResponse, Fault::LoseRequest].repeat(30);
    let faults = Arc::new(Mutex::new([Fault::Hang].into_iter().chain(losses).collect()));
    let (client, mut callers) = (Arc::new(connect(&cluster, &faults)), JoinSet::new());
    for _ in 0..50 {
        let client = Arc::clone(&client);
        callers.spawn(async move { [client.execute(1).await, client.execute(1).await] });
    }
    cluster.node(1).wait_until(|it| 0 < it.sum).await.unwrap();
    cluster.stop(1).await;
    let mut sums: Vec<_> =
        callers.join_all().await.into_iter().flatten().map(|it| it.unwrap().0).collect();
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=100));
    assert!(faults.lock().unwrap().is_empty());
}

#[tokio::test]
async fn an_expired_session_is_replaced_only_if_the_command_was_not_applied() {
    let limits = SessionLimits { session_count_max: 1, ..SessionLimits::default() };
    let cluster =
        Cluster::configured(1, |_| Typed::<Sum>::default(), move |it| it.session_limits(limits))
            .await;
    let faults = Faults::default();
    let client = connect(&cluster, &faults);
    assert_eq!(client.execute(1).await.unwrap().0, 1);
    cluster.node(1).session().await.unwrap();
    assert_eq!(client.execute(1).await.unwrap().0, 2);
    faults.lock().unwrap().push_back(Fault::LoseResponseAndSession);
    assert_eq!(client.execute(1).await, Err(ClientError::Expired));
    assert_eq!(client.execute(1).await.unwrap().0, 4);
}

#[tokio::test]
async fn a_stored_request_keeps_its_response_until_its_session_is_closed() {
    let (cluster, faults) = (Cluster::new(1, Typed::<Sum>::default).await, Faults::default());
    let (first, second) = (connect(&cluster, &faults), connect(&cluster, &faults));
    let request = first.prepare(5).await.unwrap();
    let stored = through_json(&request);
    assert_eq!(first.execute_prepared(&request).await.unwrap().0, 5);
    let later = first.prepare(1).await.unwrap();
    assert_eq!(later.session(), request.session());
    assert_eq!(first.execute_prepared(&later).await.unwrap().0, 6);
    assert_eq!(second.execute_prepared(&stored).await.unwrap().0, 5);
    first.close().await.unwrap();
    assert_eq!(second.execute_prepared(&stored).await, Err(ClientError::Expired));
}

/// Records the sessions that its responses open, like a server that tracks their owners.
struct Owner(Raft<Typed<Sum>>, Arc<Mutex<Vec<SessionId>>>);

impl Connection<Sum> for Owner {
    type Error = io::Error;

    async fn call(&self, request: &Request<u64>) -> io::Result<Response<(u64, String)>> {
        let response = self.0.serve(request.clone()).await;
        let mut owned = self.1.lock().unwrap();
        if let Some(session) = request.session() {
            assert!(owned.contains(&session), "{session:?} was not opened here");
            assert_eq!(response.opened_session(), None);
        }
        owned.extend(response.opened_session());
        Ok(response)
    }
}

#[tokio::test]
async fn a_server_learns_each_session_before_a_request_uses_it() {
    let cluster = Cluster::new(1, Typed::<Sum>::default).await;
    let owned = Arc::default();
    let client = Client::new([Owner(cluster.node(1), Arc::clone(&owned))]);
    let request = client.prepare(1).await.unwrap();
    assert_eq!(owned.lock().unwrap().last().copied(), request.session());
    client.execute_prepared(&request).await.unwrap();
    client.close().await.unwrap();
}

#[tokio::test]
async fn a_command_that_no_server_accepts_is_safe_to_retry() {
    let cluster = Cluster::new(1, Typed::<Sum>::default).await;
    let client = connect(&cluster, &Faults::default());
    let mut request = serde_json::to_value(client.prepare(1).await.unwrap()).unwrap();
    request["execute"]["version"] = json!(2);
    let request = serde_json::from_value(request).unwrap();
    let client = client.with_timeout(Duration::from_millis(200));
    let error = client.execute_prepared(&request).await.unwrap_err();
    assert!(error.retry() == Retry::Safe && error.to_string().contains("version 2"), "{error}");
    let error = Client::<Sum, Link>::new([]).execute(1).await.unwrap_err();
    assert_eq!(error.to_string(), "the cluster is unavailable: the client has no connections");
}

#[tokio::test]
async fn a_client_learns_that_the_server_has_no_leader() {
    let mut cluster = Cluster::new(2, Typed::<Sum>::default).await;
    let leader = cluster.leader().await;
    let link = || [Link(cluster.node(3 - leader), Faults::default())];
    let (used, unused) = (Client::new(link()), Client::new(link()));
    used.execute(1).await.unwrap();
    let mut follower = cluster.node(3 - leader).watch();
    cluster.stop(leader).await;
    follower.wait_for(|it| it.leader.is_none()).await.unwrap();

    let [used, unused] = [used, unused].map(|it| it.with_timeout(Duration::from_millis(1_500)));
    // One of the last two waits for the other to open the session.
    let results = tokio::join!(used.execute(1), unused.execute(1), unused.execute(1));
    for error in <[_; 3]>::from(results).map(Result::unwrap_err) {
        assert!(matches!(error, ClientError::Unavailable(_)), "{error}");
        assert!(error.to_string().contains("no leader is known"), "{error}");
    }
}

#[tokio::test]
async fn a_client_learns_that_the_cluster_holds_back_the_version() {
    let cluster = Cluster::new(1, || Typed::new(Gated).hold_version(1)).await;
    cluster.node(1).execute(1).await.unwrap();
    let client = Client::new([Some(cluster.node(1))].map(Direct));
    let error = client.with_timeout(Duration::from_secs(2)).execute(2).await.unwrap_err();
    assert!(error.retry() == Retry::Safe && error.to_string().contains("hold_version"), "{error}");
}

#[tokio::test]
async fn an_unreachable_server_does_not_hide_the_refusal_of_another() {
    let cluster = Cluster::new(1, || Typed::new(Gated).hold_version(1)).await;
    cluster.node(1).execute(1).await.unwrap();
    let client = Client::new([Some(cluster.node(1)), None].map(Direct));
    let error = client.with_timeout(Duration::from_secs(2)).execute(2).await.unwrap_err();
    assert!(error.to_string().contains("hold_version"), "{error}");
}

/// Each command is the version that it requires.
#[derive(Serialize, serde::Deserialize)]
struct Gated;

impl Application for Gated {
    type Command = u32;
    type Response = ();
    const VERSION: u32 = 2;

    fn apply(&mut self, _: u32, _: &Context) {}

    fn version_of(command: &u32) -> u32 {
        *command
    }
}

/// A connection to a server, or to one that is down.
struct Direct(Option<Raft<Typed<Gated>>>);

impl Connection<Gated> for Direct {
    type Error = io::Error;

    async fn call(&self, request: &Request<u32>) -> io::Result<Response<()>> {
        let server = self.0.as_ref().ok_or(io::ErrorKind::ConnectionRefused)?;
        Ok(server.serve(request.clone()).await)
    }
}
