//! Points in time on the command line, in the forms that people paste.

use std::time::{Duration, SystemTime};

use chrono::{DateTime, NaiveDateTime, Utc};

use crate::duration;

const EXPECTED: &str = "expected a time with a zone, such as 2026-03-01T09:30:00Z or \
    `2026-03-01 10:30 +01`, a Unix time, or a relative time such as `10m ago`";

/// The names of UTC. Other abbreviations are ambiguous.
const UTC_NAMES: [&str; 3] = ["UTC", "GMT", "Z"];

/// Dates and times, once the zone is removed. Those with a weekday come from `date` and systemd.
const FORMATS: [&str; 11] = [
    "%Y-%m-%dT%H:%M:%S%.f",
    "%Y-%m-%dT%H:%M",
    "%Y-%m-%d %H:%M:%S%.f",
    "%Y-%m-%d %H:%M",
    "%Y%m%dT%H%M%S",
    "%a %Y-%m-%d %H:%M:%S",
    "%a %b %e %H:%M:%S %Y",
    "%a %b %e %I:%M:%S %p %Y",
    "%a %e %b %H:%M:%S %Y",
    "%a %e %b %Y %H:%M:%S",
    "%a %e %b %Y %I:%M:%S %p",
];

/// A parsed time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Time {
    pub(crate) at: SystemTime,
    /// The same text gives another time in the next command.
    pub(crate) is_relative: bool,
}

/// Parses a time, for clap.
pub(crate) fn parse(text: &str) -> Result<Time, &'static str> {
    parse_at(text, SystemTime::now()).ok_or(EXPECTED)
}

fn parse_at(text: &str, now: SystemTime) -> Option<Time> {
    // Listings print `revision 7 (TIME)`.
    let listed = text.trim().strip_suffix(')').and_then(|it| it.split_once('('));
    let listed = listed.filter(|(start, _)| start.is_empty() || start.starts_with("revision "));
    let text = listed.map_or(text, |(_, time)| time).trim();
    if let Some(age) = text.strip_suffix("ago").or_else(|| text.strip_prefix('-')) {
        let at = now.checked_sub(parse_age(age)?).filter(|it| SystemTime::UNIX_EPOCH <= *it)?;
        return Some(Time { at, is_relative: true });
    }
    let standard = text.parse::<DateTime<Utc>>().ok();
    let standard = standard.or_else(|| Some(DateTime::parse_from_rfc2822(text).ok()?.to_utc()));
    let at = standard.or_else(|| parse_civil(text)).map(Into::into).or_else(|| parse_unix(text))?;
    Some(Time { at, is_relative: false })
}

/// Accepts `1h30m` and `90 minutes`, but no number without a unit.
fn parse_age(text: &str) -> Option<Duration> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|it: char| !it.is_ascii_digit())?);
    let seconds = match unit.trim() {
        "sec" | "secs" | "second" | "seconds" => 1,
        "min" | "mins" | "minute" | "minutes" => 60,
        "hour" | "hours" => 3600,
        "d" | "day" | "days" => 86_400,
        _ => return duration::parse(text).ok().filter(|_| text.ends_with(char::is_alphabetic)),
    };
    Some(Duration::from_secs(number.parse::<u64>().ok()?.checked_mul(seconds)?))
}

/// Seconds, milliseconds, microseconds or nanoseconds, which their number of digits tells apart. A
/// shorter number is probably a revision or a date.
fn parse_unix(text: &str) -> Option<SystemTime> {
    let text = text.strip_prefix('@').unwrap_or(text);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = [whole, fraction].concat();
    let has_unit =
        whole.len() == 10 || (fraction.is_empty() && [13, 16, 19].contains(&whole.len()));
    if !has_unit || !digits.bytes().all(|it| it.is_ascii_digit()) {
        return None;
    }
    let nanos = format!("{digits:0<19.19}").parse().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_nanos(nanos))
}

fn parse_civil(text: &str) -> Option<DateTime<Utc>> {
    // `date -Ins` has a decimal comma, and Go names the zone after its offset.
    let text = &text.replace(',', ".").replace("+0000 UTC", "UTC");
    let with_offset = FORMATS.iter().find_map(|format| {
        let parse =
            |separator| DateTime::parse_from_str(text, &format!("{format}{separator}%#z")).ok();
        parse("").or_else(|| parse(" "))
    });
    with_offset.map(|it| it.to_utc()).or_else(|| {
        let (before, after) = UTC_NAMES.iter().find_map(|name| text.split_once(name))?;
        let local = format!("{} {}", before.trim(), after.trim());
        let parse = |format| NaiveDateTime::parse_from_str(local.trim(), format).ok();
        FORMATS.into_iter().find_map(parse).map(|it| it.and_utc())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-03-01T09:30:00Z.
    const SECONDS: u64 = 1_772_357_400;

    fn seconds(text: &str) -> Option<f64> {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(SECONDS + 600);
        let base = SystemTime::UNIX_EPOCH + Duration::from_secs(SECONDS);
        Some(parse_at(text, now)?.at.duration_since(base).unwrap().as_secs_f64())
    }

    #[test]
    fn unambiguous_forms_are_accepted() {
        for text in [
            "2026-03-01T09:30:00Z",
            "2026-03-01T09:30Z",
            "2026-03-01 09:30 UTC",
            "2026-03-01 09:30:00+00",
            "2026-03-01 10:30 +01",
            "2026-03-01T04:30-05:00",
            "20260301T093000Z",
            "Sun 2026-03-01 09:30:00 UTC",
            "2026-03-01 09:30:00.000 +0000 UTC",
            "2026-03-01T09:30:00,000000000+00:00",
            "1772357400",
            "@1772357400",
            "1772357400000",
            "Sun Mar  1 09:30:00 UTC 2026",
            "Sun Mar  1 09:30:00 AM UTC 2026",
            "Sun 01 Mar 2026 09:30:00 AM UTC",
            "Sun  1 Mar 09:30:00 UTC 2026",
            "Sun, 01 Mar 2026 09:30:00 +0000",
            "revision 4711 (2026-03-01T09:30:00.000Z)",
            " (2026-03-01T09:30:00Z)\n",
            "10m ago",
            "10 minutes ago",
            "-600s",
        ] {
            assert_eq!(seconds(text), Some(0.0), "{text}");
        }
        assert_eq!(seconds("1772357400.25"), Some(0.25));
    }

    #[test]
    fn ambiguous_forms_are_rejected() {
        for text in [
            "",
            "2026-03-01",
            "2026-03-01 09:30:00",
            "Sun Mar  1 09:30:00 IST 2026",
            "Mon Mar  1 09:30:00 UTC 2026",
            "03/01/2026 09:30 UTC",
            "4711",
            "20260301",
            "10 ago",
            "-10",
            "99999999999999999 days ago",
            "revision 1 (2026-03-01T09:30:00Z) to revision 9 (2026-03-01T09:40:00Z)",
        ] {
            assert_eq!(seconds(text), None, "{text}");
        }
    }
}
