//! What a request requires, in a form that is replicated with its command and checked at apply.

use bytes::Bytes;

/// One requirement of a request. The root role satisfies all of them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Oneof)]
pub(crate) enum Need {
    /// Be this user.
    #[prost(string, tag = "1")]
    User(String),
    /// Have this role.
    #[prost(string, tag = "2")]
    Role(String),
    #[prost(message, tag = "3")]
    Read(KeyRange),
    #[prost(message, tag = "4")]
    Write(KeyRange),
    /// Read every key of this lease, or of all leases if it is 0.
    #[prost(int64, tag = "5")]
    ReadLease(i64),
    /// Write every key of this lease.
    #[prost(int64, tag = "6")]
    WriteLease(i64),
}

/// A key and a range end, as in etcd's API.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct KeyRange {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) end: Bytes,
}

impl Need {
    pub(crate) fn admin() -> Self {
        Self::Role(super::ROOT.to_owned())
    }

    pub(crate) fn read(key: &Bytes, end: &Bytes) -> Self {
        Self::Read(KeyRange { key: key.clone(), end: end.clone() })
    }

    pub(crate) fn write(key: &Bytes, end: &Bytes) -> Self {
        Self::Write(KeyRange { key: key.clone(), end: end.clone() })
    }
}

/// An authenticated user. It outlives the token that proved it, but not the password.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct Identity {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// Identifies the password that the token was issued for. `None` for a certificate.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) password_revision: Option<u64>,
}

/// The condition under which a command takes effect. The default is anonymous, and holds only
/// while authentication is disabled.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct Guard {
    #[prost(message, optional, tag = "1")]
    pub(super) identity: Option<Identity>,
    #[prost(message, repeated, tag = "2")]
    needs: Vec<NeedField>,
}

/// Protobuf has no repeated `oneof`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
struct NeedField {
    #[prost(oneof = "Need", tags = "1, 2, 3, 4, 5, 6")]
    need: Option<Need>,
}

impl Guard {
    /// A list of only the default guard.
    pub(crate) const ANONYMOUS: &[Self] = &[Self { identity: None, needs: Vec::new() }];

    pub(crate) fn new(identity: Identity, needs: &[Need]) -> Self {
        let needs = needs.iter().map(|need| NeedField { need: Some(need.clone()) }).collect();
        Self { identity: Some(identity), needs }
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.identity.is_none()
    }

    pub(super) fn needs(&self) -> impl Iterator<Item = &Need> {
        self.needs.iter().filter_map(|field| field.need.as_ref())
    }

    /// Whether the decision depends on the keys that are attached to a lease.
    pub(crate) fn reads_leases(&self) -> bool {
        self.needs().any(|need| matches!(need, Need::ReadLease(_) | Need::WriteLease(_)))
    }
}
