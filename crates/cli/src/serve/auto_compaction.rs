//! `--auto-compaction-mode` and `--auto-compaction-retention`, as etcd reads them.

use std::{num::NonZeroU64, time::Duration};

use clap::ValueEnum;
use kontiki_server::AutoCompaction;

use crate::duration;

/// The unit of the retention.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Mode {
    Periodic,
    Revision,
}

/// Parses how much history to retain. `None` disables automatic compaction.
pub(super) fn parse(mode: Mode, retention: &str) -> Result<Option<AutoCompaction>, String> {
    let wrong =
        |examples| format!("--auto-compaction-retention: invalid value {retention:?}; {examples}");
    let retention = retention.trim();
    if retention.is_empty() {
        return Ok(None);
    }
    let number = retention.parse::<u64>();
    match mode {
        Mode::Periodic => {
            let time = match number {
                Ok(hours) => hours.checked_mul(60 * 60).map(Duration::from_secs),
                Err(_) => duration::parse(retention).ok(),
            };
            let time = time
                .ok_or_else(|| wrong("expected hours (8), a duration (1h30m), or 0 to disable"))?;
            Ok((!time.is_zero()).then_some(AutoCompaction::Periodic(time)))
        }
        Mode::Revision => {
            let count =
                number.map_err(|_| wrong("expected a number of revisions, or 0 to disable"))?;
            Ok(NonZeroU64::new(count).map(AutoCompaction::Revision))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retention_is_parsed_as_in_etcd() {
        let periodic = |text| parse(Mode::Periodic, text);
        let minutes =
            |count: u64| Ok(Some(AutoCompaction::Periodic(Duration::from_secs(60 * count))));
        assert_eq!(periodic("0"), Ok(None));
        assert_eq!(periodic(""), Ok(None));
        assert_eq!(periodic("0h"), Ok(None));
        assert_eq!(periodic("8"), minutes(8 * 60));
        assert_eq!(periodic(" 1h30m "), minutes(90));
        assert!(periodic("a day").unwrap_err().contains("expected hours"));
        assert!(periodic("-1").is_err());
        assert!(periodic("99999999999999999999").is_err());

        let revision = |text| parse(Mode::Revision, text);
        let thousand = NonZeroU64::new(1000).map(AutoCompaction::Revision);
        assert_eq!(revision("1000"), Ok(thousand));
        assert_eq!(revision("0"), Ok(None));
        assert!(revision("10m").unwrap_err().contains("number of revisions"));
    }
}
