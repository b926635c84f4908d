//! The commands in the Raft log. The first byte selects the kind.
//!
//! | byte | content |
//! | --- | --- |
//! | `0xa0` | an [`Announcement`] |
//! | `0xa1` | an announcement that also asks the other members for theirs |
//! | `0xa2` | an `AlarmMember` to disarm |
//! | `0xa3` | a store command with the anonymous guard |
//! | `0xa4` | length-delimited [`Guards`], then a store command |
//! | `0xa5` | an [`AuthChange`] |
//! | `0xa6` | a [`LeaseDeadline`] request or report |
//! | `0xa7` | length-delimited [`Guards`], then an [`ImportRequest`] |
//! | `0xa8` | a request ID of 16 bytes, then any other command |
//! | `0xa9` | a [`DeletionLimit`] of 32 bytes, then a command without an envelope |
//! | `0xaa` | a command without an envelope, which is accepted despite NOSPACE |
//! | `0xab` | an amount to add to the revision, as a protobuf `Int64Value` |
//! | other | a store command; the byte is the version of its encoding |

use std::{borrow::Cow, error::Error};

use bytes::Bytes;
use kontiki_store::{
    ImportCommand, KeyValue, LeaseCommand, Request, RequestOp, Store, StoreCommand,
};
use prost::Message;

use crate::{
    memory::{DeletionLimit, MemoryReport},
    proto::{
        etcdserverpb as pb,
        kontikipb::{ImportAction, ImportRequest},
    },
    state::{
        auth::{AuthChange, Guard},
        leases::LeaseDeadline,
        members::MemberInfo,
        service::Service,
    },
};

const ANNOUNCE: u8 = 0xa0;
const ANNOUNCE_AND_QUERY: u8 = 0xa1;
const DISARM: u8 = 0xa2;
const ANONYMOUS: u8 = 0xa3;
const GUARDED: u8 = 0xa4;
const AUTH_CHANGE: u8 = 0xa5;
const LEASE_DEADLINE: u8 = 0xa6;
const IMPORT: u8 = 0xa7;
const UNIQUE: u8 = 0xa8;
const LIMITED: u8 = 0xa9;
const EXEMPT: u8 = 0xaa;
const BUMP: u8 = 0xab;

/// Kubernetes writes the revision of its next compaction to this key.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// The digits of the largest revision.
const REVISION_BYTES_MAX: usize = 19;

/// The size of [`UNIQUE`] and a request ID.
const ENVELOPE_BYTES: usize = 1 + size_of::<u128>();

/// A decoded log entry.
pub(crate) enum LogCommand {
    Announce {
        content: Bytes,
        is_question: bool,
    },
    Disarm(Bytes),
    /// Takes effect if all guards hold.
    Store {
        guards: Cow<'static, [Guard]>,
        command: StoreCommand,
    },
    Auth(AuthChange),
    Deadline(LeaseDeadline),
    Import {
        guards: Vec<Guard>,
        request: Box<ImportRequest>,
    },
    /// Raises the revision by this amount, and compacts all history.
    Bump(i64),
}

#[derive(Clone, PartialEq, prost::Message)]
struct Guards {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Guard>,
}

/// A member's client URLs, alarms and feature level. Fields are only ever added.
///
/// Announcements are not part of snapshots. A member that starts or installs a snapshot asks the
/// others to repeat theirs.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Announcement {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, repeated, tag = "4")]
    pub(crate) client_urls: Vec<String>,
    /// Values of etcd's `AlarmType`.
    #[prost(int32, repeated, tag = "16")]
    pub(crate) alarms: Vec<i32>,
    /// See [`kontiki::state::LevelStatement`].
    #[prost(uint64, tag = "17")]
    pub(crate) feature_level: u64,
    #[prost(uint64, tag = "18")]
    pub(crate) answers: u64,
    /// See [`Reserve::announced_window`](crate::storage::reserve::Reserve::announced_window). It
    /// only throttles proposals, so members that ignore it remain compatible.
    #[prost(uint64, tag = "19")]
    pub(crate) write_window: u64,
    /// It only affects proposals and the sender's own recovery.
    #[prost(message, optional, tag = "20")]
    pub(crate) memory: Option<MemoryReport>,
    /// It only affects the description of the sender's problem.
    #[prost(bool, tag = "21")]
    pub(crate) is_at_quota: bool,
}

