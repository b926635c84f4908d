//! Snapshots of a state across releases, without a node.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::atomic::{AtomicUsize, Ordering},
};

use kontiki::{
    Application, Command, Context, EntryId, SnapshotWriter as _, StateMachine as _, Typed,
    db::TypedMachine as _, state::StoredState,
};
use serde::{Deserialize, Deserializer, Serialize};

use super::values::{Chain, Flat, Register, Tagged, Value, released};

/// A later release, which encodes its state in the background.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Newer<T>(pub(super) T);

impl<T: Value + Clone + Default> Application for Newer<T> {
    type Command = ();
    type Response = ();
    const VERSION: u32 = 2;

    fn apply(&mut self, (): (), _: &Context) {
        *self = Self::default();
    }

    fn clone_for_snapshot(&self) -> Option<Self> {
        Some(self.clone())
    }
}

pub(super) fn snapshot<A: Application>(state: A) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    Typed::new(state).snapshot()?.write_to(&mut bytes).map(|()| bytes)
}

fn restore<A: Application + Default>(mut snapshot: &[u8]) -> io::Result<Typed<A>> {
    let mut machine = Typed::<A>::default();
    machine.restore(EntryId::new(1, 1), &mut snapshot).map(|()| machine)
}

/// Restores a snapshot as `T`, and returns the name of the field that prevents it.
fn unknown_field<T: Value + Default>(snapshot: &[u8]) -> Option<String> {
    let error = restore::<Register<T>>(snapshot).err()?.to_string();
    let (_, rest) = error.split_once("unknown field `").unwrap_or_else(|| panic!("{error}"));
    Some(rest.split('`').next()?.to_owned())
}

impl<T: Default> Default for Tagged<T> {
    fn default() -> Self {
        Self::One(T::default())
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
    owner: Option<u64>,
}

const ACCOUNT: Account = Account { balance: 0, owner: Some(0) };

#[derive(Clone, Default, Serialize, Deserialize)]
struct Anonymous {
    balance: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Renamed {
    balance: u64,
    holder: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
struct Aliased {
    #[serde(default, skip_serializing_if = "is_zero")]
    balance: u64,
    #[serde(alias = "owner")]
    holder: Option<u64>,
    #[serde(default)]
    added: u64,
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// Restores an account as `T`, directly and from inside other types.
fn unknown_fields<T: Value + Default>(account: &Account) -> [Option<String>; 4] {
    let by_name: HashMap<_, _> = (0..50).map(|it| (it.to_string(), Tagged::One(account))).collect();
    [
        unknown_field::<T>(&released(4, account)),
        unknown_field::<BTreeMap<u8, Vec<T>>>(&released(4, &BTreeMap::from([(1, [account])]))),
        unknown_field::<HashMap<String, Tagged<T>>>(&released(4, &by_name)),
        unknown_field::<Flat<T>>(&released(4, &Flat { id: 1, rest: account })),
    ]
}

#[test]
fn a_snapshot_is_refused_if_a_field_would_be_dropped() {
    let owner = std::array::from_fn(|_| Some("owner".to_owned()));
    assert_eq!(unknown_fields::<Renamed>(&ACCOUNT), owner);
    assert_eq!(unknown_fields::<Anonymous>(&ACCOUNT), owner);
    assert_eq!(unknown_fields::<Anonymous>(&Account::default()), [const { None }; 4]);
    assert_eq!(unknown_fields::<Aliased>(&ACCOUNT), [const { None }; 4]);
}

#[test]
fn a_dropped_field_is_detected_although_a_neighbor_keeps_its_name() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Event<T> {
        Opened(Account),
        Closed(T),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum PartlyAliased {
        Opened(Aliased),
        Closed(Renamed),
    }

    let same = released(4, &[Event::Opened(ACCOUNT), Event::Closed(ACCOUNT)]);
    assert_eq!(unknown_field::<Vec<Event<Renamed>>>(&same).unwrap(), "owner");
    assert_eq!(unknown_field::<Vec<PartlyAliased>>(&same).unwrap(), "owner");
    let other = Account { balance: 0, owner: Some(1) };
    let pair = released(4, &(&other, ACCOUNT));
    assert_eq!(unknown_field::<(Account, Anonymous)>(&pair).unwrap(), "owner");
    let events = released(4, &[Event::Opened(other), Event::Closed(ACCOUNT)]);
    assert_eq!(unknown_field::<Vec<Event<Anonymous>>>(&events).unwrap(), "owner");
}

#[test]
fn a_collection_is_not_mistaken_for_a_struct_with_defaults() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Hall {
        sold: u64,
        seats: BTreeMap<u32, u64>,
    }

    let error = restore::<Register<Hall>>(&released(4, &vec![7])).err().unwrap().to_string();
    assert!(error.contains("a sequence would be read as the fields"), "{error}");
    for seat in [0, 7] {
        let old = released(4, &BTreeMap::from([(seat, 5)]));
        assert_eq!(unknown_field::<Hall>(&old), Some(seat.to_string()));
    }
    assert_eq!(unknown_field::<Hall>(&released(4, &BTreeMap::from([("ada", 0)]))).unwrap(), "ada");
    let free = released(4, &BTreeMap::from([("A1", None::<u8>), ("A2", None)]));
    assert_eq!(unknown_field::<Hall>(&free).unwrap(), "A1");
}

#[test]
fn a_field_that_is_written_but_never_read_is_not_an_unknown_field() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Cached {
        #[serde(skip_deserializing)]
        total: u64,
        #[serde(skip_deserializing)]
        last: Option<u64>,
    }

    let cached = Cached { total: 7, last: Some(1) };
    assert_eq!(unknown_field::<Cached>(&released(4, &cached)), None);
    assert_eq!(unknown_field::<Vec<Cached>>(&snapshot(Register(vec![cached])).unwrap()), None);
}

#[test]
fn the_snapshot_of_a_newer_release_is_not_migrated() {
    #[derive(Default, Serialize, Deserialize)]
    struct Totals {
        totals: BTreeMap<String, u64>,
    }

    impl Application for Totals {
        type Command = ();
        type Response = ();

        fn apply(&mut self, (): (), _: &Context) {}

        fn migrate(stored: &StoredState<'_>) -> io::Result<Self> {
            Ok(Self { totals: stored.decode()? })
        }
    }

    restore::<Totals>(&released(4, &ACCOUNT)).map(drop).unwrap();
    let error = restore::<Totals>(&snapshot(Newer(ACCOUNT)).unwrap()).err().unwrap().to_string();
    assert!(error.contains("a newer release wrote it"), "{error}");
}

#[test]
fn declared_removals_and_migrations_are_accepted() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Bank {
        accounts: BTreeMap<u8, Tagged<Anonymous>>,
    }

