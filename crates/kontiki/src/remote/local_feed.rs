//! Change feeds on a node in this process.

use std::fmt;

use crate::{
    Raft, ReadError, Rejection, SessionError,
    api::client_session::{DEFAULT_TIMEOUT, deadline_after},
    db::{Database, Persistent, QueryError, Transactional},
    node_logic::lifecycle::lineage::{Lineage, SessionOrigin},
};

/// Like a remote client's [`Feed`](super::Feed), on a node in this process. Created by
/// [`Raft::feed`]. An origin of either kind of feed resumes the other.
pub struct LocalFeed<'a, A: Transactional<D>, D: Database> {
    raft: &'a Raft<Persistent<A, D>>,
    origin: Option<u64>,
}

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    /// Starts a change feed. To resume one, pass the [`origin`](LocalFeed::origin) that you stored with
    /// its cursor.
    #[doc(alias("subscribe", "cdc"))]
    #[must_use]
    pub fn feed(&self, origin: Option<u64>) -> LocalFeed<'_, A, D> {
        LocalFeed { raft: self, origin }
    }
}

impl<A: Transactional<D>, D: Database> LocalFeed<'_, A, D> {
    /// Like [`Raft::query`], in the cluster that the feed has started with.
    ///
    /// # Errors
    ///
    /// Also returns [`QueryError::Restored`] if the cluster was restored or rebuilt since, and
    /// [`QueryError::OtherCluster`] if this node belongs to another one.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self, query: A::Query) -> Result<A::Answer, QueryError> {
        // After a restore, the query might wait forever for its cursor.
        self.check_origin().await?;
        let answer = self.raft.query(query).await?;
        // The node may have learned of a recovery meanwhile.
        self.check_origin().await?;
        Ok(answer)
    }

    /// Identifies the cluster of the answers. Returns `None` until a new feed has run a query.
    #[must_use]
    pub fn origin(&self) -> Option<u64> {
        self.origin
    }

    /// Gives a new feed its origin, and checks that of any other.
    async fn check_origin(&mut self) -> Result<(), QueryError> {
        let cluster = self.raft.identity().cluster;
        let stored = self.origin;
        let read = |lineage: &Lineage| {
            let origin = stored.or_else(|| lineage.session_tag(cluster))?;
            Some((origin, lineage.session_origin(cluster, origin)?))
        };
        let found = self.raft.with_lineage(deadline_after(DEFAULT_TIMEOUT), read).await;
        let (origin, place) = found.map_err(|error| match error {
            SessionError::Stopped(fault) => ReadError::Stopped(fault),
            _ => ReadError::Rejected(Rejection::NoQuorum),
        })?;
        self.origin = Some(origin);
        match place {
            SessionOrigin::Here => Ok(()),
            SessionOrigin::Past => Err(QueryError::Restored),
            SessionOrigin::Elsewhere => Err(QueryError::OtherCluster),
        }
    }
}

impl<A: Transactional<D>, D: Database> fmt::Debug for LocalFeed<'_, A, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalFeed").field("origin", &self.origin).finish_non_exhaustive()
    }
}
