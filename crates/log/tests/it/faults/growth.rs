//! Power failures and full disks at every point of the growth of the segments.

use std::{path::Path, sync::Arc};

use kontiki_disk::sim::SimDisk;
use kontiki_log::{Log, LogError, LogOptions};
use kontiki_raft::{HardState, NodeId, Term};

use super::{
    model::{DIR, Expected, Model, options, request},
    writes::{batch, command, committed, reset},
};

const SEGMENT_BYTES: usize = 64 << 10;

/// Entry sizes. The segments grow step by step, until one entry outgrows both spares.
const ENTRIES: [usize; 9] = [2000, 2000, 2000, 2000, 7000, 7000, 40_000, 30_000, 30_000];

/// Opens a log whose segments grow from 8 KiB to 64 KiB. Corruption fails the test.
fn open(disk: &SimDisk) -> (Log, Model) {
    let options = LogOptions { segment_bytes: SEGMENT_BYTES as u64, spares: 2, ..options() };
    let (log, opened) = Log::open(Arc::new(disk.clone()), Path::new(DIR), &request(), options)
        .expect("the log is intact");
    let model = Model::observe(&log, &opened);
    (log, model)
}

fn fresh() -> (SimDisk, Log, Expected) {
    let disk = SimDisk::with_seed(1);
    let (log, model) = open(&disk);
    (disk, log, Expected::new(model))
}

/// Appends the entries that the log does not have yet. Preallocation may find the disk full.
fn work(log: &mut Log, expected: &mut Expected) -> Result<(), LogError> {
    let last = log.last().index.get();
    for (index, len) in (1..).zip(ENTRIES).filter(|&(index, _)| last < index) {
        while log.spares().fill().unwrap_or(false) {}
        let batches = vec![batch([command(index, 1, len)])];
        expected.write(&batches);
        log.write(batches)?;
        log.sync()?;
        expected.synced();
    }
    Ok(())
}

fn assert_grows_to_the_configured_size(disk: &SimDisk, mut log: Log, model: Model) {
    work(&mut log, &mut Expected::new(model)).expect("the disk works");
    while log.spares().fill().expect("the disk works") {}
    let is_spare =
        |path: &Path| path.to_string_lossy().contains("spare-") && !path.ends_with("spare-end");
    let spares = disk.files().into_iter().filter(|path| is_spare(path));
    let sizes: Vec<_> = spares.map(|path| disk.content(&path).len()).collect();
    assert_eq!(sizes, [SEGMENT_BYTES; 2]);
}

#[test]
fn the_log_recovers_from_a_crash_at_any_point_of_growth() {
    let (disk, mut log, mut expected) = fresh();
    let first = disk.ops();
    assert!(disk.used() < 9 << 10, "the log starts small");
    work(&mut log, &mut expected).unwrap();
    for op in first..=disk.ops() {
        let (disk, mut log, mut expected) = fresh();
        disk.halt_after(op);
        drop(work(&mut log, &mut expected));
        for seed in 0..3 {
            let crashed = disk.fork();
            crashed.crash(seed);
            let (log, found) = open(&crashed);
            assert!(expected.allows(&found), "crash {seed} after {op}\n{expected}\n{found}");
            assert_grows_to_the_configured_size(&crashed, log, found);
        }
    }
}

#[test]
fn votes_and_purges_succeed_wherever_a_full_disk_stops_growth() {
    let mut purges = 0;
    for capacity in (0..160 << 10).step_by(2 << 10) {
        let (disk, mut log, mut expected) = fresh();
        disk.set_capacity(disk.used() + capacity);
        let Err(error) = work(&mut log, &mut expected) else { continue };
        assert!(matches!(error, LogError::NoSpace { .. }), "{capacity}: {error}");
        let vote = HardState { term: Term(2), voted_for: Some(NodeId(2)), ..HardState::default() };
        log.write_hard_state(vote).unwrap_or_else(|error| panic!("{capacity}: {error}"));
        let (last, used) = (log.last(), disk.used());
        log.purge(last).unwrap_or_else(|error| panic!("{capacity}: {error}"));
        purges += u32::from(disk.used() < used);
        drop(log);
        disk.crash(capacity);
        disk.set_capacity(u64::MAX);
        let (log, found) = open(&disk);
        assert_eq!((found.hard_state, found.last()), (vote, last), "{capacity}");
        assert_grows_to_the_configured_size(&disk, log, found);
    }
    assert!(0 < purges, "no purge freed space");
}

/// A snapshot or another program takes the space that the log has freed.
#[test]
fn purges_and_resets_leave_space_for_an_election() {
    for (bytes, is_reset) in (0..800).step_by(32).flat_map(|it| [(it, false), (it, true)]) {
        let disk = SimDisk::new();
        let options = LogOptions { segment_bytes: 5 << 10, spares: 0, ..options() };
        let (mut log, _) =
            Log::open(Arc::new(disk.clone()), Path::new(DIR), &request(), options).unwrap();
        for entry in [command(1, 1, 700), command(2, 1, bytes)] {
            log.write([committed(1, 0, [entry])]).unwrap();
        }
        if is_reset {
            log.write([reset(9, 1, [])]).unwrap();
        } else {
            log.purge(log.last()).unwrap();
        }
        log.sync().unwrap();
        disk.set_capacity(disk.used());
        for voted_for in [None, Some(NodeId(2))] {
            let vote = HardState { term: Term(2), voted_for, ..HardState::default() };
            log.write_hard_state(vote).unwrap_or_else(|it| panic!("{bytes}, {is_reset}: {it}"));
        }
    }
}
