//! openraft's calls and streams, multiplexed on one connection to each peer.

use std::{
    collections::HashMap,
    io,
    net::TcpListener,
    pin::pin,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::{
    RaftNetworkFactory, RaftNetworkV2,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest,
        VoteResponse,
    },
    type_config::alias::*,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc::{self, UnboundedReceiver, UnboundedSender},
    task::JoinSet,
};

use super::{Command, Raft, T};
use crate::{
    node::Setup,
    peers::net::{self, Outbox},
};

/// The number of a call is unique for its caller.
#[derive(Serialize, Deserialize)]
enum Frame {
    Forward(Command),
    Request { from: u64, call: u64, request: Request },
    Response { call: u64, response: Response },
}

#[derive(Serialize, Deserialize)]
enum Request {
    Vote(VoteRequest<T>),
    Append(AppendEntriesRequest<T>),
    EndAppends,
}

#[derive(Serialize, Deserialize)]
enum Response {
    Vote(VoteResponse<T>),
    Appended(Option<LogIdOf<T>>),
    Conflict(LogIdOf<T>),
    HigherVote(VoteOf<T>),
    End,
}

#[derive(Clone)]
pub struct Network {
    id: u64,
    outbox: Outbox,
    calls: Arc<Mutex<Calls>>,
}

#[derive(Default)]
struct Calls {
    next: u64,
    open: HashMap<u64, UnboundedSender<Response>>,
}

impl Network {
    pub async fn connect(setup: &Setup) -> io::Result<Self> {
        Ok(Self { id: setup.id, outbox: Outbox::connect(setup).await?, calls: Arc::default() })
    }

    pub fn forward(&self, leader: u64, command: Command) {
        self.send(leader, &Frame::Forward(command));
    }

    fn send(&self, to: u64, frame: &Frame) {
        self.outbox.send(to, postcard::to_vec(frame).expect("a frame can be encoded"));
    }

    pub fn serve(&self, listener: TcpListener, raft: Raft) -> io::Result<()> {
        let (forwarded, mut commands) = mpsc::unbounded_channel();
        let leader = raft.clone();
        tokio::spawn(async move {
            while let Some(command) = commands.recv().await {
                leader.client_write_ff(command, None).await.expect("the node runs");
            }
        });
        let mut server = Server { network: self.clone(), raft, streams: HashMap::new() };
        net::listen(listener, move |bytes| {
            match postcard::from_bytes(&bytes).expect("the frame is intact") {
                Frame::Forward(command) => forwarded.send(command).expect("the node runs"),
                Frame::Request { from, call, request } => server.on_request(from, call, request),
                Frame::Response { call, response } => {
                    if let Some(caller) = server.network.calls.lock().unwrap().open.get(&call) {
                        caller.send(response).ok(); // the call is being dropped
                    }
                }
            }
        })
    }
}

/// Handles the requests of one peer.
#[derive(Clone)]
struct Server {
    network: Network,
    raft: Raft,
    streams: HashMap<u64, UnboundedSender<AppendEntriesRequest<T>>>,
}

impl Server {
    fn on_request(&mut self, from: u64, call: u64, request: Request) {
        let responder = || {
            let network = self.network.clone();
            move |response| network.send(from, &Frame::Response { call, response })
        };
        match request {
            Request::Vote(request) => {
                let raft = self.raft.clone();
                let respond = responder();
                tokio::spawn(async move {
                    raft.vote(request).await.map(Response::Vote).map(respond).ok()
                });
            }
            Request::Append(request) => {
                let open = || {
                    let (sender, requests) = mpsc::unbounded_channel();
                    tokio::spawn(append(self.raft.clone(), requests, responder()));
                    sender
                };
                self.streams.entry(call).or_insert_with(open).send(request).ok(); // an append has failed
            }
            Request::EndAppends => {
                if self.streams.remove(&call).is_none() {
                    responder()(Response::End);
                }
            }
        }
    }
}

async fn append(
    raft: Raft,
    mut requests: UnboundedReceiver<AppendEntriesRequest<T>>,
    respond: impl Fn(Response),
) {
    let mut results = pin!(raft.stream_append(stream::poll_fn(move |cx| requests.poll_recv(cx))));
    while let Some(Ok(result)) = results.next().await {
        respond(match result {
            Ok(last) => Response::Appended(last),
            Err(AppendError::Conflict { log_id, .. }) => Response::Conflict(log_id),
            Err(AppendError::HigherVote(vote)) => Response::HigherVote(vote),
        });
    }
    respond(Response::End);
}

#[derive(Clone)]
pub struct Peer {
    id: u64,
    network: Network,
}

/// The caller's side of a call or a stream.
struct Call {
    peer: Peer,
    number: u64,
    responses: UnboundedReceiver<Response>,
    /// The task that sends a stream's requests.
    sender: JoinSet<()>,
}

impl Peer {
    fn call(&self) -> Call {
        let (sender, responses) = mpsc::unbounded_channel();
        let mut calls = self.network.calls.lock().unwrap();
        let number = calls.next;
        calls.next += 1;
        calls.open.insert(number, sender);
        Call { peer: self.clone(), number, responses, sender: JoinSet::new() }
    }

    fn send(&self, call: u64, request: Request) {
        self.network.send(self.id, &Frame::Request { from: self.network.id, call, request });
    }
}

impl Call {
    async fn next_append(&mut self) -> Option<AppendResult<T>> {
        match self.responses.recv().await? {
            Response::Appended(last) => Some(Ok(last)),
            Response::Conflict(log_id) => Some(Err(AppendError::Conflict { log_id, hint: None })),
            Response::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
            Response::Vote(_) | Response::End => None,
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.peer.network.calls.lock().unwrap().open.remove(&self.number);
        self.peer.send(self.number, Request::EndAppends);
    }
}

fn no_response() -> RPCError<T> {
    Unreachable::from_string("no response").into()
}

impl RaftNetworkFactory<T> for Network {
    type Network = Peer;

    async fn new_client(&mut self, id: u64, _: &()) -> Peer {
        Peer { id, network: self.clone() }
    }
}

type AppendOutcome = Result<AppendResult<T>, RPCError<T>>;

impl RaftNetworkV2<T> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<T>,
        _: RPCOption,
    ) -> AppendOutcome {
        let mut call = self.call();
        self.send(call.number, Request::Append(request));
        call.next_append().await.ok_or_else(no_response)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, RPCError<T>>>
    where
        S: Stream<Item = AppendEntriesRequest<T>> + Send + Unpin + 'static,
    {
        let mut call = self.call();
        let number = call.number;
        let peer = self.clone();
        call.sender.spawn(async move {
            while let Some(request) = requests.next().await {
                peer.send(number, Request::Append(request));
            }
            peer.send(number, Request::EndAppends);
        });
        let results =
            stream::unfold(call, |mut call| async { Some((Ok(call.next_append().await?), call)) });
        Box::pin(async { Ok(results.boxed()) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<T>,
        _: RPCOption,
    ) -> Result<VoteResponse<T>, RPCError<T>> {
        let mut call = self.call();
        self.send(call.number, Request::Vote(request));
        match call.responses.recv().await {
            Some(Response::Vote(response)) => Ok(response),
            _ => Err(no_response()),
        }
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<T>,
        _: SnapshotOf<T, Bytes>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<T>, StreamingError<T>> {
        panic!("a follower fell behind the log");
    }
}
