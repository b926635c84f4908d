//! Validates the server's settings in the environment, for the Helm chart's hook.
//!
//! The hook runs `kontiki version` with [`VARIABLE`] set. A subcommand or a flag would fail on an
//! older image, which the chart must still be able to install.

use std::{
    env,
    io::{self, Write as _},
};

use kontiki_server::Server;

use super::{Settings, cannot_start, environment, preflight};
use crate::{failure::Failure, program::Program};

const VARIABLE: &str = "CHECK_KONTIKI_SETTINGS";

/// Ignores errors about files and the archive's destination, because the hook has no volumes or credentials.
pub(crate) fn check_if_requested() -> Result<(), Failure> {
    if env::var_os(VARIABLE).is_none() {
        return Ok(());
    }
    // `kontiki pod start` passes a scope, which `previous-scope` requires.
    let settings = Settings::gather(Program::Kontiki, &["--scope=check".into()], &environment());
    let settings = settings.map_err(Failure::usage)?;
    settings.check().map_err(Failure::usage)?;
    for warning in &settings.warnings {
        writeln!(io::stderr(), "Warning: {warning}")?;
    }
    let (_, config, mut options) = preflight::validate(&settings.known).map_err(Failure::usage)?;
    if let Some(archive) = options.archive.take() {
        archive.validate().map_err(Failure::usage)?;
    }
    let errors = Server::check_options(&config, &options);
    errors.iter().map(cannot_start).find(Failure::is_usage).map_or(Ok(()), Err)
}
