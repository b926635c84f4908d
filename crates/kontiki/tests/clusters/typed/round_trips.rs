//! States that change when they are encoded and decoded.

use std::{
    collections::{BTreeMap, BinaryHeap, HashMap, HashSet},
    io,
};

use kontiki::{
    Application, Context, Typed,
    testing::{Cluster, Release},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    founding::assert_stops_for_its_state,
    states::{Newer, snapshot},
    values::{Flat, Register, Tagged, Value, cache, released, retry},
};

/// Once the last admin is removed, decoding brings one back.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Team {
    #[serde(default = "root", skip_serializing_if = "Vec::is_empty")]
    admins: Vec<String>,
}

fn root() -> Vec<String> {
    vec!["root".to_owned()]
}

fn staffed() -> Team {
    Team { admins: vec!["ada".to_owned()] }
}

/// Takes a snapshot in the foreground and in the background.
fn snapshots<T: Value + Clone + Default>(state: T) -> [io::Result<()>; 2] {
    [snapshot(Register(state.clone())).map(drop), snapshot(Newer(state)).map(drop)]
}

#[track_caller]
fn assert_accepted<T: Value + Clone + Default>(state: T) {
    for result in snapshots(state) {
        result.unwrap();
    }
}

#[track_caller]
fn assert_rejected<T: Value + Clone + Default>(state: T, cause: &str) {
    for result in snapshots(state) {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().contains(cause), "{error}");
    }
}

/// A list in which `rare` comes long after the elements that a background snapshot keeps.
fn ending_in<T: Clone>(common: &T, rare: T) -> Vec<T> {
    std::iter::repeat_n(common.clone(), 8_000).chain([rare]).collect()
}

#[test]
fn a_snapshot_fails_if_a_deleted_entry_would_return() {
    assert_rejected(Team::default(), "the value of `admins` changes");
    assert_accepted(staffed());
}

#[test]
fn one_changing_element_of_a_large_collection_fails_a_snapshot() {
    let teams = ending_in(&staffed(), Team::default());
    assert_rejected(BTreeMap::from_iter((0_u32..).zip(teams.clone())), "changes");
    assert_rejected(vec![vec![staffed(); 8_000], teams], "`admins`");
    let flat = |rest| Flat { id: 1, rest };
    assert_rejected(ending_in(&flat(staffed()), flat(Team::default())), "`admins`");
    assert_rejected(ending_in(&Tagged::One(staffed()), Tagged::One(Team::default())), "`admins`");
}

#[test]
fn each_variant_in_a_large_collection_is_compared() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Unit {
        Vacant,
        Team(Team),
    }

    #[derive(Clone, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Amount {
        Fraction(f64),
        Count(u64),
    }

    assert_rejected(ending_in(&Unit::Vacant, Unit::Team(Team::default())), "`admins`");
    assert_rejected(ending_in(&Amount::Fraction(0.5), Amount::Count(1)), "changes");
}

#[test]
fn a_field_that_is_never_read_hides_no_other_change() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Cached {
        #[serde(skip_deserializing)]
        recent: Vec<u8>,
        team: Team,
    }

    assert_accepted(Cached { recent: vec![1], team: staffed() });
    assert_rejected(Cached { recent: vec![1], team: Team::default() }, "`admins`");
}

#[test]
fn hash_order_caches_and_floats_do_not_fail_a_snapshot() {
    fn to_json<S: Serializer>(set: &HashSet<u32>, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&serde_json::to_string(set).unwrap())
    }

    fn from_json<'de, D: Deserializer<'de>>(from: D) -> Result<HashSet<u32>, D::Error> {
        String::deserialize(from).map(|json| serde_json::from_str(&json).unwrap())
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct State {
        map: HashMap<String, HashSet<u32>>,
        heap: BinaryHeap<u32>,
        #[serde(serialize_with = "to_json", deserialize_with = "from_json")]
        embedded: HashSet<u32>,
        #[serde(skip)]
        _cache: u64,
        floats: (f32, f64, f64),
    }

    let state = State {
        map: (0..3_000).map(|key| (key.to_string(), (key..key + 9).collect())).collect(),
        heap: (0..100).collect(),
        embedded: (0..100).collect(),
        _cache: 7,
        floats: (0.1, f64::NAN, -0.0),
    };
    assert_accepted(state);
}

#[test]
fn a_declared_field_of_a_tagged_type_may_be_unread() {
    #[derive(Serialize, Deserialize)]
    struct Cached {
        #[serde(skip_deserializing)]
        total: u64,
    }

    #[derive(Serialize, Deserialize)]
    struct State(Vec<Tagged<Cached>>);

    impl Application for State {
        type Command = ();
        type Response = ();
        const REMOVED_FIELDS: &'static [&'static str] = &["total"];

        fn apply(&mut self, (): (), _: &Context) {}
    }

    snapshot(State(vec![Tagged::One(Cached { total: 7 })])).unwrap();
}

#[test]
fn a_retry_does_not_return_a_changed_response() {
    let response = Some(Team::default());
    let cached = cache(response.clone());
    assert_eq!(retry::<Option<Team>>(&cached), None);
    assert_eq!(cached.len(), released(1, &response).len() - 6, "old logs evict by size");
    let flat = |rest| Some(Flat { id: 1, rest });
    assert_eq!(retry::<Option<Flat<Team>>>(&cache(flat(Team::default()))), None);
    assert_eq!(retry(&cache(flat(staffed()))), Some(flat(staffed())));
}

#[tokio::test]
async fn a_joining_member_does_not_adopt_a_changed_initial_state() {
    let founded = || Typed::new(Register(Team::default()));
    let mut cluster = Cluster::new(2, founded).await;
    cluster.node(1).execute(staffed()).await.unwrap();
    let id = cluster.add_node_as(&Release::new(|| Typed::new(Register(staffed())))).await;
    assert_stops_for_its_state(cluster.node(id)).await;
    let repaired = cluster.restart_as(id, &Release::new(founded)).await.unwrap();
    assert_eq!(repaired.read(|it| it.0.clone()).await.unwrap(), staffed());
}
