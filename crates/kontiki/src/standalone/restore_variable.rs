//! The environment variable that restores a backup.

use super::start::{setting, variable};
use crate::{
    Builder, StartError, StateMachine,
    backup::{Source, origin::Origin},
};

pub(super) const RESTORE: &str = "KONTIKI_RESTORE";

/// Returns whether a typed application or a database gets a backup from the environment.
#[must_use]
pub fn is_restore_requested() -> bool {
    variable(RESTORE).is_some()
}

impl<S: StateMachine> Builder<S> {
    /// The operator's backup replaces any file that the program restores or imports, because it is newer.
    pub(super) fn read_restore_variable(&mut self) -> Result<(), StartError> {
        let Some(value) = variable(RESTORE).filter(|_| self.reads_recovery_variables) else {
            return Ok(());
        };
        self.backup = Some(parse(&value).ok_or_else(|| {
            setting(format!(
                "{RESTORE} is {value:?}, which is not `PATH@sha256:CHECKSUM`; `kontiki admin verify \
                 PATH` shows the value"
            ))
        })?);
        Ok(())
    }
}

fn parse(value: &str) -> Option<Source> {
    let (path, checksum) = value.rsplit_once("@sha256:").filter(|(path, _)| !path.is_empty())?;
    Some(Source::Pinned { path: path.into(), checksum: Origin::from_hex(checksum)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_needs_a_path_and_a_whole_checksum() {
        let hex = "0aF1".repeat(16);
        let Some(Source::Pinned { path, checksum }) = parse(&format!("C:/a@b@sha256:{hex}")) else {
            panic!("the value is valid");
        };
        assert_eq!(path.to_str(), Some("C:/a@b"));
        assert_eq!(checksum.0, [0x0a, 0xf1].repeat(16));
        let rest = &hex[2..];
        for tail in [rest, &format!("{rest}é"), &format!("+1{rest}"), &format!("{hex}00")] {
            assert!(parse(&format!("file@sha256:{tail}")).is_none(), "{tail}");
        }
        assert!(parse("file").is_none() && parse(&format!("@sha256:{hex}")).is_none());
    }
}
