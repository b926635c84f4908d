//! The queries of a remote client, and sequences of them that must come from one cluster.

use std::fmt;

use super::{
    Client, ClientError, Connection, Protocol, Request, RequestOf,
    client::UNEXPECTED,
    messages::{Operation, Outcome},
};

/// Runs queries that continue each other, like the reads of a change feed. Created by
/// [`Client::feed`].
///
/// Each query carries a cursor from the previous answer. A restored cluster may assign the same
/// cursors to other events, so a feed accepts answers only from the cluster that it started with.
#[doc(alias("watch", "subscribe", "cdc"))]
pub struct Feed<'a, A, C> {
    client: &'a Client<A, C>,
    origin: Option<u64>,
}

impl<A: Protocol, C: Connection<A>> Client<A, C> {
    /// Runs a linearizable query on any server. If the application has no answer yet, this waits
    /// for one as long as the cluster is available. Use [`tokio::time::timeout`] to set a limit.
    ///
    /// # Errors
    ///
    /// Fails if the query is aborted, or no server can run it within the client's timeout. Returns
    /// [`ClientError::QueryTimeout`] if it is still running then.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn query(&self, query: A::Query) -> Result<A::Answer, ClientError> {
        Ok(self.wait_for_answer(&query_request::<A>(None, query)).await?.1)
    }

    /// Starts a feed. To resume one, pass the [`origin`](Feed::origin) that you stored with its
    /// cursor.
    pub fn feed(&self, origin: Option<u64>) -> Feed<'_, A, C> {
        Feed { client: self, origin }
    }

    /// Also returns the origin of the answer.
    async fn wait_for_answer(
        &self,
        request: &RequestOf<A>,
    ) -> Result<(u64, A::Answer), ClientError> {
        loop {
            match self.call(request).await? {
                Outcome::Answered { origin, answer } => return Ok((origin, answer)),
                Outcome::Pending => {}
                Outcome::Restored => return Err(ClientError::Restored),
                _ => return Err(ClientError::Unavailable(UNEXPECTED.to_owned())),
            }
        }
    }
}

fn query_request<A: Protocol>(origin: Option<u64>, query: A::Query) -> RequestOf<A> {
    Request::new(Operation::Query { origin, version: A::version_of_query(&query), query })
}

impl<A: Protocol, C: Connection<A>> Feed<'_, A, C> {
    /// Like [`Client::query`], in the cluster that the feed has reached first.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Restored`] if the cluster was restored or rebuilt since. After
    /// [`ClientError::Unavailable`], repeat the query.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self, query: A::Query) -> Result<A::Answer, ClientError> {
        let mut request = query_request::<A>(self.origin, query);
        // The first event may follow a restore, so its answer would name the wrong cluster.
        if self.origin.is_none()
            && let Some(probe) = request.probe()
            && let Outcome::Probed { origin: found, .. } = self.client.call(&probe).await?
            && let Operation::Query { origin, .. } = &mut request.operation
        {
            self.origin = Some(found);
            *origin = Some(found);
        }
        let (origin, answer) = self.client.wait_for_answer(&request).await?;
        self.origin = Some(origin);
        Ok(answer)
    }

    /// Identifies the cluster of the answers. Returns `None` until a new feed has reached a server.
    #[must_use]
    pub fn origin(&self) -> Option<u64> {
        self.origin
    }
}

impl<A, C> fmt::Debug for Feed<'_, A, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("origin", &self.origin).finish_non_exhaustive()
    }
}