    impl Application for Bank {
        type Command = ();
        type Response = ();
        const REMOVED_FIELDS: &'static [&'static str] = &["owner", "audit"];

        fn apply(&mut self, (): (), _: &Context) {}

        fn migrate(stored: &StoredState<'_>) -> io::Result<Self> {
            Ok(Self { accounts: stored.decode()? })
        }
    }

    let accounts = BTreeMap::from([(1, Tagged::One(ACCOUNT))]);
    let with_audit = BTreeMap::from([("accounts", &accounts), ("audit", &accounts)]);
    for old in [released(4, &accounts), released(4, &with_audit)] {
        assert_eq!(restore::<Bank>(&old).unwrap().accounts.len(), 1);
    }
    let undeclared = released(4, &BTreeMap::from([("ledger", &accounts)]));
    let error = restore::<Bank>(&undeclared).err().unwrap().to_string();
    assert!(error.contains("`ledger`, and `Application::migrate` failed"), "{error}");
}

#[test]
fn an_older_release_ignores_only_the_empty_additions_of_a_newer_one() {
    let newer = |owner| snapshot(Newer(Account { balance: 1, owner })).unwrap();
    assert_eq!(unknown_field::<Anonymous>(&newer(Some(0))), None);
    assert_eq!(unknown_field::<Renamed>(&newer(Some(0))).unwrap(), "owner");
    let error = restore::<Register<Anonymous>>(&newer(Some(1))).err().unwrap().to_string();
    assert!(error.contains("`owner`") && error.contains("upgrade this node"), "{error}");
}

