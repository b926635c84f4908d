//! How the kind of a replica records that it is a witness.
//!
//! A witness has its group's kind with a reserved prefix. The registry, invitations and queries all
//! carry the kind, so the distinction is durable.

use std::sync::Arc;

/// The prefix, and the name under which every host registers [`Witness`](crate::Witness).
pub(crate) const WITNESS: &str = "\0witness:";

pub(crate) fn is_witness(kind: &str) -> bool {
    kind.starts_with(WITNESS)
}

/// Returns the kind that the group was created with.
pub(crate) fn of_group(kind: &str) -> &str {
    kind.strip_prefix(WITNESS).unwrap_or(kind)
}

/// Returns the kind of a member, given that of any replica of its group.
pub(crate) fn of_member(kind: &str, is_witness: bool) -> Arc<str> {
    [if is_witness { WITNESS } else { "" }, of_group(kind)].concat().into()
}

/// Returns the name of the [`Machines`](crate::multi::Machines) that open a replica.
pub(crate) fn machines(kind: &str) -> &str {
    if is_witness(kind) { WITNESS } else { kind }
}
