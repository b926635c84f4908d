//! The encoding of commands and responses, without a node.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::Debug,
    io,
    net::IpAddr,
};

use kontiki::{
    Application, Bytes, Command, Context, EntryId, StateMachine as _, Typed, db::TypedMachine as _,
    session::SessionResponse as _, state::TypedResponse,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// An application whose state, command and response are `T`.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Register<T>(pub(super) T);

pub(super) trait Value: Serialize + DeserializeOwned + Send + 'static {}

impl<T: Serialize + DeserializeOwned + Send + 'static> Value for T {}

impl<T: Value> Application for Register<T> {
    type Command = T;
    type Response = T;

    fn apply(&mut self, command: T, _: &Context) -> T {
        std::mem::replace(&mut self.0, command)
    }
}

/// Encodes a value as version 0.1.1 did, after the header of a record of `kind`.
pub(super) fn released(kind: u8, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![0xc1, kind, 1, 0, 0, 0];
    let serializer = rmp_serde::Serializer::new(&mut bytes);
    value.serialize(&mut serializer.with_struct_map().with_human_readable()).unwrap();
    bytes
}

fn encode<T: Value>(command: &T) -> io::Result<Bytes> {
    Typed::<Register<T>>::encode_command(command).map(|(bytes, _)| bytes)
}

/// Decodes a command of another release.
fn replay<T: Value>(command: &impl Serialize) -> Result<T, String> {
    let entry = Bytes::from(released(1, command));
    Typed::<Register<T>>::validate(&entry).map_err(|error| error.to_string())?;
    Ok(Typed::<Register<T>>::decode(&entry).unwrap())
}

/// Returns the cached form of a response.
pub(super) fn cache<T: Value + Default>(response: T) -> Bytes {
    let command = Command { id: EntryId::new(1, 1), data: &encode(&T::default()).unwrap() };
    Typed::new(Register(response)).apply(command).to_bytes()
}

pub(super) fn retry<T: Value>(cached: &Bytes) -> Option<T> {
    TypedResponse::from_bytes(cached).unwrap().into_inner()
}

/// A linked list, which is dropped without recursion.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum Chain {
    #[default]
    End,
    Link(Box<Self>),
}

impl Chain {
    pub(super) fn new(length: usize) -> Self {
        (0..length).fold(Self::End, |chain, _| Self::Link(Box::new(chain)))
    }

    fn split(&mut self) -> Option<Self> {
        if let Self::Link(next) = self { Some(std::mem::take(next)) } else { None }
    }
}

