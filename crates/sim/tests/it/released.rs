//! Released paths that are re-exports from another crate, which `.ci/run semver` cannot check.

use std::any::TypeId;

use kontiki_disk::sim;
use kontiki_sim::disk;

#[test]
fn released_disk_paths_resolve() {
    assert_eq!(TypeId::of::<sim::SimDisk>(), TypeId::of::<kontiki_sim::SimDisk>());
    assert_eq!(
        TypeId::of::<(disk::SimDisk, disk::Fault, disk::Habits)>(),
        TypeId::of::<(sim::SimDisk, sim::Fault, sim::Habits)>()
    );
    assert_eq!(disk::SECTOR_BYTES, 512);
}
