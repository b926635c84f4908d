//! Change feeds, which notice a restore.

use kontiki::{
    db::QueryError,
    remote::{self, ClientError, Connection},
};

use super::{Error, Extension, QueryOf, Remote, Sql, SqlQuery, handle::answer_of};
use crate::{Db, Sqlite};

impl<E: Extension> Db<E> {
    /// Starts a change feed. To resume one, pass the [`origin`](LocalFeed::origin) that you stored with
    /// its cursor.
    ///
    /// Unlike a loop around [`ask`](Self::ask), it fails after a restore, which can reuse the cursors of
    /// lost events.
    #[must_use]
    pub fn feed(&self, origin: Option<u64>) -> LocalFeed<'_, E> {
        LocalFeed(self.raft().feed(origin))
    }
}

impl<E: Extension, C: Connection<Sql<E>>> Db<E, Remote<E, C>> {
    /// Starts a change feed. To resume one, pass the [`origin`](Feed::origin) that you stored with its
    /// cursor. See [`remote::Client::feed`].
    pub fn feed(&self, origin: Option<u64>) -> Feed<'_, E, C> {
        Feed(self.link.0.feed(origin))
    }
}

/// Queries in Rust that continue each other, and must come from one cluster. Created by [`Db::feed`].
#[derive(Debug)]
pub struct Feed<'a, E, C>(remote::Feed<'a, Sql<E>, C>);

impl<E: Extension, C: Connection<Sql<E>>> Feed<'_, E, C> {
    /// Like [`Db::ask`], in the cluster that the feed has reached first.
    ///
    /// # Errors
    ///
    /// See [`remote::Feed::next`].
    pub async fn next<Q: QueryOf<E>>(&mut self, query: Q) -> Result<Q::Answer, Error> {
        answer_of::<E, Q>(self.0.next(SqlQuery::Rust(query.wrap())).await?)
    }

    /// Identifies the cluster of the answers. Returns `None` until a new feed has reached a server.
    #[must_use]
    pub fn origin(&self) -> Option<u64> {
        self.0.origin()
    }
}

/// Like [`Feed`], on a node in this process. An origin of either kind of feed resumes the other.
#[derive(Debug)]
pub struct LocalFeed<'a, E: Extension>(remote::LocalFeed<'a, Sql<E>, Sqlite>);

impl<E: Extension> LocalFeed<'_, E> {
    /// Like [`Db::ask`], in the cluster that the feed has started with.
    ///
    /// # Errors
    ///
    /// Also fails if that cluster [was restored](Error::is_restored), or this node belongs to another.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next<Q: QueryOf<E>>(&mut self, query: Q) -> Result<Q::Answer, Error> {
        answer_of::<E, Q>(self.0.next(SqlQuery::Rust(query.wrap())).await?)
    }

    /// Identifies the cluster of the answers. Returns `None` until a new feed has run a query.
    #[must_use]
    pub fn origin(&self) -> Option<u64> {
        self.0.origin()
    }
}

impl Error {
    /// Returns whether a local or remote feed has ended because its cluster was restored or rebuilt.
    /// Read the state again, and start a new feed.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        matches!(self, Self::Query(QueryError::Restored) | Self::Remote(ClientError::Restored))
    }
}