impl LogCommand {
    pub(crate) fn decode(data: &Bytes) -> Result<Self, Box<dyn Error>> {
        let envelopes = data.len() - split_envelopes(data).1.len();
        let data = if envelopes == 0 { data } else { &data.slice(envelopes..) };
        let mut content = data.slice(data.len().min(1)..);
        Ok(match data.first().copied() {
            Some(ANNOUNCE) => Self::Announce { content, is_question: false },
            Some(ANNOUNCE_AND_QUERY) => Self::Announce { content, is_question: true },
            Some(DISARM) => Self::Disarm(content),
            Some(ANONYMOUS) => Self::Store {
                guards: Cow::Borrowed(Guard::ANONYMOUS),
                command: StoreCommand::decode_shared(&content)?,
            },
            Some(GUARDED) => {
                let guards = Guards::decode_length_delimited(&mut content)?.all;
                Self::Store {
                    guards: guards.into(),
                    command: StoreCommand::decode_shared(&content)?,
                }
            }
            Some(AUTH_CHANGE) => Self::Auth(AuthChange::decode(content)?),
            Some(LEASE_DEADLINE) => Self::Deadline(LeaseDeadline::decode(content)?),
            Some(BUMP) => Self::Bump(i64::decode(content)?),
            Some(IMPORT) => {
                let guards = Guards::decode_length_delimited(&mut content)?.all;
                Self::Import { guards, request: Box::new(ImportRequest::decode(content)?) }
            }
            _ => {
                Self::Store { guards: Cow::default(), command: StoreCommand::decode_shared(data)? }
            }
        })
    }

    /// Whether the command is rejected when the disk is full or the quota is reached.
    pub(crate) fn needs_space(&self) -> bool {
        match self {
            Self::Announce { .. } | Self::Disarm(_) | Self::Deadline(_) | Self::Bump(_) => false,
            Self::Store { command, .. } => command.needs_space(),
            Self::Auth(change) => change.needs_space,
            Self::Import { request, .. } => request.action() != ImportAction::Finish,
        }
    }

    /// Whether the command is exempt from `--require-two-copies`, because losing it is harmless.
    pub(super) fn allows_single_copy(&self) -> bool {
        match self {
            Self::Announce { .. } | Self::Disarm(_) | Self::Deadline(_) => true,
            Self::Store { command, .. } => {
                matches!(command, StoreCommand::Lease(LeaseCommand::Renew { .. }))
                    || crate::state::archive::is_bookkeeping(command)
            }
            Self::Auth(_) | Self::Import { .. } | Self::Bump(_) => false,
        }
    }

    /// Whether the size of the command does not limit the number of keys that it deletes.
    pub(crate) fn may_delete_many(&self) -> bool {
        matches!(self, Self::Store { command, .. } if command.may_delete_many())
    }

    /// Whether this is the transaction with which Kubernetes claims the next compaction.
    pub(crate) fn announces_compaction(&self) -> bool {
        let Self::Store { command, .. } = self else { return false };
        let Some(Request::Txn(txn)) = command.request() else { return false };
        let [RequestOp::Put(put)] = &txn.success[..] else { return false };
        put.key == COMPACTION_KEY
            && put.value.len() <= REVISION_BYTES_MAX
            && txn.failure.iter().all(|op| matches!(op, RequestOp::Range(_)))
    }

