//! The commands that a store applies, and their results.

use crate::{
    api::{
        compressed::CompressedRequest,
        request::{Request, RequestOp, TxnRequest},
        response::Response,
    },
    leases::{LeaseCommand, LeaseResponse},
    mvcc::{deferred::Unread, import::ImportCommand, metadata::MetadataCommand},
};

/// Any command that can be applied to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreCommand {
    /// A client request.
    Request(Request),
    /// A lease operation.
    Lease(LeaseCommand),
    /// An update of the metadata table.
    Metadata(MetadataCommand),
    /// A client request with a limit on copied values. See [`Request::encode_bounded`].
    Bounded(Request),
    /// Events with explicit revisions.
    Import(ImportCommand),
    /// A bounded client request with compressed values. See [`Request::encode_compressed`].
    Compressed(CompressedRequest),
}

impl StoreCommand {
    /// Returns the client request, if the command is one. In a [compressed](Self::Compressed)
    /// request, the values of puts are opaque.
    #[must_use]
    pub fn request(&self) -> Option<&Request> {
        match self {
            Self::Request(request)
            | Self::Bounded(request)
            | Self::Compressed(CompressedRequest(request)) => Some(request),
            Self::Lease(_) | Self::Metadata(_) | Self::Import(_) => None,
        }
    }

    /// Returns `true` if the command deletes a range or ends a lease, so that its size does not limit
    /// the number of keys that it deletes.
    #[must_use]
    pub fn may_delete_many(&self) -> bool {
        match (self, self.request()) {
            (_, Some(Request::DeleteRange(delete))) => !delete.range_end.is_empty(),
            (_, Some(Request::Txn(txn))) => deletes_range(txn),
            (Self::Lease(command), _) => {
                matches!(command, LeaseCommand::Revoke { .. } | LeaseCommand::Expire { .. })
            }
            _ => false,
        }
    }

    /// Returns `true` if the command counts against the storage quota. See
    /// [`Request::needs_space`].
    #[must_use]
    pub fn needs_space(&self) -> bool {
        match self {
            Self::Request(request)
            | Self::Bounded(request)
            | Self::Compressed(CompressedRequest(request)) => request.needs_space(),
            Self::Lease(command) => matches!(command, LeaseCommand::Grant { .. }),
            Self::Metadata(_) => false,
            Self::Import(command) => !command.events.is_empty(),
        }
    }
}

fn deletes_range(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        RequestOp::DeleteRange(delete) => !delete.range_end.is_empty(),
        RequestOp::Txn(txn) => deletes_range(txn),
        RequestOp::Put(_) | RequestOp::Range(_) | RequestOp::Empty => false,
    })
}

/// The result of applying a [`StoreCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The response to a request.
    Response(Response),
    /// The response to a request, with its large or on-disk parts deferred.
    Unread(Unread),
    /// The response to a lease operation.
    Lease(LeaseResponse),
    /// The response to a metadata update or an import.
    Metadata {
        /// The current revision. A metadata update does not change it.
        revision: i64,
    },
}
