//! Users, roles, and what they may do.
//!
//! All of it is one value in the store, under the empty key, which no request of a client can name. So
//! it is replicated, saved, sent and compared as all other values are, and each change of it is a
//! transaction that fails if another one came first. The state machine hands every new value to
//! [`AuthStore`], where the servers look.

mod jwt;
mod jwt_signatures;
pub(crate) mod spans;
pub(crate) mod tokens;

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, PoisonError, RwLock},
};

use bytes::Bytes;
use kontiki_store::{RangeRequest, Request, RequestOp, Store, StoreCommand};
use prost::Message as _;
use tokio::sync::watch;

use crate::{
    net::budget::UserMemory,
    proto::authpb::{Permission, Role, User, permission::Type},
};
use spans::Spans;

pub(crate) use tokens::Tokens;

/// Who has this role may do everything; the user of this name must have it.
pub(crate) const ROOT: &str = "root";

/// The key of the value. Clients are refused when they name it.
pub(crate) const KEY: Bytes = Bytes::new();

/// What the value holds. Fields are only ever added.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AuthTable {
    #[prost(bool, tag = "1")]
    pub(crate) is_enabled: bool,
    /// Counts the changes of users and roles.
    #[prost(uint64, tag = "2")]
    pub(crate) revision: u64,
    #[prost(message, repeated, tag = "3")]
    pub(crate) users: Vec<User>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) roles: Vec<Role>,
    /// What tokens are signed with.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) secret: Bytes,
    /// The revision of users and roles since which each user has his password. An older token of his
    /// is not accepted.
    #[prost(btree_map = "string, uint64", tag = "6")]
    pub(crate) passwords: BTreeMap<String, u64>,
}

impl AuthTable {
    /// The revision of users and roles as clients are told it.
    pub(crate) fn told_revision(&self) -> u64 {
        self.revision + 1
    }

    /// Takes note of a new password, which the change under way gives to a user.
    pub(crate) fn note_password(&mut self, name: &str) {
        self.passwords.insert(name.to_owned(), self.told_revision() + 1);
    }

    /// Since which revision a user has his password.
    pub(crate) fn password_revision(&self, name: &str) -> u64 {
        self.passwords.get(name).copied().unwrap_or_default()
    }

    /// Hands over one of the buckets in which etcd keeps this.
    pub(crate) fn write(
        &self,
        put: &mut dyn FnMut(Vec<u8>, Vec<u8>) -> io::Result<()>,
        bucket: &str,
    ) -> io::Result<()> {
        match bucket {
            "authUsers" => {
                self.users.iter().try_for_each(|it| put(it.name.to_vec(), it.encode_to_vec()))
            }
            "authRoles" => {
                self.roles.iter().try_for_each(|it| put(it.name.to_vec(), it.encode_to_vec()))
            }
            _ => {
                put(b"authEnabled".to_vec(), vec![u8::from(self.is_enabled)])?;
                put(b"authRevision".to_vec(), self.told_revision().to_be_bytes().to_vec())
            }
        }
    }

    /// Takes in a pair of one of those buckets.
    pub(crate) fn read(&mut self, bucket: &str, key: &[u8], value: &[u8]) -> io::Result<()> {
        match (bucket, key) {
            ("authUsers", _) => self.users.push(User::decode(value)?),
            ("authRoles", _) => self.roles.push(Role::decode(value)?),
            (_, b"authEnabled") => self.is_enabled = value == [1],
            (_, b"authRevision") => {
                let revision = value.first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
                self.revision = revision.unwrap_or_default().saturating_sub(1);
            }
            _ => {}
        }
        Ok(())
    }
}

/// What a user may do, over all his roles.
#[derive(Debug, Default)]
pub(crate) struct Grants {
    pub(crate) is_admin: bool,
    pub(crate) roles: Vec<String>,
    pub(crate) reads: Spans,
    pub(crate) writes: Spans,
    /// What his requests and answers take, over all his connections.
    pub(crate) memory: UserMemory,
}

