//! What a member knows about the newest restorable points.

use std::time::Duration;

use prost::Message;

use crate::archive::format::{Manifest, Segment};

/// The newest point whose objects were all read back and found intact.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Verified {
    /// The sequence number of its snapshot, or 0 if there is no such point.
    #[prost(uint64, tag = "1")]
    pub(crate) snapshot: u64,
    /// The remaining fields describe its last segment.
    #[prost(uint64, tag = "2")]
    pub(crate) sequence: u64,
    #[prost(fixed64, tag = "3")]
    pub(crate) id: u64,
    #[prost(int64, tag = "4")]
    pub(crate) revision: i64,
    /// See [`Segment::last_revision`].
    #[prost(int64, tag = "5")]
    pub(crate) last_revision: i64,
    #[prost(uint64, tag = "6")]
    pub(crate) time: u64,
}

impl Verified {
    /// Adds an intact snapshot. The segments that were read after it stay verified.
    pub(crate) fn add_snapshot(&mut self, snapshot: &Manifest) {
        let Manifest { sequence, id, revision, time, .. } = *snapshot;
        if self.sequence < sequence {
            *self =
                Self { snapshot: sequence, sequence, id, revision, last_revision: revision, time };
        }
        self.snapshot = self.snapshot.max(sequence);
    }

    /// Adds an intact segment, if it is the next one.
    pub(crate) fn add_segment(&mut self, segment: &Segment) {
        if 0 < self.snapshot && self.sequence + 1 == segment.sequence {
            let Segment { sequence, id, revision, time, .. } = *segment;
            let last_revision = segment.last_revision();
            *self = Self { snapshot: self.snapshot, sequence, id, revision, last_revision, time };
        }
    }
}

/// The age of a point. The wall clock is consulted only once, when the point becomes known.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Age {
    /// The point's Unix time in milliseconds, or 0 if there is none.
    pub(crate) time: u64,
    initial: Duration,
    since: Duration,
}

impl Age {
    /// `unix_time` is in milliseconds, and `now` is monotonic.
    pub(crate) fn update(&mut self, time: u64, unix_time: u64, now: Duration) {
        if self.time != time {
            *self = Self {
                time,
                initial: Duration::from_millis(unix_time.saturating_sub(time)),
                since: now,
            };
        }
    }

    pub(crate) fn at(self, now: Duration) -> Option<Duration> {
        (0 < self.time).then(|| self.initial + now.saturating_sub(self.since))
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    pub(crate) timeline: String,
    /// The newest point that was uploaded.
    pub(crate) uploaded: Age,
    /// On the uploader, the log index of that point.
    pub(crate) uploaded_index: u64,
    pub(crate) verified: Verified,
    pub(crate) verified_age: Age,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_with_a_future_date_still_ages() {
        let mut age = Age::default();
        assert_eq!(age.at(Duration::ZERO), None);
        for second in [1, 9] {
            age.update(u64::MAX, 1_000, Duration::from_secs(second));
        }
        assert_eq!(age.at(Duration::from_secs(10)), Some(Duration::from_secs(9)));
    }
}
