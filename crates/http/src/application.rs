//! The routes for an application's commands, queries and feeds.

use std::{marker::PhantomData, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Request, State},
    routing::post,
};
use futures_util::future::BoxFuture;
use kontiki::{
    Application, ExecuteError, Raft, Retry, SessionError, Typed,
    db::{Database, Never, Persistent, Protocol, Transactional, TypedMachine},
    remote::{Client, ClientError, Connection, Queryable, RequestOf, ResponseOf},
};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use crate::{
    Access, dispatch,
    frames::CALLS,
    limits::{BodyReader, Budget, REQUEST_BYTES_MAX, connections_max, has_media_type},
    size,
    wire::{self, CALL_PATH, Failure, Refusal, Reply},
};

/// How long a sessionless query waits for an answer. It exceeds the 30 seconds after which the client
/// reports why the cluster is unavailable.
const PENDING_TIMEOUT: Duration = Duration::from_secs(35);

/// A state machine that [`router`] accepts: [`Typed`] or [`Persistent`]. It cannot be implemented
/// outside of this crate.
pub trait Servable: TypedMachine {
    /// Calls the `Raft::serve` of this state machine.
    fn serve(
        raft: &Raft<Self>,
        request: RequestOf<Self::Protocol>,
    ) -> impl Future<Output = ResponseOf<Self::Protocol>> + Send;
}

impl<A: Application> Servable for Typed<A> {
    async fn serve(raft: &Raft<Self>, request: RequestOf<A>) -> ResponseOf<A> {
        raft.serve(request).await
    }
}

impl<A: Transactional<D>, D: Database> Servable for Persistent<A, D> {
    async fn serve(raft: &Raft<Self>, request: RequestOf<A>) -> ResponseOf<A> {
        raft.serve(request).await
    }
}

/// Returns the routes for an application's clients. They work on any node.
///
/// | Route | Body |
/// | --- | --- |
/// | `POST /kontiki/call` | One or more messages of a [client](crate::connect) |
/// | `POST /kontiki/execute` | One command. Sending it again executes it again |
/// | `POST /kontiki/query` | One query |
///
/// The router has no fallback, so it can be merged or nested. `access` covers only these routes. For
/// a [`Queryable`] application, use [`router_with_queries`].
///
/// A failure has a JSON body: `rejected` (400, 401, 403, 413, 415), `aborted` (422), `unavailable`
/// (408, 503), `"response_lost"` (500) or `unknown` (504). A query can also fail with `rejected`
/// (500) if JSON cannot represent its answer, or with `"pending"` (504) after 35 seconds. One
/// that runs for 30 seconds is `aborted`. JSON turns `Some(None)`, NaN and infinity into `null`,
/// and has no maps with struct or tuple keys.
///
/// A body must be `application/json` in UTF-8, with or without a byte order mark.
/// It may have up to 32 MiB, and must arrive within 30 seconds. Its values must fit in
/// [`Raft::request_bytes_max`], which is checked before they are decoded.
/// The router buffers up to 128 MiB of arriving bodies. It runs as many commands at once as
/// [`serve`](crate::serve) accepts connections, with up to 128 MiB in total. It runs half as many
/// queries, with up to 32 MiB. Further requests get 503.
pub fn router<S: Servable>(raft: Raft<S>, access: Access) -> Router {
    routes::<S, S::Protocol>(raft, access, |raft, request| Box::pin(S::serve(raft, request)))
}

/// Like [`router`], for an application in memory that has queries. The protocol of its clients is
/// `Typed<A>`.
pub fn router_with_queries<A: Queryable>(raft: Raft<Typed<A>>, access: Access) -> Router {
    routes::<_, Typed<A>>(raft, access, |raft, request| Box::pin(raft.serve_with_queries(request)))
}

type ServeFn<S, P> = fn(&Raft<S>, RequestOf<P>) -> BoxFuture<'_, ResponseOf<P>>;

struct Api<S: TypedMachine, P: Protocol> {
    raft: Raft<S>,
    serve: ServeFn<S, P>,
    bodies: BodyReader,
    commands: Budget,
    queries: Budget,
}

fn routes<S: TypedMachine, P: Protocol>(
    raft: Raft<S>,
    access: Access,
    serve: ServeFn<S, P>,
) -> Router {
    let connections = connections_max();
    let api = Api::<S, P> {
        raft,
        serve,
        bodies: BodyReader::new(REQUEST_BYTES_MAX),
        commands: Budget::new("commands", connections, 4 * REQUEST_BYTES_MAX),
        // Each waiting query holds a connection, and the command that it waits for needs one too.
        queries: Budget::new("queries", connections / 2, REQUEST_BYTES_MAX),
    };
    let routes = Router::new()
        .route(CALL_PATH, post(Api::<S, P>::call))
        .route("/kontiki/execute", post(Api::<S, P>::execute))
        .route("/kontiki/query", post(Api::<S, P>::query));
    access.protect(routes).with_state(Arc::new(api))
}