/// Users and roles at one moment.
#[derive(Default)]
pub(crate) struct AuthState {
    pub(crate) saved: AuthTable,
    /// When the value was written, as the store counts.
    pub(crate) written_at: i64,
    pub(crate) grants: BTreeMap<String, Grants>,
}

impl AuthState {
    pub(crate) fn new(saved: AuthTable, written_at: i64) -> Self {
        let named = |user: &User| (text(&user.name), Grants::of(user, &saved.roles));
        let grants = saved.users.iter().map(named).collect();
        Self { saved, written_at, grants }
    }

    pub(crate) fn user(&self, name: &str) -> Option<&User> {
        self.saved.users.iter().find(|user| user.name == name)
    }

    pub(crate) fn role(&self, name: &str) -> Option<&Role> {
        self.saved.roles.iter().find(|role| role.name == name)
    }

    /// What users have taken of their memory goes on to count after a change of users or roles.
    pub(crate) fn keep_memory(&mut self, before: &Self) {
        for (name, grants) in &mut self.grants {
            if let Some(known) = before.grants.get(name) {
                grants.memory = known.memory.clone();
            }
        }
    }
}

impl Grants {
    pub(crate) fn of(user: &User, roles: &[Role]) -> Self {
        let mut grants = Self { roles: user.roles.clone(), ..Self::default() };
        grants.is_admin = user.roles.iter().any(|role| role == ROOT);
        let is_his = |role: &&Role| user.roles.iter().any(|name| role.name == *name);
        for permission in roles.iter().filter(is_his).flat_map(|role| &role.key_permission) {
            let Permission { key, range_end, .. } = permission;
            if permission.perm_type() != Type::Write {
                grants.reads.add(key, range_end);
            }
            if permission.perm_type() != Type::Read {
                grants.writes.add(key, range_end);
            }
        }
        grants
    }
}

/// A name as text. Names come as text, so nothing is lost.
pub(crate) fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Users and roles as the state machine has them now.
pub(crate) struct AuthStore {
    pub(crate) state: RwLock<Arc<AuthState>>,
    pub(crate) changes: watch::Sender<()>,
    pub(crate) tokens: Tokens,
}

impl fmt::Debug for AuthStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthStore").finish_non_exhaustive() // nothing of it belongs into a log
    }
}

impl AuthStore {
    pub(crate) fn new(store: &Store, tokens: Tokens) -> Self {
        let auth = Self { state: RwLock::default(), changes: watch::Sender::new(()), tokens };
        auth.follow(store);
        auth
    }

    /// Whether a command changes users or roles.
    pub(crate) fn is_change(command: &StoreCommand) -> bool {
        let StoreCommand::Request(Request::Txn(txn)) = command else { return false };
        matches!(txn.success.first(), Some(RequestOp::Put(put)) if put.key.is_empty())
    }

    /// Whether there is a value, which is none of a client's.
    pub(crate) fn is_stored(&self) -> bool {
        self.state().written_at != 0
    }

    /// The store may hold others from now on.
    pub(crate) fn follow(&self, store: &Store) {
        let range = RangeRequest { key: KEY, ..RangeRequest::default() };
        let found = store.range(&range).map(|mut answer| answer.kvs.pop());
        let mut state = match found {
            Ok(None) => AuthState::default(),
            Ok(Some(kv)) => match AuthTable::decode(kv.value) {
                Ok(saved) => AuthState::new(saved, kv.mod_revision),
                Err(_) => Self::closed(),
            },
            Err(_) => Self::closed(),
        };
        state.keep_memory(&self.state());
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(state);
        self.changes.send_replace(());
    }

    /// What cannot be read lets in nobody.
    pub(crate) fn closed() -> AuthState {
        tracing::error!("users and roles cannot be read from the store: nobody is let in");
        AuthState::new(AuthTable { is_enabled: true, ..AuthTable::default() }, 0)
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.state().saved.is_enabled
    }

    /// Hears of each change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(crate) fn state(&self) -> Arc<AuthState> {
        Arc::clone(&self.state.read().unwrap_or_else(PoisonError::into_inner))
    }
}
