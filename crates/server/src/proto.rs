//! The messages of etcd's API, made by `build.rs` from the files in `proto/`.

macro_rules! package {
    ($name:ident, $file:literal $(, $lint:path)*) => {
        #[expect(missing_docs, $($lint,)* reason = "generated; the .proto files say what it is")]
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", $file));
        }
    };
}

package!(authpb, "authpb.rs", clippy::exhaustive_enums);
package!(etcdserverpb, "etcdserverpb.rs", clippy::exhaustive_enums);
package!(mvccpb, "mvccpb.rs", clippy::exhaustive_enums);
package!(v3electionpb, "v3electionpb.rs");
package!(v3lockpb, "v3lockpb.rs");

/// The messages of our own services, `kontikipb.Cluster` and `kontikipb.Maintenance`: what etcd's API has
/// no words for.
pub mod kontikipb {
    /// Asks that a new server takes the place of a member once it has caught up. Answered by a
    /// `MemberAddResponse`.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    #[non_exhaustive]
    pub struct MemberReplaceRequest {
        /// The id of the member that goes.
        #[prost(uint64, tag = "1")]
        pub id: u64,
        /// Where the others find the new server; if empty, where they found the old one.
        #[prost(string, repeated, tag = "2")]
        pub peer_urls: Vec<String>,
    }

    impl MemberReplaceRequest {
        /// The request that the member `id` is replaced by a new server at `peer_urls`.
        #[must_use]
        pub fn new(id: u64, peer_urls: Vec<String>) -> Self {
            Self { id, peer_urls }
        }
    }

    /// Asks a server what takes the most of it. Answered by a [`TopResponse`].
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    #[non_exhaustive]
    pub struct TopRequest {
        /// How many parts of keys are told apart, 1 to 3; 0 is 2.
        #[prost(uint32, tag = "1")]
        pub depth: u32,
    }

    impl TopRequest {
        /// A request that tells so many parts of keys apart.
        #[must_use]
        pub fn new(depth: u32) -> Self {
            Self { depth }
        }
    }

    /// What has taken the most of a server in the last seconds. Busy servers look at some calls and
    /// count them for many.
    #[derive(Clone, PartialEq, prost::Message)]
    #[non_exhaustive]
    pub struct TopResponse {
        /// Of the server that answers.
        #[prost(message, optional, tag = "1")]
        pub header: Option<super::etcdserverpb::ResponseHeader>,
        /// In so much time.
        #[prost(uint64, tag = "2")]
        pub microseconds: u64,
        /// All calls, without a name.
        #[prost(message, optional, tag = "3")]
        pub total: Option<TopEntry>,
        /// One for each name and method.
        #[prost(message, repeated, tag = "4")]
        pub entries: Vec<TopEntry>,
    }

    /// The calls of one method that name the same.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    #[non_exhaustive]
    pub struct TopEntry {
        /// What the name is.
        #[prost(enumeration = "TopKind", tag = "1")]
        pub kind: i32,
        /// The beginning of keys, the address of a client, or a user.
        #[prost(bytes = "bytes", tag = "2")]
        pub name: bytes::Bytes,
        /// `Put`, `Range`, …
        #[prost(string, tag = "3")]
        pub method: String,
        /// How many.
        #[prost(uint64, tag = "4")]
        pub requests: u64,
        /// Of the requests.
        #[prost(uint64, tag = "5")]
        pub request_bytes: u64,
        /// Of the answers.
        #[prost(uint64, tag = "6")]
        pub answer_bytes: u64,
        /// From each request to the end of its answer, added up.
        #[prost(uint64, tag = "7")]
        pub microseconds: u64,
    }

    /// What a [`TopEntry`] names.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
    #[non_exhaustive]
    #[repr(i32)]
    pub enum TopKind {
        /// The beginning of keys.
        Prefix = 0,
        /// The address of a client.
        Client = 1,
        /// A user.
        User = 2,
    }
}

/// The version of the API that is spoken. kube-apiserver wants at least 3.5.13 before it asks
/// for the progress of watches, and 3.6 has the semantics that are implemented.
pub const API_VERSION: &str = "3.6.0";

/// All services and methods of the API, sorted: `(service, [method, …])`.
pub(crate) const API: &[(&str, &[&str])] = include!(concat!(env!("OUT_DIR"), "/services.rs"));

include!(concat!(env!("OUT_DIR"), "/rpcs.rs"));
