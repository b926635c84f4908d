//! The order and the choice of timelines, in archives with exact names and times.

use std::{fs, ops::RangeInclusive};

use prost::Message as _;
use tempfile::TempDir;

use super::choose;
use crate::archive::{
    Archive, ArchiveError, Target,
    format::{Object, Segment, system_time, timeline_name},
    origin::{Kind, Origin},
};

/// The random parts of two names, in both orders.
const SUFFIXES: [[u64; 2]; 2] = [[1, 2], [2, 1]];

struct Fixture {
    archive: Archive,
    dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        Self { archive: Archive::open(dir.path().to_str().unwrap(), None).unwrap(), dir }
    }

    /// Adds the timeline of a restored cluster, which is restorable during `millis`.
    async fn add(&self, name: &str, parent: Option<&str>, millis: RangeInclusive<u64>) {
        let mut origin = Origin::new(parent.map_or(Kind::File, |_| Kind::Archive), 1);
        origin.parent.extend(parent);
        let segment = |sequence, time| Segment {
            sequence,
            start: 1,
            time,
            revision: 1,
            ..Segment::default()
        };
        let first = segment(1, *millis.start());
        let mut snapshot = first.manifest();
        snapshot.parts = 1;
        let head = segment(2, *millis.end());
        for (object, content) in [
            (Object::Segment(1).name(name), first.encode_length_delimited_to_vec()),
            (Origin::object_name(name), origin.encode_to_vec()),
            (Object::Part(1, 0).name(name), Vec::new()),
            (Object::Manifest(1).name(name), snapshot.encode_to_vec()),
            (Object::Segment(2).name(name), head.encode_length_delimited_to_vec()),
        ] {
            let sealed = self.archive.seal(&object, [0; 32], &content);
            self.archive.create(&object, sealed).await.unwrap();
        }
    }

    /// The timeline that a time selects, or `None` if the caller must choose.
    async fn chosen_at(&self, millis: u64) -> Option<String> {
        let timelines = self.archive.timelines(None).await.unwrap();
        assert!(timelines.iter().all(|timeline| timeline.damage.is_empty()));
        match choose(timelines, Target::Time(system_time(millis))) {
            Err(ArchiveError::Timeline(_)) => None,
            result => Some(result.unwrap().name),
        }
    }
}

#[tokio::test]
async fn a_drill_that_began_in_the_same_second_is_not_chosen() {
    for suffixes in SUFFIXES {
        let [original, drill] = suffixes.map(|suffix| timeline_name(10_000, suffix));
        for parent in [Some(&*original), None] {
            let fixture = Fixture::new();
            fixture.add(&original, None, 10_100..=20_000).await;
            fixture.add(&drill, parent, 10_600..=30_000).await;
            assert_eq!(fixture.chosen_at(25_000).await, None);
        }
    }
}

#[tokio::test]
async fn a_successor_that_began_in_the_same_second_is_listed_last_and_chosen() {
    for suffixes in SUFFIXES {
        let [original, successor] = suffixes.map(|suffix| timeline_name(10_000, suffix));
        let fixture = Fixture::new();
        fixture.add(&original, None, 10_100..=10_500).await;
        fixture.add(&successor, None, 10_600..=30_000).await;
        let listed = fixture.archive.timelines(None).await.unwrap();
        assert_eq!(listed[1].name, successor);
        assert!(!listed[0].ran_beside(&listed[1]) && !listed[1].ran_beside(&listed[0]));
        assert_eq!(fixture.chosen_at(25_000).await, Some(successor));
    }
}

#[tokio::test]
async fn a_drill_whose_clock_was_behind_is_not_chosen() {
    let fixture = Fixture::new();
    let original = timeline_name(10_000, 1);
    fixture.add(&original, None, 10_000..=20_000).await;
    fixture.add(&timeline_name(5_000, 2), Some(&original), 5_000..=30_000).await;
    assert_eq!(fixture.chosen_at(25_000).await, None);
}

#[tokio::test]
async fn a_drill_is_not_chosen_after_its_first_snapshots_have_expired() {
    let fixture = Fixture::new();
    let original = timeline_name(10_000, 1);
    fixture.add(&original, None, 10_000..=20_000).await;
    fixture.add(&timeline_name(15_000, 2), Some(&original), 22_000..=30_000).await;
    assert_eq!(fixture.chosen_at(25_000).await, None);
}

#[tokio::test]
async fn a_successor_is_chosen_after_its_first_snapshots_have_expired() {
    // It began in the second of the original's last upload, or before its clock was set.
    for created in [20_600, 0] {
        let fixture = Fixture::new();
        let original = timeline_name(10_000, 1);
        let successor = timeline_name(created, 2);
        fixture.add(&original, None, 10_000..=20_500).await;
        fixture.add(&successor, Some(&original), 22_000..=30_000).await;
        assert_eq!(fixture.chosen_at(25_000).await, Some(successor));
    }
}

#[tokio::test]
async fn an_original_that_outlasts_a_drill_is_chosen() {
    for suffixes in SUFFIXES {
        let [original, drill] = suffixes.map(|suffix| timeline_name(10_000, suffix));
        let fixture = Fixture::new();
        // Its first snapshot has expired, so only the drill's origin tells which began first.
        fixture.add(&original, None, 15_000..=30_000).await;
        fixture.add(&drill, Some(&original), 10_600..=20_000).await;
        assert_eq!(fixture.chosen_at(25_000).await, Some(original));
    }
}

#[tokio::test]
async fn directories_without_objects_are_not_a_timeline() {
    let fixture = Fixture::new();
    let deleted = timeline_name(5_000, 1);
    fs::create_dir_all(fixture.dir.path().join(&deleted).join("changes")).unwrap();
    for name in [None, Some(&*deleted)] {
        let error = fixture.archive.timelines(name).await.unwrap_err();
        assert!(matches!(error, ArchiveError::Empty), "{error}");
    }

    let current = timeline_name(10_000, 2);
    fixture.add(&current, None, 10_000..=20_000).await;
    let listed = fixture.archive.timelines(None).await.unwrap();
    assert_eq!(choose(listed, Target::Latest).unwrap().name, current);
    for name in [&*deleted, "unknown"] {
        let error = fixture.archive.timelines(Some(name)).await.unwrap_err();
        assert!(
            matches!(&error, ArchiveError::Timeline(names) if *names == [&*current]),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_time_before_the_first_upload_is_not_just_called_expired() {
    let fixture = Fixture::new();
    fixture.add(&timeline_name(10_000, 1), None, 10_000..=20_000).await;
    let listed = fixture.archive.timelines(None).await.unwrap();
    let error = listed[0].unavailable(Target::Time(system_time(5_000))).to_string();
    assert!(error.contains("before the start of the archive"), "{error}");
}
