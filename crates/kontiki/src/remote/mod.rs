//! Commands, queries and administration for clients in other processes, over the application's own
//! protocol. Requires the `serde` feature.
//!
//! A [`Client`] numbers its commands in one long-lived session, and retries them on any server. It
//! sends each [`Request`] through a [`Connection`] that you implement. The server passes the request
//! to [`Raft::serve`](crate::Raft::serve), and returns the [`Response`].
//!
//! ```
//! use std::convert::Infallible;
//!
//! use kontiki::remote::{Client, Connection, Request, Response};
//! use kontiki::{Application, Context, Raft, Typed, storage::MemoryLog};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Sum(u64);
//!
//! impl Application for Sum {
//!     type Command = u64;
//!     type Response = u64;
//!
//!     fn apply(&mut self, step: u64, _: &Context) -> u64 {
//!         self.0 += step;
//!         self.0
//!     }
//! }
//!
//! /// A real connection serializes the request and sends it over the network.
//! struct InProcess(Raft<Typed<Sum>>);
//!
//! impl Connection<Sum> for InProcess {
//!     type Error = Infallible;
//!
//!     async fn call(&self, request: &Request<u64>) -> Result<Response<u64>, Infallible> {
//!         Ok(self.0.serve(request.clone()).await)
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let raft = Raft::builder(1, Typed::new(Sum(0)))
//! #     .log_store(MemoryLog::new())
//! #     .bootstrap([(1, "127.0.0.1:0")])
//! #     .start()
//! #     .await?;
//! let client = Client::new([InProcess(raft)]);
//! assert_eq!(client.execute(2).await?, 2);
//! # Ok(())
//! # }
//! ```

mod admin;
mod client;
mod error;
mod feed;
mod local_feed;
mod messages;
mod server;

pub use admin::{Admin, MemberOverview, Overview};
pub use client::{Client, Connection};
pub use error::ClientError;
pub use feed::Feed;
pub use local_feed::LocalFeed;
pub use messages::{Request, RequestOf, Response, ResponseOf};

pub use crate::typed::Queryable;
// With a glob import of this module, `Protocol` would make `App::VERSION` ambiguous.
use crate::typed::{Never, Protocol};
