//! Recognizes the entries of `StatusResponse::errors`, which are text in etcd's API.

/// A condition that a server's status reports. All released versions use the same phrases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatusError<'a> {
    LogCorrupt,
    StoreLost,
    DiskFull,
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
        let phrases = [
            ("of the log are damaged", Self::LogCorrupt),
            ("the store was lost", Self::StoreLost),
            ("disk full or quota exceeded", Self::DiskFull),
        ];
        let known = phrases.into_iter().find(|(phrase, _)| error.contains(phrase));
        alarm.or(known.map(|(_, known)| known)).unwrap_or(Self::Other)
    }
}
