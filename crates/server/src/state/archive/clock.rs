//! The time with which the archive is dated. No single wrong clock can change it.
//!
//! It is the monotonic clock plus an offset. This member's wall clock is used while it agrees with
//! that. If it jumps or drifts away, the leader asks the other members for their time, and only their
//! answers change the offset. It also asks when it is elected, and every minute.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use kontiki_store::{MetadataCommand, Store};
use prost::Message;

use crate::{
    archive::{
        format::millis,
        label::{Dating, Label, SKEW_MILLIS},
    },
    environment::Env,
};

pub(super) const PREFIX: &[u8] = b"archive-clock/";
const QUESTION_KEY: Bytes = Bytes::from_static(b"archive-clock/question");
const ANSWER_PREFIX: &[u8] = b"archive-clock/answer/";

/// Two clocks agree if they differ by at most this many milliseconds.
const AGREEMENT_MILLIS: i64 = 1_000;

/// A member without any other clock to compare accepts its own once a jump has lasted this long.
const GRACE_TIME: Duration = Duration::from_secs(60);

/// The Unix time minus the monotonic time, in milliseconds.
type Offset = i64;

/// The possible offsets of another member's clock, given the delay of its answer.
pub(crate) type Opinion = RangeInclusive<Offset>;

fn signed(millis: u64) -> i64 {
    i64::try_from(millis).unwrap_or(i64::MAX)
}

fn agrees(opinion: &Opinion, offset: Offset) -> bool {
    opinion.start().saturating_sub(AGREEMENT_MILLIS) <= offset
        && offset <= opinion.end().saturating_add(AGREEMENT_MILLIS)
}

fn are_close(first: Offset, second: Offset) -> bool {
    agrees(&(first..=first), second)
}

/// Both clocks of this member at one instant.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reading {
    pub(crate) monotonic: Duration,
    pub(crate) wall: Duration,
}

impl Reading {
    pub(crate) fn of(env: &Env) -> Self {
        Self { monotonic: env.now(), wall: env.unix_time() }
    }

    fn offset(self) -> Offset {
        signed(millis(self.wall)) - signed(millis(self.monotonic))
    }
}

/// The other members' part in a decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Poll<'a> {
    /// Whether the cluster has another member with a clock.
    pub(crate) has_peers: bool,
    pub(crate) opinions: &'a [Opinion],
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterClock {
    offset: Offset,
    /// The offset of this member's wall clock at the last reading.
    own: Offset,
    /// That offset at the last decision.
    own_decided: Offset,
    /// Whether a poll has decided since the election, and since the last jump of the wall clock.
    is_decided: bool,
    /// Whether a poll has ever confirmed the offset.
    is_confirmed: bool,
    disputed_since: Option<Duration>,
    era: u64,
}

impl ClusterClock {
    pub(super) fn new(now: Reading) -> Self {
        let own = now.offset();
        Self {
            offset: own,
            own,
            own_decided: own,
            is_decided: false,
            is_confirmed: false,
            disputed_since: None,
            era: 0,
        }
    }

    pub(super) fn on_reading(&mut self, now: Reading) {
        self.own = now.offset();
        self.is_decided &= are_close(self.own_decided, self.own);
    }

    /// Lets a follower confirm its clock with the leader's, in case it later has nobody to ask.
    pub(crate) fn on_question(&mut self, leader_time: u64, now: Reading) {
        if are_close(signed(leader_time), signed(millis(now.wall))) {
            (self.offset, self.is_confirmed) = (now.offset(), true);
        }
    }

    pub(crate) fn on_election(&mut self) {
        (self.is_decided, self.disputed_since, self.era) = (false, None, 0);
    }

    pub(crate) const fn is_decided(&self) -> bool {
        self.is_decided
    }

    pub(crate) const fn is_disputed(&self) -> bool {
        self.disputed_since.is_some()
    }

    /// How many milliseconds this member's wall clock is ahead. It is 0 if that clock is followed.
    pub(crate) fn deviation_millis(&self) -> i64 {
        if are_close(self.own, self.offset) { 0 } else { self.own - self.offset }
    }

