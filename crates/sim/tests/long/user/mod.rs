//! The simulation of a user's application finds planted bugs, and accepts a correct upgrade.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

mod durability;
mod encodings;

use std::{collections::BTreeMap, fs, io};

use kontiki::{Application, Bytes, Command, Context, EntryId, StateMachine};
use kontiki_sim::{Check, CheckFailure, Draws, check, check_machine};
use serde::{Deserialize, Serialize};

const NONE: u8 = 0;
const HASH_ORDER: u8 = 1;
const CLOCK: u8 = 2;
const SKIPPED_FIELD: u8 = 3;
const OVERBOOKS: u8 = 4;
const PANICS: u8 = 5;

#[expect(clippy::disallowed_types, reason = "correct code may use it, and one bug iterates it")]
type Holds = std::collections::HashMap<u64, u64>;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Seats<const BUG: u8> {
    holds: Holds,
    #[serde(default, skip_serializing_if = "is_skipped::<BUG>")]
    tickets: u64,
}

const fn is_skipped<const BUG: u8>(_: &u64) -> bool {
    BUG == SKIPPED_FIELD
}

#[derive(Serialize, Deserialize)]
enum Order {
    Hold { seat: u64 },
    ReleaseAny,
}

fn order(rng: &mut Draws) -> Order {
    if rng.percent(70) { Order::Hold { seat: rng.below(20) } } else { Order::ReleaseAny }
}

impl<const BUG: u8> Application for Seats<BUG> {
    type Command = Order;
    type Response = Result<u64, String>;

    #[expect(clippy::disallowed_methods, reason = "this is a planted bug")]
    fn apply(&mut self, order: Order, _: &Context) -> Self::Response {
        let Order::Hold { seat } = order else {
            let mut seats = self.holds.keys().copied();
            let seat = if BUG == HASH_ORDER { seats.next() } else { seats.min() };
            return self.holds.remove(&seat.ok_or("empty")?).ok_or_else(String::new);
        };
        assert!(BUG != PANICS || seat != 13, "unlucky seat");
        if 10 <= self.holds.len() && BUG != OVERBOOKS {
            return Err("full".to_owned());
        }
        self.tickets += 1;
        let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        self.holds.insert(seat, if BUG == CLOCK { now().as_secs() } else { self.tickets });
        Ok(seat)
    }
}

fn seats<const BUG: u8>() -> Check<Seats<BUG>, Order> {
    check(Seats::<BUG>::default).commands(order).invariant("ten seats", |it| it.holds.len() <= 10)
}

/// The next release, with a new command and reordered variants.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
struct Upgraded<const IS_DECLARED: bool>(Seats<NONE>);

#[derive(Serialize, Deserialize)]
enum NewOrder {
    Clear,
    ReleaseAny,
    Hold { seat: u64 },
}

impl<const IS_DECLARED: bool> Application for Upgraded<IS_DECLARED> {
    type Command = NewOrder;
    type Response = Result<u64, String>;
    const VERSION: u32 = 2;

    fn apply(&mut self, order: NewOrder, context: &Context) -> Self::Response {
        match order {
            NewOrder::Clear => Ok(std::mem::take(&mut self.0.holds).len() as u64),
            NewOrder::ReleaseAny => self.0.apply(Order::ReleaseAny, context),
            NewOrder::Hold { seat } => self.0.apply(Order::Hold { seat }, context),
        }
    }

    fn version_of(order: &NewOrder) -> u32 {
        1 + u32::from(IS_DECLARED && matches!(order, NewOrder::Clear))
    }
}

fn upgraded<const IS_DECLARED: bool>() -> Check<Upgraded<IS_DECLARED>, NewOrder> {
    let order = |rng: &mut Draws| match rng.below(10) {
        0 => NewOrder::Clear,
        1 => NewOrder::ReleaseAny,
        _ => NewOrder::Hold { seat: rng.below(20) },
    };
    check(Upgraded::default).commands(order).upgrade_from(seats::<NONE>())
}

/// A release that has renamed a field of a command.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
struct Renamed(Seats<NONE>);

#[derive(Serialize, Deserialize)]
enum RenamedOrder {
    Hold { number: u64 },
    ReleaseAny,
}

impl Application for Renamed {
    type Command = RenamedOrder;
    type Response = Result<u64, String>;

    fn apply(&mut self, order: RenamedOrder, context: &Context) -> Self::Response {
        match order {
            RenamedOrder::Hold { number } => self.0.apply(Order::Hold { seat: number }, context),
            RenamedOrder::ReleaseAny => self.0.apply(Order::ReleaseAny, context),
        }
    }
}

/// Counts bytes. Its second release reads the same commands in the other byte order.
#[derive(Debug, Default, PartialEq)]
struct Counts<const IS_BIG_ENDIAN: bool>(BTreeMap<u16, u64>);

impl<const IS_BIG_ENDIAN: bool> StateMachine for Counts<IS_BIG_ENDIAN> {
    type Response = u64;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> u64 {
        let key = u16::from_le_bytes(command.data[..].try_into().unwrap());
        let count = self.0.entry(if IS_BIG_ENDIAN { key.swap_bytes() } else { key }).or_default();
        *count += 1;
        *count
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(&self.0)?)
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0 = serde_json::from_reader(from)?;
        Ok(())
    }
}

