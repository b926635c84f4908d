//! Recognizes the entries of `StatusResponse::errors`, which are text in etcd's API.

/// A condition that a server's status reports. All released versions use the same phrases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatusError<'a> {
    LogCorrupt,
    /// An alarm of any member, such as `NOSPACE`.
    Alarm {
        member: u64,
        name: &'a str,
    },
    Other,
}

impl<'a> StatusError<'a> {
    pub(crate) fn parse(error: &'a str) -> Self {
        let alarm = error.strip_prefix("memberID:").and_then(|rest| {
            let (member, name) = rest.trim_end().split_once(" alarm:")?;
            Some(Self::Alarm { member: member.parse().ok()?, name })
        });
        let is_log_corrupt = error.contains("of the log are damaged");
        alarm.unwrap_or(if is_log_corrupt { Self::LogCorrupt } else { Self::Other })
    }
}
