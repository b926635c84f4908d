//! Commands, responses and states that change in their encoding, or between releases.

use std::{cell::Cell, collections::BTreeMap, fmt::Debug, io, marker::PhantomData};

use kontiki::{
    Application, Bytes, Command, Context, EntryId, StateMachine,
    session::{SessionLimits, SessionResponse},
    state::StoredState,
};
use kontiki_sim::{Check, check, check_machine};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::fails;

const SMALL: SessionLimits = SessionLimits { session_count_max: 64, answer_bytes_max: 600 };

/// A command, response or state that is made from a number.
trait Part: Debug + PartialEq + Serialize + DeserializeOwned + Send + 'static {
    fn of(number: u64) -> Self;

    /// Converts the state of an earlier release.
    fn migrate(_: BTreeMap<String, u64>) -> Option<Self> {
        None
    }
}

macro_rules! parts {
    ($($name:ident $fields:tt = |$number:ident| $value:expr;)*) => {$(
        #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
        struct $name $fields

        impl Part for $name {
            fn of($number: u64) -> Self {
                $value
            }
        }
    )*};
}

parts! {
    Seat { seat: Option<u64> } = |it| Self { seat: (0 < it).then_some(it) };
    Grown { seat: Option<u64>, #[serde(default)] note: String } =
        |it| Self { seat: Some(it), note: "enjoy the show".repeat(3) };
    Required { seat: Option<u64>, row: u64 } = |it| Self { seat: Some(it), row: 1 };
    Renamed { place: Option<u64> } = |it| Self { place: (0 < it).then_some(it) };
    Skipped { #[serde(skip)] seat: u64 } = |it| Self { seat: it };
    Hall { #[serde(default)] seats: BTreeMap<String, u64> } = |it| Self { seats: Part::of(it) };
    Nested { seat: Option<Option<Option<u64>>> } =
        |it| Self { seat: Some(Some(it.is_multiple_of(2).then_some(it))) };
}

/// Has the same encoding as a newtype around the map.
impl Part for BTreeMap<String, u64> {
    fn of(number: u64) -> Self {
        (0 < number).then(|| ("stalls".to_owned(), number)).into_iter().collect()
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Migrated {
    seats: BTreeMap<String, u64>,
}

impl Part for Migrated {
    fn of(number: u64) -> Self {
        Self { seats: Part::of(number) }
    }

    fn migrate(seats: BTreeMap<String, u64>) -> Option<Self> {
        Some(Self { seats })
    }
}

/// Stores a digest of each command as `S`, and returns it as `R`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
struct Desk<C, R, S: Part> {
    last: S,
    #[serde(skip)]
    types: PhantomData<(C, R)>,
}

impl<C: Part, R: Part, S: Part> Application for Desk<C, R, S> {
    type Command = C;
    type Response = R;

    fn apply(&mut self, command: C, _: &Context) -> R {
        let digest = format!("{command:?}").bytes().map(u64::from).sum();
        self.last = S::of(digest);
        R::of(digest)
    }

    fn migrate(stored: &StoredState<'_>) -> io::Result<Self> {
        let old = stored.decode::<Desk<Seat, Seat, BTreeMap<String, u64>>>().ok();
        let last = old.and_then(|old| S::migrate(old.last)).ok_or(io::ErrorKind::Unsupported)?;
        Ok(Self { last, types: PhantomData })
    }
}

fn desk<C: Part, R: Part, S: Part>() -> Check<Desk<C, R, S>, C> {
    check(|| Desk { last: S::of(0), types: PhantomData }).commands(|rng| C::of(rng.below(100)))
}

fn returning<R: Part>() -> Check<Desk<Seat, R, Seat>, Seat> {
    desk()
}

#[test]
fn a_typed_response_may_grow_while_sessions_are_evicted() {
    let upgrade = returning::<Grown>().upgrade_from(returning::<Seat>());
    let summary = upgrade.session_limits(SMALL).seeds(0..8).run();
    assert!(20 < summary.evictions && 20 < summary.retries && 0 < summary.restores, "{summary:?}");
}

#[test]
fn a_cached_response_that_the_other_release_misreads_is_detected() {
    let failure = fails(returning::<Required>().upgrade_from(returning::<Seat>()), "has cached");
    assert!(failure.message.contains("the new release reads as: no response"), "{failure}");
    let failure = fails(returning::<Seat>().upgrade_from(returning::<Required>()), "has cached");
    assert!(failure.message.contains("the previous release reads as: no response"), "{failure}");
    let failure = fails(returning::<Renamed>().upgrade_from(returning::<Seat>()), "has cached");
    assert!(failure.message.contains("returns: Renamed { place: Some("), "{failure}");
}

#[test]
fn a_response_that_does_not_round_trip_is_detected() {
    let failure = fails(returning::<Skipped>(), "a response does not survive");
    assert!(failure.message.contains("retried:  Skipped { seat: 0 }"), "{failure}");
    let failure = fails(returning::<Nested>(), "a response does not survive");
    assert!(failure.message.contains("response: Nested { seat: Some(Some(None)) }"), "{failure}");
}

#[test]
fn a_command_that_does_not_round_trip_is_detected() {
    fails(desk::<Skipped, Seat, Seat>(), "a command does not survive");
    let failure = fails(desk::<Nested, Seat, Seat>(), "a command is rejected");
    assert!(failure.message.contains(r#"command: {"seat":null}"#), "{failure}");
}

#[test]
fn a_renamed_optional_field_of_the_state_is_detected() {
    let upgrade = desk::<Seat, Seat, Renamed>().upgrade_from(desk::<Seat, Seat, Seat>());
    let failure = fails(upgrade, "the releases are incompatible: a snapshot");
    assert!(failure.message.contains("unknown field `seat`"), "{failure}");
    assert!(failure.scenario.steps.is_empty() && failure.commands.len() <= 2, "{failure}");
}

#[test]
fn a_newtype_state_that_becomes_a_struct_with_defaults_is_detected() {
    let previous = desk::<Seat, Seat, BTreeMap<String, u64>>();
    let failure = fails(desk::<Seat, Seat, Hall>().upgrade_from(previous), "stalls");
    assert!(failure.message.contains("after command"), "{failure}");
}

#[test]
fn a_migration_passes_only_without_rollback() {
    let previous = desk::<Seat, Seat, BTreeMap<String, u64>>;
    let upgrade = || desk::<Seat, Seat, Migrated>().upgrade_from(previous());
    fails(upgrade(), "call `without_rollback`");
    let summary = upgrade().without_rollback().seeds(0..8).run();
    assert!(0 < summary.upgrades && 0 < summary.restores, "{summary:?}");
}

#[test]
fn a_changed_initial_state_is_detected() {
    let changed = check(|| Desk::<Seat, Seat, Seat> { last: Seat::of(7), types: PhantomData });
    let upgrade = changed.commands(|_| Seat::of(1)).upgrade_from(returning::<Seat>());
    fails(upgrade, "the initial state differs");
}

/// A count whose encoding has `PADDING` extra bytes.
#[derive(Debug, Default, PartialEq)]
struct Padded<const PADDING: usize>(u64);

/// The size of the padding varies, like that of a compressed hash map.
const VARYING: usize = usize::MAX;

impl<const PADDING: usize> SessionResponse for Padded<PADDING> {
    fn to_bytes(&self) -> Bytes {
        thread_local!(static CALLS: Cell<usize> = const { Cell::new(0) });
        let padding =
            if PADDING == VARYING { CALLS.replace(CALLS.get() + 1) % 97 } else { PADDING };
        [&self.0.to_le_bytes()[..], &vec![0; padding]].concat().into()
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        Some(Self(u64::from_le_bytes(*bytes.first_chunk()?)))
    }
}

impl<const PADDING: usize> StateMachine for Padded<PADDING> {
    type Response = Self;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) -> Self {
        self.0 += 1;
        Self(self.0)
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.0.to_string().into())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0 = serde_json::from_reader(from)?;
        Ok(())
    }
}

fn padded<const PADDING: usize>() -> Check<Padded<PADDING>, Bytes> {
    check_machine(Padded::default).commands(|_| "step".into()).sessions().session_limits(SMALL)
}

#[test]
fn the_response_of_a_byte_state_machine_may_grow() {
    let summary = padded::<40>().upgrade_from(padded::<0>()).seeds(0..3).run();
    assert!(0 < summary.evictions && 0 < summary.retries, "{summary:?}");
}

#[test]
fn the_size_of_responses_does_not_make_session_tables_differ() {
    let summary = padded::<VARYING>().seeds(0..3).run();
    assert!(0 < summary.evictions, "{summary:?}");
}
