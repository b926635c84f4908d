//! Released paths that are re-exports from another crate, which `.ci/run semver` cannot check.

use std::any::TypeId;

use kontiki_disk::sim;
use kontiki_sim::disk::{Fault, Habits, SECTOR_BYTES, SimDisk};

#[test]
fn released_disk_paths_resolve() {
    assert_eq!(TypeId::of::<SimDisk>(), TypeId::of::<kontiki_sim::SimDisk>());
    assert_eq!(
        TypeId::of::<(SimDisk, Fault, Habits)>(),
        TypeId::of::<(sim::SimDisk, sim::Fault, sim::Habits)>()
    );
    assert_eq!(SECTOR_BYTES, 512);
}
