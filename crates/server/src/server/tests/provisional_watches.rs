//! With authentication, a watch from a revision is confirmed before its read barrier.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::join};
use kontiki_store::{PutRequest, Request};
use prost::Message as _;
use tokio::{task::unconstrained, time};
use tonic::Status;

use super::fixture::{TIMEOUT, commit, compact, start_cluster, until};
use crate::{
    api::{access::Caller, auth::change_if, routes},
    net::grpc::{self, Call, ResponseReceiver},
    proto::{
        StreamingRpc,
        authpb::User,
        etcdserverpb::{self as pb, watch_request::RequestUnion},
    },
    state::{
        auth::{AuthTable, ROOT},
        service::Service,
    },
};

const COMPACTED: i64 = 1;

/// Writes a key twice, compacts, and lets ann read it. Returns the revision of the last write.
async fn set_up(service: &Service) -> i64 {
    let put = Request::Put(PutRequest { key: "key".into(), ..Default::default() });
    commit(service, &put).await;
    commit(service, &put).await;
    let revision = compact(service).await;
    set_roles(service, &[ROOT]).await;
    revision
}

async fn set_roles(service: &Service, roles: &[&str]) {
    let roles = roles.iter().map(|&role| role.to_owned()).collect();
    let ann = User { name: "ann".into(), roles, ..User::default() };
    let change = |table: &mut AuthTable| {
        table.is_enabled = true;
        table.users = vec![ann.clone()];
        Ok(())
    };
    until("the roles", async || change_if(service, |_| Ok(()), change).await.is_ok()).await;
}

fn create(watch_id: i64, start_revision: i64) -> RequestUnion {
    let key = "key".into();
    let create = pb::WatchCreateRequest { key, watch_id, start_revision, ..Default::default() };
    RequestUnion::CreateRequest(create)
}

fn progress() -> RequestUnion {
    RequestUnion::ProgressRequest(pb::WatchProgressRequest {})
}

/// Opens a stream as ann. The server works on it only while the returned future is polled.
fn open(
    service: &Arc<Service>,
    requests: Vec<RequestUnion>,
) -> (impl Future<Output = ()> + use<>, Responses) {
    let encode = |request| pb::WatchRequest { request_union: Some(request) }.encode_to_vec().into();
    let call = Call::Messages(requests.into_iter().map(encode).collect());
    let client = routes::Client {
        service: Arc::clone(service),
        caller: Caller { common_name: Some("ann".into()), ..Caller::default() },
        share: Arc::new(service.clients.share()),
        needs_leader: false,
    };
    let (sender, receiver) = grpc::answers();
    let stream = client.stream(StreamingRpc::Watch, String::new(), call, sender);
    (unconstrained(Box::pin(stream)), Responses { receiver, frames: Bytes::new() })
}

struct Responses {
    receiver: ResponseReceiver,
    frames: Bytes,
}

impl Responses {
    /// Describes the next response.
    async fn next(&mut self) -> Result<String, Status> {
        if self.frames.is_empty() {
            self.frames = time::timeout(TIMEOUT, self.receiver.recv()).await.unwrap().unwrap()?;
        }
        let frame = grpc::split_frame(&mut self.frames).unwrap();
        let response = pb::WatchResponse::decode(&frame[grpc::HEADER_LEN..]).unwrap();
        let kind = match &response {
            _ if response.cancel_reason.ends_with("permission denied") => "denied",
            _ if response.compact_revision != 0 => "compacted",
            _ if response.canceled => "canceled",
            _ if response.created => "created",
            _ if response.events.is_empty() => "progress",
            _ => "events",
        };
        Ok(format!("{kind} {}", response.watch_id))
    }

    /// Runs `stream` until it has sent as many responses as expected, and compares them.
    async fn expect(&mut self, stream: impl Future<Output = ()>, expected: &[&str]) {
        let compare = async {
            for expected in expected {
                assert_eq!(self.next().await.unwrap(), *expected);
            }
        };
        tokio::select! {
            biased;
            () = compare => {}
            () = stream => panic!("the stream has ended"),
        }
    }

    /// Describes all responses before the stream's error.
    async fn until_error(mut self) -> Vec<String> {
        let mut all = Vec::new();
        while let Ok(response) = self.next().await {
            all.push(response);
        }
        all
    }
}

#[tokio::test]
async fn without_a_quorum_a_watch_from_a_revision_gets_only_its_confirmation() {
    let (_members, mut servers) = start_cluster(2, |_, _| {}).await;
    let service = Arc::clone(&servers[0].service);
    let revision = set_up(&service).await;
    servers.pop().unwrap().shutdown().await.unwrap();

    let responses_to = async |requests| {
        let (stream, responses) = open(&service, requests);
        join(stream, responses.until_error()).await.1
    };
    let from_revision = responses_to(vec![create(1, revision), create(2, COMPACTED), progress()]);
    let from_now = responses_to(vec![create(1, 0)]);
    let (from_revision, from_now) = join(from_revision, from_now).await;
    // The error may overtake the second confirmation.
    assert!(
        from_revision == ["created 1", "created 2"] || from_revision == ["created 1"],
        "{from_revision:?}"
    );
    assert!(from_now.is_empty(), "{from_now:?}");
    servers.pop().unwrap().shutdown().await.unwrap();
}

#[tokio::test]
async fn a_watch_that_loses_its_permission_before_the_barrier_gets_no_event() {
    let (_members, mut servers) = start_cluster(1, |_, _| {}).await;
    let service = &servers[0].service;
    let revision = set_up(service).await;
    let (stream, mut responses) = open(service, vec![create(1, revision), create(2, COMPACTED)]);
    let mut stream = pin!(stream);
    // The barrier's task cannot run before this test yields.
    assert!(stream.as_mut().now_or_never().is_none());
    set_roles(service, &[]).await;
    responses.expect(stream, &["created 1", "created 2", "denied 1", "denied 2"]).await;

    // The local table now rejects the watch, so it is never confirmed.
    let (stream, mut responses) = open(service, vec![create(1, revision)]);
    responses.expect(stream, &["denied -1"]).await;
    servers.pop().unwrap().shutdown().await.unwrap();
}

#[tokio::test]
async fn a_provisional_watch_has_its_id_and_is_served_after_the_barrier() {
    let (_members, mut servers) = start_cluster(1, |_, _| {}).await;
    let service = &servers[0].service;
    let revision = set_up(service).await;
    let requests = vec![
        create(1, revision),
        create(1, revision),
        create(2, COMPACTED),
        create(3, COMPACTED),
        RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 2 }),
        progress(),
    ];
    let (stream, mut responses) = open(service, requests);
    let replies = ["created 1", "canceled -1", "created 2", "created 3", "canceled 2"];
    let withheld = ["compacted 3", "events 1", "progress -1"];
    responses.expect(stream, &[&replies[..], &withheld].concat()).await;
    servers.pop().unwrap().shutdown().await.unwrap();
}

#[tokio::test]
async fn later_requests_do_not_overtake_a_provisional_watch_or_a_progress_request() {
    let (_members, mut servers) = start_cluster(1, |_, _| {}).await;
    let service = &servers[0].service;
    let revision = set_up(service).await;
    for later in [vec![create(2, 0)], vec![progress(), create(2, revision + 1)]] {
        let (stream, mut responses) = open(service, [vec![create(1, COMPACTED)], later].concat());
        responses.expect(stream, &["created 1", "compacted 1", "created 2"]).await;
    }
    servers.pop().unwrap().shutdown().await.unwrap();
}
