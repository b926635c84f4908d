//! The flags that emulate a real network and disk.

use std::time::Duration;

use clap::Args;

use crate::{Result, cluster::Link};

#[derive(Args)]
pub(super) struct Delays {
    /// Round-trip time between any two servers, in milliseconds
    #[arg(long = "rtt-ms", default_value = "0", value_name = "MS")]
    #[arg(value_parser = parse_milliseconds, allow_negative_numbers = true)]
    round_trip: Duration,
    /// Bandwidth of each connection between servers, in Mbit/s per direction (default: unlimited)
    #[arg(long = "link-mbps", value_name = "MBIT")]
    #[arg(value_parser = parse_bandwidth, allow_negative_numbers = true)]
    megabits_per_second: Option<f64>,
    /// Milliseconds to add to each fsync and fdatasync of a server; needs strace
    #[arg(long = "sync-ms", default_value = "0", value_name = "MS")]
    #[arg(value_parser = parse_milliseconds, allow_negative_numbers = true)]
    pub(super) sync: Duration,
}

impl Delays {
    pub(super) fn link(&self) -> Link {
        Link { round_trip: self.round_trip, megabits_per_second: self.megabits_per_second }
    }

    /// Returns the time that the delays add to a write at the leader.
    pub(super) fn commit_time(&self) -> Duration {
        self.round_trip + self.sync
    }

    /// Returns a Markdown list item for each flag that is set.
    pub(super) fn describe(&self) -> String {
        let milliseconds = |duration: Duration| duration.as_micros() as f64 / 1000.0;
        let mut items = String::new();
        if !self.round_trip.is_zero() {
            items +=
                &format!("- Round trip between servers: {} ms\n", milliseconds(self.round_trip));
        }
        if let Some(rate) = self.megabits_per_second {
            items += &format!("- Bandwidth between servers: {rate} Mbit/s per connection\n");
        }
        if !self.sync.is_zero() {
            items += &format!("- Added to each sync: {} ms\n", milliseconds(self.sync));
        }
        items
    }
}

fn parse_milliseconds(text: &str) -> Result<Duration> {
    let number = text.parse::<f64>().ok().filter(|it| *it == 0.0 || (0.01..=5000.0).contains(it));
    let number = number.ok_or("expected milliseconds without a unit: 0, or from 0.01 to 5000")?;
    Ok(Duration::from_secs_f64(number / 1000.0))
}

fn parse_bandwidth(text: &str) -> Result<f64> {
    let number = text.parse().ok().filter(|number| (1.0..=1e6).contains(number));
    number.ok_or_else(|| "expected Mbit/s without a unit, from 1 to 1000000".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_numbers_within_the_limits_are_accepted() {
        assert_eq!(parse_milliseconds("0"), Ok(Duration::ZERO));
        assert_eq!(parse_milliseconds("2.5"), Ok(Duration::from_micros(2500)));
        assert_eq!(parse_bandwidth("1000"), Ok(1000.0));
        assert!(parse_bandwidth("0").is_err());
        for text in ["", "-1", "50ms", "NaN", "inf", "1e30", "1e-9"] {
            assert!(parse_milliseconds(text).is_err() && parse_bandwidth(text).is_err(), "{text}");
        }
    }
}
