//! Regression tests. Each file in `found` is a minimized scenario that a randomized run once failed
//! on.

use std::{fs, path::Path};

use kontiki_sim::{MachineKind, scenario::Scenario, swarm};

use crate::drawn::drawn;

#[test]
fn saved_regression_scenarios_pass() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/found");
    let mut count = 0;
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let scenario: Scenario = fs::read_to_string(&path).unwrap().parse().unwrap();
        if cfg!(not(feature = "store")) && scenario.setup.machine == MachineKind::Store {
            continue;
        }
        if let Err(failure) = swarm::play(&scenario) {
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let replay = format!("kontiki sim --replay {}", path.display());
            let seen = drawn(&name, |listeners| {
                drop(swarm::play_told(&scenario, (name.clone(), replay), listeners));
            });
            panic!("{}:\n{failure}\n  {seen}", path.display());
        }
        count += 1;
    }
    assert!(0 < count, "no scenario files were found");
}
