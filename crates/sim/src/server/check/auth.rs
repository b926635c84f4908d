//! An independent model of users, roles and permissions.
//!
//! Each user has at most one role, which has the user's name. Permissions cover disjoint prefixes.

use std::collections::BTreeMap;

use kontiki::Bytes;
use kontiki_server::proto::authpb::permission::Type;

pub(crate) const ROOT: &str = "root";

/// The credentials behind a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Principal {
    Anonymous,
    /// Identified by a client certificate.
    Root,
    /// A token that was obtained with this password. Passwords are never reused.
    User {
        name: &'static str,
        password: u64,
    },
}

/// What a request does, as far as authorization is concerned.
#[derive(Clone, Debug)]
pub(crate) enum Intent {
    Login,
    /// Requires any valid user.
    Use,
    /// Reads a key or a prefix.
    Read(Bytes),
    Write(Bytes),
    ReadWrite(Bytes),
    /// Joins the queue of a lock or an election.
    Acquire(Bytes),
    Administer,
    /// Sets or lifts a restriction. Every step of an import but the last sets it.
    Restrict(Restriction, bool),
    Edit(AuthEdit),
}

/// A condition under which the cluster rejects writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restriction {
    Import,
    Alarm,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum AuthEdit {
    SetEnabled(bool),
    AddUser(&'static str, u64),
    DeleteUser(&'static str),
    SetPassword(&'static str, u64),
    AddRole(&'static str),
    DeleteRole(&'static str),
    /// Grants or revokes the user's role.
    SetRole(&'static str, bool),
    /// Sets or revokes a role's permission on a prefix.
    SetPermission(&'static str, &'static str, Option<Type>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) password: u64,
    pub(crate) has_role: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Auth {
    pub(crate) is_enabled: bool,
    pub(crate) users: BTreeMap<&'static str, User>,
    pub(crate) roles: BTreeMap<&'static str, BTreeMap<&'static str, Type>>,
}

impl Auth {
    pub(super) fn apply(&mut self, edit: &AuthEdit) {
        match *edit {
            AuthEdit::SetEnabled(is_enabled) => self.is_enabled = is_enabled,
            AuthEdit::AddUser(name, password) => {
                self.users.insert(name, User { password, has_role: false });
            }
            AuthEdit::DeleteUser(name) => {
                self.users.remove(name);
            }
            AuthEdit::SetPassword(name, password) => {
                self.users.entry(name).and_modify(|user| user.password = password);
            }
            AuthEdit::AddRole(name) => {
                self.roles.insert(name, BTreeMap::new());
            }
            AuthEdit::DeleteRole(name) => {
                self.roles.remove(name);
                self.apply(&AuthEdit::SetRole(name, false));
            }
            AuthEdit::SetRole(name, has_role) => {
                self.users.entry(name).and_modify(|user| user.has_role = has_role);
            }
            AuthEdit::SetPermission(name, prefix, kind) => {
                let role = self.roles.entry(name).or_default();
                role.remove(prefix);
                role.extend(kind.map(|kind| (prefix, kind)));
            }
        }
    }

    /// Whether applying `edit` would change nothing.
    pub(super) fn includes(&self, edit: &AuthEdit) -> bool {
        let mut edited = self.clone();
        edited.apply(edit);
        edited == *self
    }

    pub(crate) fn allows(&self, principal: &Principal, intent: &Intent) -> bool {
        if !self.is_enabled {
            return !matches!(intent, Intent::Login);
        }
        let Principal::User { name, password } = principal else {
            return *principal == Principal::Root;
        };
        let Some(user) = self.users.get(name).filter(|user| user.password == *password) else {
            return false;
        };
        let has = |key: &Bytes, needed: Type| {
            let mut permissions =
                self.roles.get(name).filter(|_| user.has_role).into_iter().flatten();
            permissions.any(|(prefix, kind)| {
                key.starts_with(prefix.as_bytes()) && [needed, Type::Readwrite].contains(kind)
            })
        };
        match intent {
            _ if *name == ROOT && user.has_role => true,
            Intent::Login | Intent::Use => true,
            Intent::Read(key) => has(key, Type::Read),
            Intent::Write(key) => has(key, Type::Write),
            Intent::ReadWrite(key) | Intent::Acquire(key) => has(key, Type::Readwrite),
            Intent::Administer | Intent::Restrict(..) | Intent::Edit(_) => false,
        }
    }
}