#[test]
fn nested_options_survive_a_snapshot_or_fail_it() {
    let state = || Register(Flat { id: 1, rest: BTreeMap::from([("a".to_owned(), Some(()))]) });
    assert_eq!(restore(&snapshot(state()).unwrap()).unwrap(), Typed::new(state()));
    let state = || Register(vec![None, Some(None), Some(Some(1))]);
    assert_eq!(restore(&snapshot(state()).unwrap()).unwrap(), Typed::new(state()));
    let error = snapshot(Register(Some(Some(())))).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[test]
fn a_deep_state_never_overflows_the_stack() {
    restore::<Register<Chain>>(&snapshot(Register(Chain::new(4_000))).unwrap()).unwrap();
    let error = snapshot(Register(Chain::new(100_000))).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(error.to_string().contains("more than 4096 levels"), "{error}");

    let stored =
        |length| [&released(4, &())[..6], &b"\x81\xa4Link".repeat(length), b"\xa3End"].concat();
    restore::<Register<Chain>>(&stored(10_000)).unwrap();
    restore::<Register<Chain>>(&stored(100_000)).err().unwrap();
}

/// Larger than all the chunks that can be in flight.
fn large_map() -> BTreeMap<u32, String> {
    (0..4_000).map(|key| (key, "x".repeat(1_000))).collect()
}

#[test]
fn a_background_snapshot_holds_the_state_at_its_capture() {
    let state = || Newer((large_map(), Some(())));
    let (mut machine, mut bytes) = (Typed::new(state()), Vec::new());
    let captured = machine.snapshot().unwrap();
    let (reset, _) = Typed::<Newer<()>>::encode_command(&()).unwrap();
    machine.apply(Command { id: EntryId::new(1, 1), data: &reset });
    captured.write_to(&mut bytes).unwrap();
    let restored = restore(&bytes).unwrap();
    assert!(restored == Typed::new(state()) && restored != machine);
    for hint in [machine.snapshot_size_hint(), restored.snapshot_size_hint()] {
        assert!(hint.abs_diff(bytes.len() as u64) <= 4, "{hint}");
    }
}

#[test]
fn a_background_snapshot_reports_a_full_disk() {
    struct FullDisk(usize);

    impl io::Write for FullDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 = self.0.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let captured = Typed::new(Newer(large_map())).snapshot().unwrap();
    let error = captured.write_to(&mut FullDisk(300_000)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
}

#[test]
fn a_background_snapshot_decodes_every_element_but_keeps_few() {
    static LIVE: AtomicUsize = AtomicUsize::new(0);
    static LIVE_MAX: AtomicUsize = AtomicUsize::new(0);

    /// Counts its decoded instances. It cannot be decoded if it is empty.
    #[derive(Clone, Serialize)]
    struct Counted(String, #[serde(skip)] bool);

    impl<'de> Deserialize<'de> for Counted {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            let (text,) = <(String,)>::deserialize(from)?;
            if text.is_empty() {
                return Err(serde::de::Error::custom("empty text"));
            }
            LIVE_MAX.fetch_max(LIVE.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
            Ok(Self(text, true))
        }
    }

    impl Drop for Counted {
        fn drop(&mut self) {
            LIVE.fetch_sub(self.1.into(), Ordering::Relaxed);
        }
    }

    let mut list = vec![Counted("x".repeat(1_000), false); 1_000];
    let map: imbl::OrdMap<u32, Counted> = (0_u32..).zip(list.iter().cloned()).collect();
    snapshot(Newer((list.clone(), map))).unwrap();
    assert!((1..200).contains(&LIVE_MAX.load(Ordering::Relaxed)), "{LIVE_MAX:?}");

    list.push(Counted(String::new(), false));
    let error = snapshot(Newer((list, imbl::OrdMap::<u32, Counted>::new()))).unwrap_err();
    assert!(error.kind() == io::ErrorKind::InvalidData && error.to_string().contains("empty text"));
}

#[test]
fn a_background_snapshot_supports_types_that_borrow_from_their_input() {
    #[derive(Clone, Default, Serialize)]
    struct Name(String);

    impl<'de> Deserialize<'de> for Name {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            <&str>::deserialize(from).map(|name| Self(name.to_owned()))
        }
    }

    let bytes = snapshot(Newer(Name("Ada".into()))).unwrap();
    assert_eq!(restore::<Newer<Name>>(&bytes).unwrap().0.0, "Ada");
}
