//! The auth table as a single value under the empty key, which clients cannot name.
//!
//! Clusters below feature level 4 stored it that way. A restore still does, because different
//! versions may restore the members of one cluster, and must load the same data. The next change
//! writes the table as records. The key stays, and is ignored from then on.

use std::error::Error;

use bytes::Bytes;
use kontiki_store::{
    DeleteRangeRequest, RangeRequest, Request, RequestOp, Store, StoreCommand, StoredEvent,
};
use prost::{DecodeError, Message as _};

use super::{AuthState, AuthTable};

/// Whether `key` holds the table, and is thus hidden from clients.
pub(crate) const fn is_key(key: &[u8]) -> bool {
    key.is_empty()
}

/// Whether a command replaces the value. Only old log entries do.
pub(crate) fn is_change(command: &StoreCommand) -> bool {
    let StoreCommand::Request(Request::Txn(txn)) = command else { return false };
    matches!(txn.success.first(), Some(RequestOp::Put(put)) if is_key(&put.key))
}

/// The command that deletes the key.
pub(crate) fn deletion() -> Vec<u8> {
    Request::DeleteRange(DeleteRangeRequest::default()).encode()
}

/// Whether a command replaces or deletes the value.
pub(crate) fn is_affected_by(command: &StoreCommand) -> bool {
    is_change(command)
        || matches!(command, StoreCommand::Request(Request::DeleteRange(delete)) if is_key(&delete.key))
}

/// Whether the store has the key.
pub(super) fn exists(store: &Store) -> Result<bool, Box<dyn Error>> {
    let range = RangeRequest { keys_only: true, ..RangeRequest::default() };
    Ok(!store.range(&range)?.kvs.is_empty())
}

/// Reads the table of a store that has no records. It is empty if the key is missing too.
pub(super) fn load(store: &Store) -> Result<AuthState, Box<dyn Error>> {
    Ok(match store.range(&RangeRequest::default())?.kvs.pop() {
        Some(pair) => AuthState::new(decode(&pair.value)?, pair.mod_revision),
        None => AuthState::default(),
    })
}

/// Decodes the value. An empty one is the empty table.
pub(crate) fn decode(value: &[u8]) -> Result<AuthTable, DecodeError> {
    AuthTable::decode(value)
}

/// Passes the event that stores `table` at `revision` to `put`.
pub(crate) fn store<T>(
    table: &AuthTable,
    revision: i64,
    put: impl FnOnce(StoredEvent<'_>) -> T,
) -> T {
    put(StoredEvent::new(&[], &table.encode_to_vec(), revision))
}

/// Removes the signing key from the value, like [`AuthTable::without_secret`].
pub(crate) fn without_secret(value: &[u8]) -> Vec<u8> {
    let strip = |table| AuthTable { secret: Bytes::new(), ..table }.encode_to_vec();
    decode(value).map_or_else(|_| value.to_vec(), strip)
}
