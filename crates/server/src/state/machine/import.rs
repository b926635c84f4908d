//! The state transitions of an import that preserves revisions.
//!
//! Each request names the version of the [`ImportState`] that it follows, and increments it. A
//! delayed or repeated request, or one from a superseded importer, therefore has no effect.

use std::{fmt, ops::ControlFlow};

use bytes::Bytes;
use kontiki_store::{ImportCommand, KeyValue, MetadataCommand, Store, StoreError};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use crate::{
    proto::{
        kontikipb::{ImportAction, ImportRequest, ImportState},
        mvccpb,
    },
    state::{backup::kept, machine::restrictions::IMPORT_KEY},
    status::{self, Failure},
};

/// The metadata key of the importer's own bookkeeping.
const NOTES_KEY: Bytes = Bytes::from_static(b"import/notes");

/// The metadata key of the password hash that an import gave the root user.
const ROOT_KEY: Bytes = Bytes::from_static(b"import/root");

/// What the store must do for a request.
pub(crate) struct Step {
    /// Whether to discard all keys and history. The command then has only metadata.
    pub(crate) resets: bool,
    pub(crate) command: ImportCommand,
}

/// Validates `request` against the current state. `store` must have applied all earlier commands.
pub(crate) fn plan(
    store: &Store,
    current: &ImportState,
    request: ImportRequest,
) -> Result<Step, Failure> {
    if request.version != current.version {
        return Err(status::import_superseded().into());
    }
    let is_active = current.importer != 0;
    let mut next = ImportState { version: current.version + 1, ..*current };
    let (mut command, mut resets, mut notes) = (ImportCommand::default(), false, None);
    match request.action() {
        ImportAction::Begin if request.importer != 0 => {
            if !is_active && store.key_count() != 0 {
                return Err(status::import_needs_empty_cluster().into());
            }
            if !is_active || request.reset || request.source != current.source {
                resets = 1 < store.revision() || 0 <= store.compact_revision();
                next.is_contiguous = false;
            }
            (next.importer, next.source) = (request.importer, request.source);
            next.began_at = next.version;
        }
        ImportAction::Write if is_active && request.importer == current.importer => {
            command.events = request.events.into_iter().map(from_wire).collect();
            command.follows_deletion = request.follows_deletion;
            (command.revision, command.compacts) = (request.revision, request.compact);
            next.is_contiguous |= request.compact;
            notes = request.notes.map(Some);
        }
        ImportAction::Finish => {
            // `began_at` stays, so that a watch notices an import that was applied all at once.
            let ImportState { version, began_at, .. } = next;
            next = ImportState { version, began_at, ..ImportState::default() };
            notes = Some(None);
        }
        _ => return Err(status::import_superseded().into()),
    }
    command.metadata.push((IMPORT_KEY, Some(next.encode_to_vec().into())));
    command.metadata.extend(notes.map(|notes| (NOTES_KEY, notes)));
    Ok(Step { resets, command })
}

fn from_wire(event: mvccpb::KeyValue) -> KeyValue {
    let mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease } = event;
    KeyValue { key, create_revision, mod_revision, version, value, lease }
}

/// The notes of the import in progress.
pub(crate) fn notes(store: &Store) -> Bytes {
    store.metadata(&NOTES_KEY).pop().map(|(_, notes)| notes).unwrap_or_default()
}

/// The command that records root's imported password hash.
pub(crate) fn set_root_hash(hash: Bytes) -> Vec<u8> {
    MetadataCommand::new(vec![(ROOT_KEY, Some(hash))]).encode()
}

/// The password hash that an import gave the root user, if any.
pub(crate) fn root_hash(store: &Store) -> Option<Bytes> {
    store.metadata(&ROOT_KEY).pop().map(|(_, hash)| hash)
}

/// A SHA-256 of a sequence of events, for comparing an imported history with its source.
#[derive(Clone)]
pub struct HistoryHash(Context);

impl Default for HistoryHash {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl fmt::Debug for HistoryHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryHash").finish_non_exhaustive()
    }
}

impl HistoryHash {
    /// Appends an event, in the form that a watch delivers.
    pub fn add(&mut self, event: &mvccpb::KeyValue) {
        self.0.update(&event.encode_length_delimited_to_vec());
    }

    /// Returns the hash of the events so far.
    #[must_use]
    pub fn finish(self) -> Bytes {
        Bytes::copy_from_slice(self.0.finish().as_ref())
    }
}

/// Hashes the events of the revisions `first..=last` that are after the compact revision. Also
/// returns the first of these revisions. Blocks.
pub(crate) fn hash_history(
    store: &Store,
    (first, last): (i64, i64),
    is_wanted: &dyn Fn() -> bool,
) -> Result<(Bytes, i64), StoreError> {
    let first = first.max(store.compact_revision() + 1);
    let mut hash = HistoryHash::default();
    store.scan_events(first, &mut |event| {
        if last < event.mod_revision || !is_wanted() {
            return ControlFlow::Break(());
        }
        hash.add(&kept(&event));
        ControlFlow::Continue(())
    })?;
    Ok((hash.finish(), first))
}