fn counts<const IS_BIG_ENDIAN: bool>() -> Check<Counts<IS_BIG_ENDIAN>, Bytes> {
    check_machine(Counts::default).commands(|rng| vec![*rng.pick(&[1, 2, 3]), 0].into())
}

#[track_caller]
fn fails<S: 'static, C: 'static>(check: Check<S, C>, expected: &str) -> Box<CheckFailure> {
    let dir = tempfile::tempdir().unwrap();
    let failure = check.out_dir(dir.path()).try_run().unwrap_err();
    assert!(failure.message.contains(expected), "{failure}");
    let (scenario, trace) = failure.files.as_ref().unwrap();
    assert_eq!(fs::read_to_string(scenario).unwrap(), failure.scenario.to_string());
    assert!(fs::read_to_string(trace).unwrap().contains("application/x-ndjson"));
    failure
}

#[test]
fn a_correct_upgrade_passes_and_reaches_the_new_version() {
    let summary = upgraded::<true>().seeds(0..30).run();
    assert!(1000 < summary.commands && 0 < summary.restores && 0 < summary.upgrades, "{summary:?}");
    assert!(0 < summary.retries && 0 < summary.evictions, "{summary:?}");
    assert_eq!(summary.version, 2);
}

#[test]
fn dependence_on_hash_map_iteration_order_is_detected() {
    let failure = fails(seats::<HASH_ORDER>(), "not deterministic");
    assert!(failure.message.contains("first differing command"), "{failure}");
    assert!(failure.message.contains("ReleaseAny"), "{failure}");
}

#[test]
fn a_clock_read_is_detected() {
    fails(seats::<CLOCK>(), "not deterministic");
}

#[test]
fn a_field_that_is_missing_from_the_snapshot_is_detected() {
    let failure = fails(seats::<SKIPPED_FIELD>(), "snapshot");
    assert!(failure.message.contains("-     tickets: 1,\n  +     tickets: 0,"), "{failure}");
    assert!(failure.message.contains(r#"{"Hold":{"seat":"#), "{failure}");
}

#[test]
fn a_changed_command_encoding_is_detected() {
    let renamed =
        check(Renamed::default).commands(|rng| RenamedOrder::Hold { number: rng.below(20) });
    fails(renamed.upgrade_from(seats::<NONE>()), "cannot decode the command");
    fails(counts::<true>().upgrade_from(counts::<false>()), "incompatible");
    fails(upgraded::<false>(), "unknown variant `Clear`");
}

#[test]
fn a_violated_invariant_is_minimized_and_replays() {
    let failure = fails(seats::<OVERBOOKS>(), "invariant \"ten seats\" is violated");
    assert!(failure.scenario.steps.len() <= 1, "{failure}");
    let dir = tempfile::tempdir().unwrap();
    let saved = failure.scenario.to_string().parse().unwrap();
    let replayed = seats::<OVERBOOKS>().out_dir(dir.path()).replay(saved).unwrap_err();
    assert!(replayed.message.starts_with("invariant"), "{replayed}");
}

#[test]
fn a_panic_in_apply_is_a_failure() {
    fails(seats::<PANICS>(), "unlucky seat");
}

/// Remembers the last three digits.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Lock(u64);

impl Application for Lock {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, digit: u64, _: &Context) {
        self.0 = (self.0 * 10 + digit) % 1_000;
    }
}

/// Removing any fault changes the order in which commands commit, and so loses this failure.
#[test]
fn a_failure_that_needs_a_rare_sequence_of_commands_is_reduced_to_that_sequence() {
    let lock = check(Lock::default).commands(|rng| rng.below(10));
    let failure = fails(lock.invariant("closed", |lock| lock.0 != 123).seeds(160..260), "closed");
    assert!(failure.is_minimized && failure.scenario.steps.is_empty(), "{failure}");
    let digits = failure.commands.iter().filter_map(|it| it.split(": ").nth(1)?.parse().ok());
    assert_eq!(digits.collect::<Vec<u64>>(), [1, 2, 3], "{failure}");
}

/// Remembers the version at its last command.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Fifth(Option<u32>);

impl Application for Fifth {
    type Command = ();
    type Response = ();
    const VERSION: u32 = 5;

    fn apply(&mut self, (): (), context: &Context) {
        self.0 = Some(context.version);
    }
}

#[test]
fn a_new_cluster_runs_no_command_at_an_earlier_version() {
    let fifth = check(Fifth::default).commands(|_| ()).seeds(0..3);
    let summary = fifth.invariant("current", |it| it.0.is_none_or(|version| version == 5)).run();
    assert!(0 < summary.commands, "{summary:?}");
}

/// Adds a restored snapshot to its state, instead of replacing the state.
#[derive(Debug, Default, PartialEq)]
struct Merges(u64);

impl StateMachine for Merges {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {
        self.0 += 1;
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.0.to_string().into())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0 += serde_json::from_reader::<_, u64>(from)?;
        Ok(())
    }
}

#[test]
fn a_failure_that_needs_faults_keeps_only_those() {
    let merges = check_machine(Merges::default).commands(|_| "step".into());
    let failure = fails(merges.seeds(16..100), "a node that restored a snapshot differs");
    assert!(failure.is_minimized && failure.scenario.steps.len() <= 4, "{failure}");
    assert!(failure.commands.is_empty() && failure.message.contains("step"), "{failure}");
}