impl<S: TypedMachine, P: Protocol> Api<S, P> {
    async fn call(State(api): State<Arc<Self>>, request: Request) -> Reply {
        if has_media_type(request.headers(), CALLS) {
            let body = api.bodies.read_bytes(request.into_body()).await?;
            return dispatch::respond(&body, |message| {
                let admitted = api.admit(message);
                let api = Arc::clone(&api);
                async move {
                    match admitted {
                        Ok((request, reserved)) => (api.serve(request).await, Some(reserved)),
                        Err(refusal) => (Err(refusal), None),
                    }
                }
            });
        }
        let body = api.bodies.read(request).await?;
        let (request, _reserved) = api.admit(&body)?;
        drop(body);
        api.serve(request).await
    }

    /// Decodes the message of a client, and reserves its share of a budget.
    fn admit(&self, body: &[u8]) -> Result<(RequestOf<P>, OwnedSemaphorePermit), Refusal> {
        size::check(body, self.raft.request_bytes_max())?;
        let request: RequestOf<P> =
            serde_json::from_slice(body).map_err(|error| undecodable(body, &error, P::VERSION))?;
        let budget = if request.query().is_some() { &self.queries } else { &self.commands };
        Ok((request, budget.reserve(body.len())?))
    }

    async fn serve(&self, request: RequestOf<P>) -> Reply {
        let is_query = request.query().is_some();
        let response = (self.serve)(&self.raft, request).await;
        if is_query { wire::answered(&response) } else { wire::applied(&response) }
    }

    async fn execute(State(api): State<Arc<Self>>, request: Request) -> Reply {
        let (command, _reserved) = api.receive(request, &api.commands).await?;
        wire::applied(&api.raft.execute(command).await.map_err(command_failure)?)
    }

    async fn query(State(api): State<Arc<Self>>, request: Request) -> Reply {
        let (query, _reserved) = api.receive(request, &api.queries).await?;
        let client = Client::<QueriesOf<P>, _>::new([Local(api)]);
        let answer = timeout(PENDING_TIMEOUT, client.query(query)).await;
        wire::answered(&answer.map_err(|_| Failure::Pending)?.map_err(query_failure)?)
    }

    async fn receive<T: DeserializeOwned>(
        &self,
        request: Request,
        budget: &Budget,
    ) -> Result<(T, OwnedSemaphorePermit), Refusal> {
        let body = self.bodies.read(request).await?;
        let reserved = budget.reserve(body.len())?;
        size::check(&body, self.raft.request_bytes_max())?;
        Ok((serde_json::from_slice(&body).map_err(Refusal::invalid)?, reserved))
    }
}

/// A connection to this node. It gives a sessionless query the retries and limits of a remote one.
struct Local<S: TypedMachine, P: Protocol>(Arc<Api<S, P>>);

impl<S: TypedMachine, P: Protocol> Connection<QueriesOf<P>> for Local<S, P> {
    type Error = serde_json::Error;

    async fn call(&self, request: &RequestOf<QueriesOf<P>>) -> serde_json::Result<ResponseOf<P>> {
        let request = wire::convert(request)?;
        Ok((self.0.serve)(&self.0.raft, request).await)
    }
}

/// `P` without its commands. The futures of a client are `Send` only if its commands are `Sync`.
struct QueriesOf<P>(PhantomData<P>);

impl<P: Protocol> Protocol for QueriesOf<P> {
    type Command = Never;
    type Response = P::Response;
    type Query = P::Query;
    type Answer = P::Answer;

    const VERSION: u32 = P::VERSION;

    fn version_of_query(query: &P::Query) -> u32 {
        P::version_of_query(query)
    }
}

/// During a rolling upgrade, another server may be able to decode the request.
fn undecodable(body: &[u8], error: &serde_json::Error, supported: u32) -> Refusal {
    #[derive(Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Envelope {
        Execute { version: u32 },
        Query { version: u32 },
    }
    match serde_json::from_slice(body) {
        Ok(Envelope::Execute { version } | Envelope::Query { version })
            if supported.max(1) < version =>
        {
            Refusal::unavailable(format!(
                "the request requires application version {version}, but this server supports \
                 only version {supported}; upgrade the servers"
            ))
        }
        _ => Refusal::invalid(error),
    }
}

fn command_failure(error: ExecuteError) -> Failure {
    match (error.retry(), error) {
        (_, ExecuteError::Aborted(reason)) => Failure::Aborted(reason),
        (_, ExecuteError::Response | ExecuteError::Session(SessionError::ResponseUnreadable)) => {
            Failure::ResponseLost
        }
        (Retry::Safe | Retry::Elsewhere, error) => Failure::Unavailable(error.to_string()),
        (Retry::No, error) => Failure::Rejected(error.to_string()),
        (_, error) => Failure::Unknown(error.to_string()),
    }
}

fn query_failure(error: ClientError) -> Failure {
    match error {
        ClientError::Aborted(reason) => Failure::Aborted(reason),
        ClientError::Rejected(reason) => Failure::Rejected(reason),
        // As when the node itself ends a slow query. After a 503, callers would run it everywhere.
        error @ ClientError::QueryTimeout(_) => Failure::Aborted(error.to_string()),
        error => Failure::Unavailable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_query_is_aborted() {
        let failure = query_failure(ClientError::QueryTimeout(Duration::from_secs(30)));
        assert!(matches!(failure, Failure::Aborted(why) if why.contains("did not finish")));
    }
}