    /// Estimates how much the command adds to the store's memory. It is 0 for the commands that must
    /// work while the memory is full, which replace or remove records.
    pub(crate) fn memory_growth_bytes(&self) -> u64 {
        match self {
            Self::Store { command, .. } if crate::state::archive::is_bookkeeping(command) => 0,
            Self::Store { command, .. } => Store::memory_growth_bytes(command),
            Self::Auth(change) if change.needs_space => {
                Store::memory_growth_bytes(&change.clone().into_store_command())
            }
            Self::Import { request, .. } => Store::memory_growth_bytes(&events_of(request)),
            Self::Announce { .. }
            | Self::Disarm(_)
            | Self::Deadline(_)
            | Self::Auth(_)
            | Self::Bump(_) => 0,
        }
    }

    /// Estimates how much the command adds to the store's footprint. Auth changes are not counted,
    /// because each depends on the previous one and only one can take effect at a time.
    pub(crate) fn growth_bytes(&self, store: &Store) -> u64 {
        match self {
            Self::Announce { .. }
            | Self::Disarm(_)
            | Self::Deadline(_)
            | Self::Auth(_)
            | Self::Bump(_) => 0,
            Self::Store { command, .. } => store.growth_bytes(command),
            Self::Import { request, .. } => store.growth_bytes(&events_of(request)),
        }
    }
}

/// The parts of an import request that take space.
fn events_of(request: &ImportRequest) -> StoreCommand {
    let mut command = ImportCommand::default();
    let events = request.events.iter().map(|it| KeyValue {
        key: it.key.clone(),
        value: it.value.clone(),
        lease: it.lease,
        ..KeyValue::default()
    });
    command.events = events.collect();
    StoreCommand::Import(command)
}

fn encode(kind: u8, content: &impl Message) -> Vec<u8> {
    let mut command = vec![kind];
    content.encode(&mut command).expect("a vector grows as needed");
    command
}

/// The command with which this server announces itself.
pub(in crate::state) fn announcement(service: &Service, is_question: bool) -> Vec<u8> {
    let registry = &service.registry;
    let kind = if is_question { ANNOUNCE_AND_QUERY } else { ANNOUNCE };
    let level = registry.level_statement(is_question);
    let MemberInfo { name, client_urls, alarms, .. } = registry.own();
    let disk_window = Some(service.reserve.announced_window()).filter(|bytes| *bytes != 0);
    let windows = disk_window.into_iter().chain(service.memory.capacity().announced_window());
    let announced = Announcement {
        id: registry.me().id,
        name,
        client_urls,
        alarms: alarms.numbers(),
        feature_level: level.level,
        answers: level.answers.get(),
        write_window: windows.min().unwrap_or(0),
        memory: Some(service.memory_report()).filter(|it| *it != MemoryReport::default()),
        is_at_quota: alarms.no_space && service.is_at_quota(),
    };
    encode(kind, &announced)
}

/// Clears an alarm on all members. Its member raises it again if the condition persists.
pub(crate) fn disarm(alarm: &pb::AlarmMember) -> Vec<u8> {
    encode(DISARM, alarm)
}

/// Makes an encoded store command conditional on `guards`.
pub(crate) fn guarded(guards: &[Guard], command: &[u8]) -> Vec<u8> {
    if matches!(guards, [guard] if guard.is_anonymous()) {
        return [&[ANONYMOUS], command].concat();
    }
    let guards = Guards { all: guards.to_vec() }.encode_length_delimited_to_vec();
    [&[GUARDED], &guards[..], command].concat()
}

pub(crate) fn auth_change(change: &AuthChange) -> Vec<u8> {
    encode(AUTH_CHANGE, change)
}

pub(crate) fn lease_deadline(deadline: &LeaseDeadline) -> Vec<u8> {
    encode(LEASE_DEADLINE, deadline)
}

pub(crate) fn bump(amount: i64) -> Vec<u8> {
    encode(BUMP, &amount)
}

pub(crate) fn import(guard: Guard, request: &ImportRequest) -> Vec<u8> {
    let guards = Guards { all: vec![guard] }.encode_length_delimited_to_vec();
    [&[IMPORT], &guards[..], &request.encode_to_vec()].concat()
}

