//! Automatic member alarms, reported as etcd's NOSPACE and CORRUPT. Manual alarms are
//! [restrictions](super::restrictions).
//!
//! An alarm clears automatically when its condition ends. Each member tracks its own alarms and
//! includes them in its [announcement](super::command::announcement). Another member's alarm never
//! causes requests to be rejected: a full member gives up leadership, and a corrupt one
//! resynchronizes. If states diverge and no quorum agrees, all members keep serving.

use crate::proto::etcdserverpb::{AlarmMember, AlarmType};

/// The alarms of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Alarms {
    /// A disk is full, or the quota is reached.
    pub(crate) no_space: bool,
    /// The store was corrupt and is still being repaired.
    pub(crate) corrupt: bool,
    /// The store diverges from its peers, and no quorum agrees. Reported as CORRUPT.
    pub(crate) conflict: bool,
}

impl Alarms {
    /// Decodes `AlarmType` values, ignoring unknown ones from later versions.
    pub(crate) fn from_numbers(numbers: &[i32]) -> Self {
        let has = |kind: AlarmType| numbers.contains(&i32::from(kind));
        let (no_space, corrupt) = (has(AlarmType::Nospace), has(AlarmType::Corrupt));
        Self { no_space, corrupt, conflict: false }
    }

    pub(crate) fn numbers(self) -> Vec<i32> {
        self.kinds().map(i32::from).collect()
    }

    pub(crate) fn kinds(self) -> impl Iterator<Item = AlarmType> {
        let Self { no_space, corrupt, conflict } = self;
        [(no_space, AlarmType::Nospace), (corrupt || conflict, AlarmType::Corrupt)]
            .into_iter()
            .filter_map(|(is_raised, kind)| is_raised.then_some(kind))
    }

    /// Returns a copy with the alarm `kind` cleared.
    pub(crate) fn without(self, kind: i32) -> Self {
        let mut numbers = self.numbers();
        numbers.retain(|number| *number != kind);
        Self::from_numbers(&numbers)
    }
}

/// Formats an alarm as in `Maintenance.Status` and `alarm list`.
pub(crate) fn text(alarm: &AlarmMember) -> String {
    format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_alarm_types_are_ignored() {
        let both = Alarms { no_space: true, corrupt: true, conflict: false };
        assert_eq!(both.numbers(), [1, 2]);
        assert_eq!(Alarms::from_numbers(&[2, 7, 0, 1]), both);
        assert_eq!(both.without(1), Alarms { no_space: false, ..both });
        let conflict = Alarms { conflict: true, ..Alarms::default() };
        assert_eq!(conflict.numbers(), [2]);
    }

    #[test]
    fn an_alarm_is_formatted_as_in_etcd() {
        let member_id = 8_630_161_756_594_109_333;
        let alarm = AlarmMember { member_id, alarm: AlarmType::Corrupt.into() };
        assert_eq!(text(&alarm), "memberID:8630161756594109333 alarm:CORRUPT ");
    }
}
