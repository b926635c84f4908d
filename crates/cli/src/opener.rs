//! Opens a page or a file with what the system has for it.

use std::{
    env,
    ffi::OsStr,
    process::{Command, Stdio},
};

/// Opens a file or an address, and does not wait for it.
///
/// # Errors
///
/// Why it was not opened: there is no display, or nothing to open it with.
pub(crate) fn open(target: &OsStr) -> Result<(), String> {
    let is_mac = cfg!(target_os = "macos");
    let has = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
    if !is_mac && !has("DISPLAY") && !has("WAYLAND_DISPLAY") {
        return Err("no display is available".to_owned());
    }
    let program = if is_mac { "open" } else { "xdg-open" };
    let mut command = Command::new(program);
    command.arg(target).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // A browser that was not running may stay with the opener for as long as it runs.
    command.spawn().map(drop).map_err(|error| format!("{program}: {error}"))
}
