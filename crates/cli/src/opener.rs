//! Opens a URL or a file in the system's default application.

use std::{
    env,
    ffi::OsStr,
    process::{Command, Stdio},
};

/// Opens a file or a URL, without waiting for the application.
///
/// # Errors
///
/// Fails if there is no display, or no program to open it with.
pub(crate) fn open(target: &OsStr) -> Result<(), String> {
    let is_mac = cfg!(target_os = "macos");
    let has = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
    if !is_mac && !has("DISPLAY") && !has("WAYLAND_DISPLAY") {
        return Err("no display is available".to_owned());
    }
    let program = if is_mac { "open" } else { "xdg-open" };
    let mut command = Command::new(program);
    command.arg(target).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // If no browser was running, the opener may not exit until the new browser does.
    command.spawn().map(drop).map_err(|error| format!("{program}: {error}"))
}
