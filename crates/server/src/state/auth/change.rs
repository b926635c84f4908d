//! Changes to the auth table, as compare-and-swap commands on its version.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_store::{MetadataCommand, StoreCommand};

use super::{AuthState, AuthTable};

/// The records that differ between two versions of the table.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AuthChange {
    /// The change applies only to this version, against which it was authorized.
    #[prost(int64, tag = "1")]
    pub(crate) expected_version: i64,
    #[prost(message, repeated, tag = "2")]
    records: Vec<RecordChange>,
    /// False if the change adds nothing, so that access can be revoked at the storage quota.
    #[prost(bool, tag = "3")]
    pub(crate) needs_space: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RecordChange {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    /// `None` deletes the record.
    #[prost(bytes = "bytes", optional, tag = "2")]
    value: Option<Bytes>,
}

impl AuthChange {
    /// The change from `state` to `table`. It migrates a table that is still a single value.
    pub(crate) fn new(state: &AuthState, table: &AuthTable) -> Self {
        let mut old =
            if state.has_records { state.table.to_records(state.version) } else { BTreeMap::new() };
        let mut records = Vec::new();
        for (key, value) in table.to_records(state.version + 1) {
            if old.remove(&key).as_ref() != Some(&value) {
                records.push(RecordChange { key, value: Some(value) });
            }
        }
        records.extend(old.into_keys().map(|key| RecordChange { key, value: None }));
        let needs_space = state.table.entry_count() < table.entry_count();
        Self { expected_version: state.version, records, needs_space }
    }

    pub(crate) fn into_store_command(self) -> StoreCommand {
        let changes = self.records.into_iter().map(|record| (record.key, record.value));
        StoreCommand::Metadata(MetadataCommand::new(changes.collect()))
    }
}
