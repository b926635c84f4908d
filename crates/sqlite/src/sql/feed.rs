//! Change feeds, which notice a restore.

use kontiki::remote::{self, Connection};

use super::{Error, Extension, QueryOf, Remote, Sql, SqlQuery, handle::answer_of};
use crate::Db;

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
