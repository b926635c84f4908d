//! Authorization decisions against one version of the auth table.
//!
//! The state machine evaluates these rules, so changing them requires a new command version.

use std::collections::BTreeMap;

use kontiki_store::Store;

use super::{AuthTable, Guard, Identity, Need, ROOT, spans::Spans, text};
use crate::{
    memory::clients::UserMemory,
    proto::authpb::{Role, User, permission::Type},
    status::Refusal,
};

/// An immutable version of the auth table, indexed for authorization.
#[derive(Default)]
pub(crate) struct AuthState {
    pub(crate) table: AuthTable,
    /// Increases with every change. In the single-value form it is the value's mod revision.
    pub(crate) version: i64,
    /// Whether the table is stored as metadata records.
    pub(crate) has_records: bool,
    grants: BTreeMap<String, Grants>,
}

/// The union of a user's roles.
#[derive(Debug)]
pub(crate) struct Grants {
    pub(crate) is_admin: bool,
    /// The memory budget that all of the user's connections share.
    pub(crate) memory: UserMemory,
    /// The user's position in the table.
    position: usize,
    reads: Spans,
    writes: Spans,
}

impl AuthState {
    pub(super) fn new(table: AuthTable, version: i64) -> Self {
        let roles: BTreeMap<&[u8], &Role> =
            table.roles.iter().map(|role| (&role.name[..], role)).collect();
        let grants = table.users.iter().enumerate().map(|(position, user)| {
            let spans_except = |excluded: Type| {
                let roles = user.roles.iter().filter_map(|name| roles.get(name.as_bytes()));
                let permissions = roles
                    .flat_map(|role| &role.key_permission)
                    .filter(|permission| permission.perm_type() != excluded);
                Spans::new(permissions.map(|permission| (&permission.key, &permission.range_end)))
            };
            let grants = Grants {
                is_admin: user.roles.iter().any(|role| role == ROOT),
                memory: UserMemory::default(),
                position,
                reads: spans_except(Type::Write),
                writes: spans_except(Type::Read),
            };
            (text(&user.name), grants)
        });
        Self { grants: grants.collect(), table, version, has_records: false }
    }

    pub(crate) fn user(&self, name: &str) -> Option<&User> {
        self.grants.get(name).map(|grants| &self.table.users[grants.position])
    }

    pub(crate) fn role(&self, name: &str) -> Option<&Role> {
        self.table.roles.iter().find(|role| role.name == name)
    }

    /// Carries memory budgets over from the previous version, so that their usage still counts.
    pub(super) fn keep_memory(&mut self, previous: &Self) {
        for (name, grants) in &mut self.grants {
            if let Some(known) = previous.grants.get(name) {
                grants.memory = known.memory.clone();
            }
        }
    }

    /// Whether a command with this guard may take effect.
    pub(crate) fn allows(&self, store: &Store, guard: &Guard) -> bool {
        let is_authorized = |identity| self.authorize(store, identity, guard.needs()).is_ok();
        !self.table.is_enabled || guard.identity.as_ref().is_some_and(is_authorized)
    }

    /// Checks that the identity is still valid and satisfies all `needs`.
    pub(crate) fn authorize<'a>(
        &self,
        store: &Store,
        identity: &Identity,
        mut needs: impl Iterator<Item = &'a Need>,
    ) -> Result<&Grants, Refusal> {
        let Identity { name, password_revision } = identity;
        if password_revision.is_some_and(|revision| revision != self.table.password_revision(name))
        {
            return Err(Refusal::InvalidAuthToken);
        }
        let grants = self.grants.get(name).ok_or(Refusal::PermissionDenied)?;
        let covers_lease =
            |spans: &Spans, id| spans.cover_set(|from| store.next_lease_key(id, from));
        let is_met = |need: &Need| match need {
            Need::User(user) => user == name,
            Need::Role(role) => self.table.users[grants.position].roles.contains(role),
            Need::Read(range) => grants.reads.cover(&range.key, &range.end),
            Need::Write(range) => grants.writes.cover(&range.key, &range.end),
            Need::ReadLease(0) => {
                store.leases().iter().all(|lease| covers_lease(&grants.reads, lease.id))
            }
            Need::ReadLease(id) => covers_lease(&grants.reads, *id),
            Need::WriteLease(id) => covers_lease(&grants.writes, *id),
        };
        if grants.is_admin || needs.all(is_met) {
            Ok(grants)
        } else {
            Err(Refusal::PermissionDenied)
        }
    }
}
