//! Replicated conditions under which writes are rejected: manually raised alarms, and an import in
//! progress. They are metadata records, and are enforced when a command is applied.

use bytes::Bytes;
use kontiki_store::{LeaseCommand, MetadataCommand, Request, Store, StoreCommand};
use prost::Message as _;

use crate::{
    proto::{
        etcdserverpb::{AlarmMember, AlarmType},
        kontikipb::ImportState,
    },
    status::{self, Failure, Refusal},
};

const ALARM_PREFIX: &[u8] = b"alarm/";

/// The metadata key of the [`ImportState`].
pub(super) const IMPORT_KEY: Bytes = Bytes::from_static(b"import/state");

/// The restrictions as this member has applied them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Restrictions {
    /// The alarms that were raised manually. As in etcd, they affect all members.
    pub(crate) alarms: Vec<AlarmMember>,
    pub(crate) import: ImportState,
}

impl Restrictions {
    pub(crate) fn load(store: &Store) -> Self {
        let alarms = store.metadata(ALARM_PREFIX).into_iter();
        let import = store.metadata(&IMPORT_KEY).pop();
        Self {
            alarms: alarms.filter_map(|(_, value)| AlarmMember::decode(value).ok()).collect(),
            import: import
                .and_then(|(_, value)| ImportState::decode(value).ok())
                .unwrap_or_default(),
        }
    }

    pub(crate) fn is_importing(&self) -> bool {
        self.import.importer != 0
    }

    pub(crate) fn has_alarm(&self, kind: AlarmType) -> bool {
        self.alarms.iter().any(|alarm| alarm.alarm() == kind)
    }

    /// Rejects a command that a manual alarm forbids. Leases are still renewed and expire.
    pub(super) fn check_alarms(&self, command: &StoreCommand) -> Result<(), Failure> {
        let is_exempt = matches!(
            command,
            StoreCommand::Metadata(_)
                | StoreCommand::Lease(LeaseCommand::Renew { .. } | LeaseCommand::Expire { .. })
        );
        if self.has_alarm(AlarmType::Corrupt) && !is_exempt {
            return Err(Refusal::Corrupt.into());
        }
        if self.has_alarm(AlarmType::Nospace) && command.needs_space() {
            return Err(Refusal::NoSpace.into());
        }
        Ok(())
    }
}

/// Returns the part of `command` that may be applied during an import. Only the import may create
/// revisions, so a lease with keys cannot end. `store` must have applied all earlier commands.
pub(super) fn during_import(store: &Store, command: StoreCommand) -> Result<StoreCommand, Failure> {
    let is_unused = |id: i64| store.next_lease_key(id, Bytes::new()).is_none();
    let allowed = match command {
        // The current revision may be incomplete.
        StoreCommand::Request(Request::Compact(compact)) => {
            (compact.revision < store.revision()).then_some(command)
        }
        _ if command.request().is_some() => None,
        StoreCommand::Lease(LeaseCommand::Revoke { id }) => is_unused(id).then_some(command),
        StoreCommand::Lease(LeaseCommand::Expire { mut leases }) => {
            leases.retain(|(id, _)| is_unused(*id));
            (!leases.is_empty()).then_some(StoreCommand::Lease(LeaseCommand::Expire { leases }))
        }
        other => Some(other),
    };
    allowed.ok_or_else(|| status::importing().into())
}

/// The command that raises or disarms a manual alarm.
pub(crate) fn set_alarm(alarm: &AlarmMember, is_raised: bool) -> Vec<u8> {
    let key = [ALARM_PREFIX, &alarm.member_id.to_be_bytes(), &alarm.alarm.to_be_bytes()].concat();
    let value = is_raised.then(|| alarm.encode_to_vec().into());
    MetadataCommand::new(vec![(key.into(), value)]).encode()
}
