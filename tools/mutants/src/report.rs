//! The result files: a table of the latest run, and a cache of the detecting tests.

use std::{collections::BTreeMap, fs, path::Path};

use crate::{Result, catalog::Mutant};

/// File name of the table.
pub const TABLE: &str = "results.md";

const CACHE: &str = "detecting-tests.json";

/// The result for one mutant.
#[derive(Debug)]
pub struct Outcome {
    /// The mutant.
    pub mutant: &'static Mutant,
    /// The test that detected it.
    pub test: Option<String>,
    /// The seed that detected it, and the failure.
    pub simulation: Option<String>,
    /// The configuration of the model checker that detected it, and the violated property.
    pub model: Option<String>,
    /// Why it could not be evaluated.
    pub error: Option<String>,
}

impl Outcome {
    /// Returns why this outcome fails the run, if it does.
    #[must_use]
    pub fn problem(&self) -> Option<&str> {
        let survived = self.test.is_none() && self.simulation.is_none() && self.model.is_none();
        self.error.as_deref().or(survived.then_some("survived"))
    }
}

/// Returns the test that last detected each mutant. A missing or invalid cache is empty.
#[must_use]
pub fn detecting_tests(dir: &Path) -> BTreeMap<String, String> {
    serde_json::from_slice(&fs::read(dir.join(CACHE)).unwrap_or_default()).unwrap_or_default()
}

/// Writes the table.
///
/// # Errors
///
/// On I/O errors.
pub fn write(dir: &Path, outcomes: &[Outcome]) -> Result<()> {
    let mut table =
        "| Mutant | Result | Test | Simulation | Model checking |\n|---|---|---|---|---|\n"
            .to_owned();
    for outcome in outcomes {
        let Outcome { mutant, test, simulation, model, .. } = outcome;
        let result = outcome.problem().or(Some("detected"));
        let cells =
            [Some(mutant.name), result, test.as_deref(), simulation.as_deref(), model.as_deref()];
        let cells = cells.map(|cell| cell.unwrap_or("-").replace('|', "\\|").replace('\n', " "));
        table += &format!("| {} |\n", cells.join(" | "));
    }
    Ok(fs::write(dir.join(TABLE), table)?)
}

/// Adds the detecting tests of `outcomes` to the cache.
///
/// # Errors
///
/// On I/O errors.
pub fn update_cache(dir: &Path, outcomes: &[Outcome]) -> Result<()> {
    let mut cache = detecting_tests(dir);
    for Outcome { mutant, test, .. } in outcomes {
        cache.extend(test.clone().map(|test| (mutant.name.to_owned(), test)));
    }
    Ok(fs::write(dir.join(CACHE), serde_json::to_vec_pretty(&cache)?)?)
}