    /// Whether every opinion so far agrees with this member's wall clock.
    pub(crate) fn is_unanimous(&self, poll: Poll<'_>) -> bool {
        poll.opinions.iter().all(|it| agrees(it, self.own))
    }

    /// The offset that a poll supports, if any.
    fn winner(&self, poll: Poll<'_>) -> Option<Offset> {
        let own = self.own..=self.own;
        let support =
            |offset| poll.opinions.iter().chain([&own]).filter(|it| agrees(it, offset)).count();
        // The end of an opinion never dates a change before it happened.
        let mut offsets =
            [self.own, self.offset].into_iter().chain(poll.opinions.iter().map(|it| *it.end()));
        let majority =
            offsets.find(|&it| 2 <= support(it) && poll.opinions.len() + 1 < 2 * support(it));
        // Otherwise the time that has been carried forward breaks the tie.
        let is_backed = poll.opinions.iter().any(|it| agrees(it, self.offset))
            || (are_close(self.own, self.offset) && (self.is_confirmed || !poll.has_peers));
        majority.or(is_backed.then_some(self.offset))
    }

    /// Concludes a poll. `random` becomes the era if the time jumps.
    pub(crate) fn decide(&mut self, poll: Poll<'_>, now: Duration, random: u64) {
        let since = self.disputed_since.unwrap_or(now);
        let is_unopposed = poll.opinions.is_empty() && since + GRACE_TIME <= now;
        let winner = self.winner(poll).or(is_unopposed.then_some(self.own));
        (self.is_decided, self.own_decided) = (true, self.own);
        self.disputed_since = winner.is_none().then_some(since);
        if let Some(offset) = winner {
            if self.is_confirmed && SKEW_MILLIS < self.offset.abs_diff(offset) {
                self.era = random.max(1);
            }
            // Without another clock, small corrections must not add up to a jump.
            let is_followed = poll.opinions.is_empty() && are_close(offset, self.own);
            (self.offset, self.is_confirmed) = (if is_followed { self.own } else { offset }, true);
        }
    }

    /// Converts a reading to a Unix time in milliseconds.
    pub(crate) fn time(&self, at: Reading) -> u64 {
        if are_close(self.offset, at.offset()) {
            return millis(at.wall);
        }
        millis(at.monotonic).saturating_add_signed(self.offset)
    }

    /// Dates changes that were applied by `at`, and after the monotonic time `not_before`.
    pub(crate) fn label(&self, at: Reading, not_before: Option<Duration>) -> Label {
        let time = self.time(at);
        let age = |it: Duration| millis(at.monotonic.saturating_sub(it));
        let not_before = not_before.map_or(0, |it| time.saturating_sub(age(it)));
        let dating = Dating { not_before, is_disputed: self.is_disputed(), era: self.era };
        Label { time, dating: Some(dating) }
    }
}

/// The replicated record of a question, or of a member's answer to it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct ClockRecord {
    /// A random number that identifies the question.
    #[prost(fixed64, tag = "1")]
    pub(crate) question: u64,
    /// The node that has written the record.
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
    /// The Unix time on its wall clock, in milliseconds.
    #[prost(uint64, tag = "3")]
    pub(crate) time: u64,
}

impl ClockRecord {
    pub(crate) fn question(store: &Store) -> Option<Self> {
        Self::decode(store.metadata(&QUESTION_KEY).pop()?.1).ok()
    }

    pub(crate) fn answers(store: &Store) -> Vec<Self> {
        let records = store.metadata(ANSWER_PREFIX).into_iter();
        records.filter_map(|(_, value)| Self::decode(value).ok()).collect()
    }

    /// The command that asks this question, and deletes the earlier answers.
    pub(crate) fn ask(&self, store: &Store) -> Vec<u8> {
        let answers = store.metadata(ANSWER_PREFIX).into_iter().map(|(key, _)| (key, None));
        let question = (QUESTION_KEY, Some(self.encode_to_vec().into()));
        MetadataCommand::new(answers.chain([question]).collect()).encode()
    }

    /// The command that gives this answer.
    pub(crate) fn answer(&self) -> Vec<u8> {
        let key = [ANSWER_PREFIX, &self.node.to_be_bytes()].concat();
        MetadataCommand::new(vec![(key.into(), Some(self.encode_to_vec().into()))]).encode()
    }

