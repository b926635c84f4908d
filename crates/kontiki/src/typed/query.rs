//! Queries of an application in memory, and the steps that all queries share.

use std::{io, sync::Arc, task::Poll};

use kontiki_raft::Rejection;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    Application, ExecuteError, FIRST_VERSION, Protocol, Typed, TypedMachine,
    migration_failure::MigrationFailure,
};
use crate::{
    Raft, ReadError, Retry, SessionError,
    api::{client_session::RETRY_BACKOFF, feature_levels::FeatureLevelTooLow},
    with_causes,
};

/// Adds remote queries to an [`Application`].
///
/// Its clients have the type `Client<Typed<A>, _>`, and its servers call
/// [`Raft::serve_with_queries`].
///
/// ```rust
/// use std::{convert::Infallible, task::Poll};
///
/// use kontiki::remote::{Client, Connection, Queryable, RequestOf, ResponseOf};
/// use kontiki::{Application, Context, Raft, Typed, testing::Cluster};
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Sum(u64);
///
/// impl Application for Sum {
///     type Command = u64;
///     type Response = ();
///
///     fn apply(&mut self, step: u64, _: &Context) {
///         self.0 += step;
///     }
/// }
///
/// impl Queryable for Sum {
///     type Query = u64;
///     type Answer = u64;
///
///     fn query(&self, at_least: &u64) -> Poll<u64> {
///         if *at_least <= self.0 { Poll::Ready(self.0) } else { Poll::Pending }
///     }
/// }
///
/// struct InProcess(Raft<Typed<Sum>>);
///
/// impl Connection<Typed<Sum>> for InProcess {
///     type Error = Infallible;
///
///     async fn call(&self, request: &RequestOf<Typed<Sum>>) -> Result<ResponseOf<Typed<Sum>>, Infallible> {
///         Ok(self.0.serve_with_queries(request.clone()).await)
///     }
/// }
///
/// #[tokio::main(flavor = "current_thread")]
/// async fn main() {
///     let cluster = Cluster::new(1, Typed::<Sum>::default).await;
///     let client = Client::new([InProcess(cluster.node(1))]);
///     let (sum, _) = tokio::join!(client.query(5), client.execute(7));
///     assert_eq!(sum, Ok(7));
/// }
/// ```
pub trait Queryable: Application {
    /// A request to read the state. Queries are not logged.
    type Query: Serialize + DeserializeOwned + Send + Sync + 'static;

    /// The result of a query.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// Answers a query. After [`Poll::Pending`], it runs again when the state changes. It runs on
    /// the state machine's thread, so keep it cheap.
    fn query(&self, query: &Self::Query) -> Poll<Self::Answer>;

    /// See [`Protocol::version_of_query`].
    fn version_of_query(query: &Self::Query) -> u32 {
        let _ = query;
        FIRST_VERSION
    }
}

impl<A: Queryable> Protocol for Typed<A> {
    type Command = <A as Application>::Command;
    type Response = <A as Application>::Response;
    type Query = <A as Queryable>::Query;
    type Answer = <A as Queryable>::Answer;

    const VERSION: u32 = <A as Application>::VERSION;

    fn version_of(command: &Self::Command) -> u32 {
        <A as Application>::version_of(command)
    }

    fn version_of_query(query: &Self::Query) -> u32 {
        <A as Queryable>::version_of_query(query)
    }
}

/// The error returned when a query has no answer. A query never changes the state.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// The node could not confirm that its state is up to date, has stopped, or the query panicked.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Some members did not support the query's version before the timeout.
    #[error(
        "the query needs a newer application version on all members, without `hold_version`: \
         {0}. If all are upgraded, check their logs for a failed migration"
    )]
    Version(FeatureLevelTooLow),
    /// The application or its database has rejected the query.
    #[error("the query was aborted: {0}")]
    Aborted(String),
    /// This node cannot read its database.
    #[error("cannot read the database: {}", with_causes(&**.0))]
    Database(Arc<io::Error>),
    /// The cluster was restored or rebuilt since the start of a [feed](crate::remote::LocalFeed). It may
    /// have lost events, and reused their cursors.
    #[error("the cluster was restored or rebuilt; read its state again, and start a new feed")]
    Restored,
    /// The origin of a feed is neither this node's cluster nor one of its predecessors.
    #[error(
        "the feed belongs to another cluster; if the cluster was recreated on purpose, read its \
         state again, and start a new feed"
    )]
    OtherCluster,
    /// The query needs a migration that has failed.
    #[error("the migration to version {} failed: {}", .0.version, .0.reason)]
    Migration(MigrationFailure),
}

impl QueryError {
    /// Converts the error of waiting for a version.
    pub(crate) fn of_wait(error: ExecuteError) -> Self {
        match error {
            ExecuteError::Version(error) => Self::Version(error),
            ExecuteError::Migration(failure) => Self::Migration(failure),
            ExecuteError::Session(SessionError::Rejected(why)) => ReadError::Rejected(why).into(),
            _ => ReadError::Rejected(Rejection::NoQuorum).into(),
        }
    }

    /// Returns whether repeating the query may help.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Self::Read(error) => error.retry(),
            Self::Version(_) => Retry::Safe,
            Self::Aborted(_) | Self::Restored | Self::Migration(_) => Retry::No,
            Self::Database(_) | Self::OtherCluster => Retry::Elsewhere,
        }
    }
}

impl<S: TypedMachine> Raft<S> {
    /// Waits until the local state has every acknowledged write, and at least `version`. No attempt
    /// starts after `deadline`.
    pub(crate) async fn prepare_query(
        &self,
        version: u32,
        deadline: Instant,
    ) -> Result<(), QueryError> {
        while let Err(error) = self.read_barrier().await {
            if error.retry() != Retry::Safe || deadline <= Instant::now() + RETRY_BACKOFF {
                return Err(error.into());
            }
            sleep(RETRY_BACKOFF).await;
        }
        let admitted = self.wait_until_admitted(deadline, |current| current.check_version(version));
        admitted.await.map_err(QueryError::of_wait)
    }
}

impl<A: Queryable> Raft<Typed<A>> {
    /// Runs `query` on the local state, and after each change until `deadline`.
    pub(crate) async fn poll_query(
        &self,
        query: <A as Queryable>::Query,
        deadline: Instant,
    ) -> Result<Poll<<A as Queryable>::Answer>, QueryError> {
        let query = Arc::new(query);
        let first = Arc::clone(&query);
        // The first run has no deadline, so that a busy node still answers.
        if let ready @ Poll::Ready(_) = self.read_stale(move |it| it.query(&first)).await? {
            return Ok(ready);
        }
        let answer = self.watch_for(move |state| match state.query(&query) {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => None,
        });
        match timeout_at(deadline, answer).await {
            Ok(answer) => Ok(Poll::Ready(answer?)),
            Err(_) => Ok(Poll::Pending),
        }
    }
}
