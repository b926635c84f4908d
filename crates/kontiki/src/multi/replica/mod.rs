//! One group's replica on a host: its driver, its identity and its share of the host's resources.

pub(super) mod commit_updates;
pub(super) mod group;
pub(super) mod instance;
pub(super) mod kind;
pub(super) mod lineage;
pub(super) mod placement;
pub(super) mod quiescence;
pub(super) mod snapshot_slots;
