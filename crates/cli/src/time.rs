//! Points in time on the command line.

use std::{
    cmp::Ordering,
    time::{SystemTime, UNIX_EPOCH},
};

use chrono::{DateTime, Utc};

const EXPECTED: &str = "expected a time with a zone, such as 2026-03-01T09:30:00Z or \
    `2026-03-01 10:30 +01`, a Unix time in seconds, or a relative time such as `10m ago`";

const UNKNOWN: &str = "the format is unknown, or the date does not exist";

/// RFC 3339, once its `T` is a space. The seconds and the minutes of the offset are optional.
const FORMATS: [&str; 2] = ["%F %T%.f %#z", "%F %R %#z"];

/// The digits of a Unix time in seconds, from 2001 to 2286.
const UNIX_DIGITS: usize = 10;

/// humantime panics if a duration rounds up to 2^64 seconds, which takes more digits than this.
const AGE_DIGITS_MAX: usize = 15;

/// A parsed time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Time {
    pub(crate) at: SystemTime,
    /// The same text gives another time in the next command.
    pub(crate) is_relative: bool,
}

/// Parses a time, for clap.
pub(crate) fn parse(text: &str) -> Result<Time, String> {
    parse_at(text.trim(), SystemTime::now()).map_err(|cause| format!("{cause}; {EXPECTED}"))
}

fn parse_at(text: &str, now: SystemTime) -> Result<Time, String> {
    let Some(age) = text.strip_suffix("ago").or_else(|| text.strip_prefix('-')) else {
        return Ok(Time { at: parse_absolute(text)?.into(), is_relative: false });
    };
    // humantime takes it for months.
    if age.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err("the unit `M` is ambiguous; write `m` or `months`".to_owned());
    }
    if AGE_DIGITS_MAX < age.bytes().filter(u8::is_ascii_digit).count() {
        return Err(format!("the duration has more than {AGE_DIGITS_MAX} digits"));
    }
    let age = humantime::parse_duration(age.trim()).map_err(|error| error.to_string())?;
    let at = now.checked_sub(age).filter(|at| UNIX_EPOCH <= *at).ok_or("it is before 1970")?;
    Ok(Time { at, is_relative: true })
}

fn parse_absolute(text: &str) -> Result<DateTime<Utc>, &'static str> {
    // chrono would take 01-03-26 for a date in the year 1.
    if text.split_once(['-', '/', '.']).is_some_and(|(first, _)| first.len() <= 2) {
        return Err("the order of day and month is ambiguous");
    }
    let number = text.strip_prefix('@').unwrap_or(text);
    let whole = number.split_once('.').map_or(number, |(whole, _)| whole);
    if whole.parse::<u128>().is_ok() {
        return match whole.len().cmp(&UNIX_DIGITS) {
            Ordering::Less => Err("the number is too small, and may be a revision or a date"),
            Ordering::Greater => Err("the number is too large, and may be in milliseconds"),
            Ordering::Equal => {
                DateTime::parse_from_str(number, "%s%.f").map(Into::into).map_err(|_| UNKNOWN)
            }
        };
    }
    let without_zone = text.trim_end_matches(char::is_alphabetic);
    parse_zoned(text).ok_or_else(|| {
        if parse_zoned(&format!("{text}Z")).or(parse_zoned(&format!("{text} 0:00Z"))).is_some() {
            "it has no time zone"
        } else if parse_zoned(&format!("{without_zone}Z")).is_some() {
            "the abbreviation of a time zone is ambiguous"
        } else {
            UNKNOWN
        }
    })
}

fn parse_zoned(text: &str) -> Option<DateTime<Utc>> {
    let text = text.to_uppercase().replace("UTC", "Z").replace("GMT", "Z").replacen('T', " ", 1);
    let time = FORMATS.iter().find_map(|format| DateTime::parse_from_str(&text, format).ok());
    time.map(|time| time.to_utc())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// 2026-03-01T09:30:00Z.
    const SECONDS: u64 = 1_772_357_400;

    fn seconds(text: &str) -> Result<f64, String> {
        let base = UNIX_EPOCH + Duration::from_secs(SECONDS);
        let time = parse_at(text, base + Duration::from_hours(48))?;
        Ok(time.at.duration_since(base).unwrap().as_secs_f64())
    }

    #[test]
    fn unambiguous_forms_are_accepted() {
        for text in [
            "2026-03-01T09:30:00Z",
            "2026-03-01t09:30:00.000z",
            "2026-03-01T09:30Z",
            "2026-03-01 09:30 UTC",
            "2026-3-1 9:30 GMT",
            "2026-03-01 09:30:00+00",
            "2026-03-01 10:30 +01",
            "2026-03-01 15:00:00 +0530",
            "2026-03-01T04:30-05:00",
            "1772357400",
            "@1772357400",
            "2d ago",
            "2 days ago",
            "2880 minutes ago",
            "47h60m ago",
            "47.5h 30 min ago",
            "-172800s",
        ] {
            assert_eq!(seconds(text), Ok(0.0), "{text}");
        }
        assert_eq!(seconds("1772357400.25"), Ok(0.25));
    }

    #[test]
    fn a_rejection_names_its_cause() {
        for (text, cause) in [
            ("2026-03-01", "no time zone"),
            ("2026-03-01 09:30", "no time zone"),
            ("2026-03-01T09:30:00", "no time zone"),
            ("2026-03-01 09:30:00 IST", "abbreviation"),
            ("03/01/2026 09:30 UTC", "day and month"),
            ("01.03.2026", "day and month"),
            ("01-03-26 09:30Z", "day and month"),
            ("1772357400000", "milliseconds"),
            ("1772357400000000000", "milliseconds"),
            ("4711", "revision"),
            ("20260301", "date"),
            ("10 ago", "unit"),
            ("10M ago", "`M` is ambiguous"),
            ("-10", "unit"),
            ("100 years ago", "before 1970"),
            ("18446744073709551615s 1000000000ns ago", "digits"),
            ("584542046090y 19752015s 0.5s 0.5s ago", "digits"),
            ("2026-02-30T09:30:00Z", "does not exist"),
            ("2026-03-01 10:30 UTC+1", "format"),
            ("", "format"),
        ] {
            let error = seconds(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