/// Wraps an encoded command in an envelope with a request ID, which does not affect its result.
pub(crate) fn with_request_id(id: u128, command: &[u8]) -> Vec<u8> {
    [&[UNIQUE], &id.to_le_bytes()[..], command].concat()
}

/// Limits the tombstones that an encoded command may write.
pub(crate) fn with_deletion_limit(limit: DeletionLimit, command: &[u8]) -> Bytes {
    let (id, command) = split_request_id(command);
    [id, &[LIMITED], &limit.encode(), command].concat().into()
}

/// Makes the leader accept an encoded command although the members are full.
pub(crate) fn exempt(command: &[u8]) -> Bytes {
    let (id, command) = split_request_id(command);
    [id, &[EXEMPT], command].concat().into()
}

/// What the envelope of a command says about memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Terms {
    Ordinary,
    Limited(DeletionLimit),
    Exempt,
}

impl Terms {
    pub(crate) fn of(command: &[u8]) -> Self {
        split_envelopes(command).0
    }
}

fn split_request_id(command: &[u8]) -> (&[u8], &[u8]) {
    command.split_at(if is_unique(command) { ENVELOPE_BYTES } else { 0 })
}

/// Returns the terms and the innermost command. An incomplete envelope is left in place, and then
/// fails to decode.
fn split_envelopes(command: &[u8]) -> (Terms, &[u8]) {
    let (_, command) = split_request_id(command);
    match command {
        [EXEMPT, rest @ ..] => (Terms::Exempt, rest),
        [LIMITED, rest @ ..] => DeletionLimit::decode(rest)
            .map_or((Terms::Ordinary, command), |(limit, rest)| (Terms::Limited(limit), rest)),
        _ => (Terms::Ordinary, command),
    }
}

/// Whether `command` changes only the records of continuous backup.
pub(crate) fn is_archive_record(command: &Bytes) -> bool {
    let Ok(LogCommand::Store { command, .. }) = LogCommand::decode(command) else { return false };
    crate::state::archive::is_bookkeeping(&command)
}

pub(super) fn is_unique(command: &[u8]) -> bool {
    command.first() == Some(&UNIQUE) && ENVELOPE_BYTES < command.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Extent;

    #[test]
    fn the_terms_of_a_command_are_inside_its_request_id() {
        let basis = Extent { applied_index: 1, deletable_bytes: 2 };
        let limit = DeletionLimit { bytes: 300, bytes_min: 4, basis };
        let revoke = LeaseCommand::Revoke { id: 7 }.encode();
        for command in [revoke.clone(), with_request_id(1, &revoke)] {
            let limited = with_deletion_limit(limit, &command);
            assert_eq!(Terms::of(&limited), Terms::Limited(limit));
            assert_eq!(Terms::of(&exempt(&command)), Terms::Exempt);
            assert_eq!(is_unique(&limited), is_unique(&command));
            assert!(LogCommand::decode(&limited).unwrap().may_delete_many());
            assert!(LogCommand::decode(&exempt(&limited)).is_err());
            for length in 0..limited.len() {
                assert!(LogCommand::decode(&limited.slice(..length)).is_err());
            }
        }
    }

    #[test]
    fn only_one_complete_envelope_is_decoded() {
        let renewal = guarded(Guard::ANONYMOUS, &LeaseCommand::Renew { ids: vec![7] }.encode());
        let wrapped = Bytes::from(with_request_id(1, &renewal));
        assert!(is_unique(&wrapped) && !is_unique(&renewal));
        let decoded = LogCommand::decode(&wrapped).unwrap();
        assert!(decoded.allows_single_copy() && !decoded.needs_space());
        assert!(LogCommand::decode(&with_request_id(2, &wrapped).into()).is_err());
        for length in 0..=ENVELOPE_BYTES {
            assert!(LogCommand::decode(&wrapped.slice(..length)).is_err());
        }
    }
}