impl Drop for Chain {
    fn drop(&mut self) {
        let mut rest = self.split();
        while let Some(mut link) = rest {
            rest = link.split();
        }
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Unit;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename = "_ExtStruct")]
struct Extension((i8, std::ffi::CString));

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u8),
    Pair { left: IpAddr, right: Option<char> },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent {
    Empty,
    Full(u8, u8),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
struct Labeled {
    value: u8,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Sample {
    Unit,
    Scalars(bool, i64, u64, f32, f64, char, i128, u128),
    Others((), Unit, Option<u8>, Extension, Untagged, Adjacent, Labeled),
    Text(String),
    Nested { list: Vec<Self>, map: BTreeMap<(u8, i8), std::ffi::CString> },
    Flat(Flat<BTreeMap<String, u16>>),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Flat<T> {
    pub(super) id: u8,
    #[serde(flatten)]
    pub(super) rest: T,
}

#[test]
fn the_encoding_equals_that_of_earlier_releases() {
    let mut list = vec![Sample::Unit];
    for shift in 0..64 {
        let (signed, unsigned) = (-1 << shift, 1 << shift);
        list.push(Sample::Scalars(
            true,
            signed,
            unsigned,
            0.5,
            -1e99,
            'é',
            signed.into(),
            u128::MAX,
        ));
    }
    for length in [0, 1, 4, 15, 16, 31, 32, 255, 256, 70_000] {
        let bytes = || std::ffi::CString::new(vec![7; length]).unwrap();
        let (untagged, adjacent) = match length % 2 {
            0 => (Untagged::Number(1), Adjacent::Empty),
            _ => (Untagged::Pair { left: [1, 2, 3, 4].into(), right: None }, Adjacent::Full(1, 2)),
        };
        let (extension, labeled) = (Extension((-3, bytes())), Labeled { value: 1 });
        let rest = (0..length.min(300)).map(|it| (it.to_string(), 300)).collect();
        list.extend([
            Sample::Others((), Unit, Some(0), extension, untagged, adjacent, labeled),
            Sample::Text("x".repeat(length)),
            Sample::Nested { list: Vec::new(), map: [((1, -1), bytes())].into() },
            Sample::Flat(Flat { id: 1, rest }),
        ]);
    }
    let sample = Sample::Nested { list, map: BTreeMap::new() };
    assert!(encode(&sample).unwrap() == released(1, &sample));
    assert!(replay::<Sample>(&sample).unwrap() == sample);
    assert_eq!(replay::<(u128, i128, f64)>(&(7, -7, 0.5_f32)), Ok((7, -7, 0.5)));
}

#[test]
fn a_corrupt_command_is_rejected_without_a_panic() {
    let extension = Extension((1, c"bytes".into()));
    let pair = Untagged::Pair { left: [1, 2, 3, 4].into(), right: Some('x') };
    let others =
        Sample::Others((), Unit, None, extension, pair, Adjacent::Full(1, 2), Labeled { value: 1 });
    let entry = released(1, &others);
    let validate = |entry: &[u8]| Typed::<Register<Sample>>::validate(&entry.to_vec().into());
    for at in 0..entry.len() {
        validate(&entry[..at]).unwrap_err();
        for byte in [0x00, 0x81, 0x91, 0xc0, 0xc1, 0xc7, 0xc9, 0xdb, 0xdd, 0xdf] {
            drop(validate(&[&entry[..at], &[byte], &entry[at + 1..]].concat()));
        }
    }
}

#[test]
fn a_command_that_would_change_is_rejected() {
    #[derive(Serialize, Deserialize)]
    struct Forgetful {
        #[serde(skip_deserializing)]
        amount: u8,
    }

    let error = encode(&Some(None::<u8>)).unwrap_err().to_string();
    assert!(error.contains("`Some(None)`"), "{error}");
    encode(&vec![Some(())]).unwrap_err();
    encode(&(Some(Some(1)), None::<Option<u8>>)).unwrap();
    encode(&Forgetful { amount: 1 }).unwrap_err();
    // Entries that are already in the log keep their results.
    assert_eq!(replay(&Some(None::<u8>)), Ok(None::<Option<u8>>));
    assert_eq!(replay::<Forgetful>(&Forgetful { amount: 1 }).unwrap().amount, 0);
    let marked = Bytes::from_static(&[0xc1, 1, 1, 0, 0, 0, 0xc1]);
    Typed::<Register<Option<()>>>::validate(&marked).unwrap_err();
}

#[test]
fn the_order_of_a_hash_map_does_not_matter() {
    let value: HashMap<String, Flat<HashMap<String, HashSet<i64>>>> = (0..30)
        .map(|n| (n.to_string(), Flat { id: 1, rest: [("set".into(), (0..n).collect())].into() }))
        .collect();
    encode(&value).unwrap();
    assert_eq!(replay(&value), Ok(value));
}

#[test]
fn a_deep_command_is_rejected_without_a_stack_overflow() {
    encode(&Chain::new(128)).unwrap();
    for length in [129, 100_000] {
        let error = encode(&Chain::new(length)).unwrap_err().to_string();
        assert!(error.contains("levels deep"), "{error}");
    }
}

#[test]
fn a_retry_returns_the_same_response_or_none() {
    fn check<T: Value + Default + Clone + Debug + PartialEq>(response: &T, is_kept: bool) {
        let cached = cache(response.clone());
        assert_eq!(retry::<T>(&cached).as_ref(), is_kept.then_some(response));
        assert_eq!(cached.len(), released(1, response).len() - 6, "old logs evict by size");
    }
    check(&Some(()), true);
    check(&vec![None, Some(None), Some(Some(1))], true);
    check(&Some(Some(())), false);
    assert_eq!(retry::<Chain>(&cache(Chain::new(100_000))), None);
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Original {
    step: u8,
    note: Option<u8>,
    limits: BTreeMap<String, u8>,
}

#[test]
fn a_cached_response_tolerates_added_fields_but_not_renamed_ones() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Shorter {
        step: u8,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Renamed {
        step: u8,
        remark: Option<u8>,
    }

    let cached = cache(Original { step: 1, note: Some(2), limits: BTreeMap::new() });
    assert_eq!(retry(&cached), Some(Shorter { step: 1 }));
    assert_eq!(retry::<Renamed>(&cached), None);
}

/// The forms in which serde buffers a struct.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
pub(super) enum Tagged<T> {
    One(T),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Either<T> {
    Number(u8),
    Struct(T),
}

/// Replays a command as `T`, both directly and from each of serde's buffers.
fn replay_everywhere<T: Value>(command: &impl Serialize) -> [Result<(), String>; 4] {
    [
        replay::<T>(command).map(drop),
        replay::<Vec<Tagged<T>>>(&[Tagged::One(command)]).map(drop),
        replay::<Either<T>>(command).map(drop),
        replay::<Flat<T>>(&Flat { id: 1, rest: command }).map(drop),
    ]
}

#[test]
fn old_commands_replay_after_an_alias_or_a_skipped_field_was_added() {
    #[derive(Serialize, Deserialize)]
    struct Evolved {
        #[serde(default, skip_serializing_if = "is_one")]
        step: u8,
        #[serde(alias = "note")]
        remark: Option<u8>,
        #[serde(alias = "limits")]
        quotas: BTreeMap<String, u8>,
    }

    fn is_one(step: &u8) -> bool {
        *step == 1
    }

    let limits = (0..1_000).map(|it| (it.to_string(), 1)).collect();
    let old = Original { step: 1, note: Some(0), limits };
    assert_eq!(replay_everywhere::<Evolved>(&old), [const { Ok(()) }; 4]);
}

#[test]
fn an_unknown_field_of_a_command_is_rejected_unless_it_is_nil() {
    #[derive(Serialize, Deserialize)]
    struct Older {
        step: u8,
        limits: BTreeMap<String, u8>,
    }

    let command = |note| Original { note, ..Original::default() };
    assert_eq!(replay_everywhere::<Older>(&command(None)), [const { Ok(()) }; 4]);
    let rejected = std::array::from_fn(|_| Err("unknown field `note`".to_owned()));
    assert_eq!(replay_everywhere::<Older>(&command(Some(0))), rejected);
}