    /// The opinion in an answer that was given between two monotonic times.
    pub(crate) fn opinion(&self, asked_at: Duration, seen_at: Duration) -> Opinion {
        let offset = |at| signed(self.time) - signed(millis(at));
        offset(seen_at)..=offset(asked_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The true offset, in seconds.
    const TRUE: u64 = 1_000_000;

    fn reading(second: u64, offset: u64) -> Reading {
        Reading {
            monotonic: Duration::from_secs(second),
            wall: Duration::from_secs(second + offset),
        }
    }

    /// Polls at `second`, and returns the resulting offset unless it is disputed.
    fn poll(clock: &mut ClusterClock, second: u64, own: u64, others: &[u64]) -> Option<u64> {
        let now = reading(second, own);
        clock.on_reading(now);
        let opinions =
            Vec::from_iter(others.iter().map(|it| signed(it * 1000)..=signed(it * 1000)));
        clock.decide(Poll { has_peers: !others.is_empty(), opinions: &opinions }, now.monotonic, 7);
        (!clock.is_disputed()).then(|| clock.time(now) / 1000 - second)
    }

    #[test]
    fn one_wrong_clock_is_outvoted() {
        let mut clock = ClusterClock::new(reading(0, 5));
        assert_eq!(poll(&mut clock, 1, 5, &[TRUE]), None, "neither of two clocks can be trusted");
        assert_eq!(poll(&mut clock, 900, 5, &[TRUE]), None);
        assert_eq!(poll(&mut clock, 901, 5, &[TRUE, TRUE]), Some(TRUE));
        assert_eq!(poll(&mut clock, 902, TRUE, &[9]), Some(TRUE));
        assert_eq!(poll(&mut clock, 903, 9 * TRUE, &[TRUE]), Some(TRUE));
        assert_eq!(clock.era, 0);
    }

    #[test]
    fn a_clock_that_drifts_away_in_small_steps_is_not_followed() {
        let mut clock = ClusterClock::new(reading(0, TRUE));
        poll(&mut clock, 1, TRUE, &[TRUE, TRUE]);
        (1..=5).for_each(|error| clock.on_reading(reading(2, TRUE - error)));
        assert!(!clock.is_decided());
        assert_eq!(poll(&mut clock, 3, TRUE - 5, &[TRUE, TRUE]), Some(TRUE));
    }

    #[test]
    fn a_survivor_without_a_peer_trusts_a_clock_that_agreed_with_its_leader() {
        for (leader, is_disputed) in [(TRUE, false), (5, true)] {
            let mut clock = ClusterClock::new(reading(0, TRUE));
            clock.on_question(leader * 1000, reading(0, TRUE));
            clock.decide(Poll { has_peers: true, opinions: &[] }, Duration::ZERO, 7);
            assert_eq!(clock.is_disputed(), is_disputed);
        }
    }

    #[test]
    fn a_correction_of_most_clocks_starts_an_era() {
        let mut clock = ClusterClock::new(reading(0, 5));
        assert_eq!(poll(&mut clock, 1, 5, &[5, 5]), Some(5));
        clock.on_reading(reading(2, TRUE));
        assert!(!clock.is_decided());
        assert_eq!(poll(&mut clock, 2, TRUE, &[TRUE, 5]), Some(TRUE));
        assert_eq!(clock.era, 7);
    }

    #[test]
    fn a_single_member_follows_a_jump_only_if_it_lasts() {
        let mut clock = ClusterClock::new(reading(0, TRUE));
        assert_eq!(poll(&mut clock, 1, TRUE, &[]), Some(TRUE));
        assert_eq!(poll(&mut clock, 2, 5, &[]), None);
        assert_eq!(clock.time(reading(3, 5)), (TRUE + 3) * 1000);
        assert_eq!(poll(&mut clock, 9, TRUE, &[]), Some(TRUE));
        assert_eq!(poll(&mut clock, 10, 5, &[]), None);
        assert_eq!(poll(&mut clock, 69, 5, &[]), None);
        assert_eq!(poll(&mut clock, 70, 5, &[]), Some(5));
    }
}
