//! Random runs are saved, replayed, minimized and traced.

use std::{cell::RefCell, rc::Rc};

use kontiki_sim::{
    JsonTrace, Listeners,
    groups::{self, Scenario},
};

/// Only the two kills matter: they leave group 1 without a quorum.
const NO_QUORUM: &str = "kontiki groups scenario 1
set focus 9
set fault-micros 2000000
set memory-budget 1000000
set queue-bytes 1000000
set snapshot-after-bytes 100000
set busy-rate 500
at 500000 latency 20
at 900000 stall 3 200
steady 0 kill 1
steady 100000 duplicates 5
steady 200000 kill 2
steady 21000000 heal
";

/// An operator's move is still running when the load chooses a replica to move.
const LATE_MOVE: &str = "kontiki groups scenario 1
set seed 2701042207233
set focus 1
set hosts 5
set groups 2
set fault-micros 8000000
set steady-micros 4000000
set clients 1
set operators 3
set batch-clients 3
set command-bytes 141
set quiet-bytes 778
set snapshot-after-bytes 14778
set keep-bytes 1740
set slow-follower-bytes 5554
set purge-entries 5
set log-bytes-max 7059678
set memory-budget 468060
set cache-bytes 10
set queue-bytes 3350935
set apply-threads 7
at 5168000 corrupt 4 812906322
at 7679000 pause 2 2296
steady 684000 move 1 9
";

/// Two moves of one group have the same target, so only one of them can succeed.
const SIMULTANEOUS_MOVES: &str = "kontiki groups scenario 1
set seed 3562
set focus 2
set hosts 4
set groups 3
set fault-micros 1000000
set steady-micros 2000000
set command-bytes 161
set quiet-bytes 2000
set snapshot-after-bytes 84358
set keep-bytes 97
set slow-follower-bytes 362722
set purge-entries 2
set log-bytes-max 16777216
set memory-budget 6569451
set cache-bytes 130188
set queue-bytes 15211
set apply-threads 4
set lease-reads 1
set exit-evidence 1
steady 845000 move 2 3
steady 845000 move 2 4
";

/// A replica moves on slow disks, and the log is purged while the first snapshot is written.
const STALE_SNAPSHOT: &str = "kontiki groups scenario 1
set seed 1481
set focus 2
set hosts 4
set groups 1
set fault-micros 1000000
set steady-micros 4000000
set clients 5
set operators 2
set command-bytes 165
set busy-rate 0
set quiet-bytes 1669
set snapshot-after-bytes 214514
set keep-bytes 7
set slow-follower-bytes 7202
set purge-entries 1
set log-bytes-max 16777216
set memory-budget 248561
set cache-bytes 30
set queue-bytes 67108864
set link-bandwidth 0
set disk-bandwidth 330000
set disk-capacity 0
set disk-quirks 0
set apply-threads 4
set job-micros 0
set slow-apply-micros 0
set snapshot-bytes 334226
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 0
";

/// A witness needs the first entry after the leader has purged it.
const PURGED_FIRST_ENTRY: &str = "kontiki groups scenario 1
set seed 402
set focus 11
set hosts 5
set groups 11
set fault-micros 12000000
set steady-micros 6000000
set clients 2
set operators 2
set command-bytes 1323
set busy-rate 0
set quiet-bytes 474
set snapshot-after-bytes 5403901
set keep-bytes 1632
set slow-follower-bytes 13052
set purge-entries 44
set log-bytes-max 281389
set memory-budget 66474
set cache-bytes 353
set queue-bytes 6052664
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 0
set disk-quirks 0
set apply-threads 2
set job-micros 0
set slow-apply-micros 0
set snapshot-bytes 0
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 21352
set exit-evidence 0
set witness-percent 62
at 865000 hang-disk 5
at 3347000 disk-full 3 16384
at 3942000 disk-full 1 1
";

/// The log of one data node stalls until shortly before the other one fails.
const LATE_STALL: &str = "kontiki groups scenario 1
set seed 716
set focus 18
set hosts 5
set groups 11
set fault-micros 25000000
set steady-micros 6000000
set clients 5
set operators 2
set command-bytes 81
set busy-rate 0
set quiet-bytes 344
set snapshot-after-bytes 16777216
set keep-bytes 1
set slow-follower-bytes 56089
set purge-entries 32
set log-bytes-max 210841
set memory-budget 18191
set cache-bytes 336070
set queue-bytes 3955499
set link-bandwidth 150000
set disk-bandwidth 0
set disk-capacity 0
set disk-quirks 0
set apply-threads 7
set job-micros 0
set slow-apply-micros 0
set snapshot-bytes 0
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 0
set exit-evidence 1
set witness-percent 43
at 605000 crash 3
at 714000 duplicates 20
at 13654000 stall 3 8227
at 19300000 start 23
at 24928000 stall 3 11400
steady 1049000 deafen 1 31
";

/// All hosts restart three times on full disks, and each election writes a no-op entry.
const NO_OPS_IN_THE_RESERVE: &str = "kontiki groups scenario 1
set seed 2701041303351
set focus 7
set hosts 3
set groups 12
set fault-micros 4000000
set steady-micros 2000000
set clients 5
set operators 2
set batch-clients 0
set command-bytes 14
set busy-rate 39878
set quiet-bytes 2000
set snapshot-after-bytes 16777216
set keep-bytes 1
set slow-follower-bytes 103964
set purge-entries 3
set log-bytes-max 16777216
set memory-budget 3738417
set cache-bytes 6
set queue-bytes 1759809
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 0
set disk-quirks 0
set apply-threads 4
set job-micros 0
set slow-apply-micros 119605
set snapshot-bytes 7623
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 0
set exit-evidence 1
set witness-percent 83
at 3548000 slow-jobs 894
steady 89064 false-exit 1 5
steady 221096 false-exit 2 7
steady 951000 grow-snapshots 1048576
steady 951000 fill-disks 100
steady 1228750 false-exit 2 7
steady 1319240 false-exit 2 5
steady 1653694 false-exit 2 4
steady 2700000 fill-disks 1
steady 2700000 restart 1
steady 2700000 restart 2
steady 2700000 restart 3
steady 4264000 restart 1
steady 4264000 restart 2
steady 4264000 restart 3
steady 6951000 restart 1
steady 6951000 restart 2
steady 6951000 restart 3
steady 8000000 delete 7
";

/// The disks fill up while a paused host delays the creation of a group.
const LATE_CREATION: &str = "kontiki groups scenario 1
set seed 9000456
set focus 3
set hosts 5
set groups 3
set fault-micros 1000000
set steady-micros 9000000
set clients 3
set operators 2
set command-bytes 14
set busy-rate 0
set quiet-bytes 2000
set snapshot-after-bytes 5290238
set keep-bytes 829
set slow-follower-bytes 5234
set purge-entries 40
set log-bytes-max 16777216
set memory-budget 4810
set cache-bytes 242
set queue-bytes 15644
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 0
set disk-quirks 0
set apply-threads 5
set job-micros 0
set slow-apply-micros 0
set snapshot-bytes 0
set snapshot-micros 0
set lease-reads 0
set clock-drift-ppm 0
set exit-evidence 0
set witness-percent 100
at 628000 pause 5 2449
steady 52000 fill-disks 7
steady 5999000 delete 3
";

/// The only host with space is elected while large proposals are waiting.
const FULL_FOLLOWERS: &str = "kontiki groups scenario 1
set seed 9002856
set focus 1
set hosts 3
set groups 3
set fault-micros 1000000
set steady-micros 9000000
set clients 3
set operators 3
set command-bytes 42
set busy-rate 141579
set quiet-bytes 2000
set snapshot-after-bytes 16777216
set keep-bytes 4
set slow-follower-bytes 16777216
set purge-entries 4
set log-bytes-max 16777216
set memory-budget 466992
set cache-bytes 227816
set queue-bytes 23751379
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 1271874
set disk-quirks 0
set apply-threads 7
set job-micros 116
set slow-apply-micros 0
set snapshot-bytes 703
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 987
set exit-evidence 1
set witness-percent 0
at 46000 slow-links 3 40437
at 152000 disk-fails 1 3
at 217000 heal
at 238743 false-exit 2 3
at 435000 start 3
at 435000 cut 2 1
at 685000 heal
at 798000 crash 2
steady 1476000 fill-disks 1566
steady 1818000 overload 200000
steady 4528000 restart 1
steady 5648000 restart 2
steady 6145000 restart 3
steady 6496000 delete 1
";

/// The disks fill up while the segments are still small. The next one doubles the reserve.
const SMALL_SEGMENTS: &str = "kontiki groups scenario 1
set seed 9006018
set focus 1
set hosts 5
set groups 1
set fault-micros 3000000
set steady-micros 2000000
set clients 5
set operators 1
set command-bytes 6509
set busy-rate 0
set quiet-bytes 495
set snapshot-after-bytes 7359
set keep-bytes 14
set slow-follower-bytes 16777216
set purge-entries 1
set log-bytes-max 16777216
set memory-budget 63779
set cache-bytes 6
set queue-bytes 67108864
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 0
set disk-quirks 0
set apply-threads 8
set job-micros 0
set slow-apply-micros 0
set snapshot-bytes 0
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 100000
set exit-evidence 1
set witness-percent 0
at 937000 pause 5 3164
at 1069000 pause 4 1420
at 2844000 kill 1
at 2901175 false-exit 5 4
steady 489000 fill-disks 112
steady 1010000 overload 200000
steady 3375000 restart 1
";

/// The disk is briefly full when the entries of a blocked state machine begin to be held.
const BLOCKED_ON_A_SMALL_DISK: &str = "kontiki groups scenario 1
set seed 2701042701136
set focus 1
set hosts 3
set groups 4
set fault-micros 1000000
set steady-micros 9000000
set clients 0
set operators 0
set batch-clients 0
set command-bytes 2042
set busy-rate 139773
set quiet-bytes 2000
set snapshot-after-bytes 1769207
set keep-bytes 234
set slow-follower-bytes 16777216
set purge-entries 22
set log-bytes-max 16777216
set memory-budget 15581881
set cache-bytes 509750
set queue-bytes 193280
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 1050145
set disk-quirks 0
set apply-threads 6
set job-micros 0
set slow-apply-micros 0
set snapshot-bytes 100
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 0
set exit-evidence 1
set witness-percent 30
steady 215000 block 1 1
";

/// Nearly empty segments accumulate behind those of a blocked state machine.
const SPARSE_SEGMENTS: &str = "kontiki groups scenario 1
set seed 2701042702775
set focus 1
set hosts 4
set groups 3
set fault-micros 4000000
set steady-micros 9000000
set clients 2
set operators 1
set batch-clients 2
set command-bytes 1931
set busy-rate 157699
set quiet-bytes 2000
set snapshot-after-bytes 2423859
set keep-bytes 911
set slow-follower-bytes 3938
set purge-entries 5
set log-bytes-max 16777216
set memory-budget 3194042
set cache-bytes 16250
set queue-bytes 13209603
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 1190329
set disk-quirks 0
set apply-threads 3
set job-micros 15
set slow-apply-micros 0
set snapshot-bytes 3627
set snapshot-micros 0
set lease-reads 0
set clock-drift-ppm 0
set exit-evidence 1
set witness-percent 67
at 1830000 crash-all
at 3266000 start 9
at 3266000 loss 40
at 3454000 start 12
at 3454000 disk-full 3 18
at 3764000 start 6
at 3767000 loss 2
steady 482000 block 3 2
steady 2539536 false-exit 2 4
steady 8801343 false-exit 4 3
";

#[test]
fn a_larger_segment_does_not_take_the_space_of_accepted_entries() {
    groups::play(&SMALL_SEGMENTS.parse().unwrap()).unwrap();
}

/// One follower reports a full disk and commits the no-op entry before the other has replied.
const LATE_REPORT: &str = "kontiki groups scenario 1
set seed 77001492
set focus 1
set hosts 3
set groups 3
set fault-micros 2000000
set steady-micros 9000000
set clients 1
set operators 2
set command-bytes 366
set busy-rate 158219
set quiet-bytes 2000
set snapshot-after-bytes 2941728
set keep-bytes 1430
set slow-follower-bytes 6604
set purge-entries 36
set log-bytes-max 16777216
set memory-budget 3952783
set cache-bytes 869197
set queue-bytes 24784337
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 1198734
set disk-quirks 0
set apply-threads 5
set job-micros 0
set slow-apply-micros 106245
set snapshot-bytes 1028
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 1597
set exit-evidence 1
set witness-percent 0
at 102399 false-exit 3 4
at 184734 false-exit 3 1
at 423069 false-exit 2 2
at 627270 false-exit 1 7
at 1102154 false-exit 1 4
at 1156282 false-exit 3 4
at 1470801 false-exit 2 2
at 1785997 false-exit 1 2
at 1831042 false-exit 2 6
at 1943396 false-exit 3 2
steady 657000 fill-disks 29
steady 1566000 overload 200000
steady 3780000 restart 1
steady 4539000 restart 2
steady 4682000 restart 3
steady 5987000 delete 1
";

/// The leader has a large disk, and is elected by its only follower while proposals are waiting.
const FULL_VOTER: &str = "kontiki groups scenario 1
set seed 814
set focus 1
set hosts 3
set groups 3
set fault-micros 2000000
set steady-micros 9000000
set clients 4
set operators 1
set command-bytes 330
set busy-rate 158165
set quiet-bytes 2000
set snapshot-after-bytes 16777216
set keep-bytes 5
set slow-follower-bytes 799721
set purge-entries 3
set log-bytes-max 16777216
set memory-budget 78931
set cache-bytes 701615
set queue-bytes 7346
set link-bandwidth 0
set disk-bandwidth 0
set disk-capacity 0
set disk-quirks 0
set apply-threads 6
set job-micros 102
set slow-apply-micros 0
set snapshot-bytes 584
set snapshot-micros 0
set lease-reads 1
set clock-drift-ppm 0
set exit-evidence 0
set witness-percent 0
at 22369 false-exit 2 14
at 1214000 start 14
at 1214000 deafen 3 14
at 1359000 start 1
at 1359000 heal
steady 1222000 crash 1
steady 4222000 grow-snapshots 1048576
steady 5001000 fill-disk 3 64
steady 5587000 fill-disk 3 5804
steady 7075000 overload 200000
steady 19949000 restart 2
steady 20468000 restart 3
steady 21324000 delete 1
";

#[test]
fn a_new_leader_learns_of_a_full_disk_with_the_vote() {
    groups::play(&FULL_VOTER.parse().unwrap()).unwrap();
}

#[test]
fn a_new_leader_does_not_count_on_a_follower_that_has_not_replied() {
    groups::play(&LATE_REPORT.parse().unwrap()).unwrap();
}

#[test]
fn a_new_leader_does_not_overrun_its_full_followers() {
    groups::play(&FULL_FOLLOWERS.parse().unwrap()).unwrap();
}

#[test]
fn a_creation_on_full_disks_completes_once_there_is_space() {
    groups::play(&LATE_CREATION.parse().unwrap()).unwrap();
}

#[test]
fn a_witness_group_recovers_from_a_stall_before_the_next_failure() {
    groups::play(&LATE_STALL.parse().unwrap()).unwrap();
}

#[test]
fn a_witness_receives_a_purged_first_entry() {
    groups::play(&PURGED_FIRST_ENTRY.parse().unwrap()).unwrap();
}

#[test]
fn a_purge_does_not_remove_the_snapshot_that_a_new_replica_waits_for() {
    groups::play(&STALE_SNAPSHOT.parse().unwrap()).unwrap();
}

#[test]
fn the_no_op_entries_of_other_groups_leave_space_for_a_deletion() {
    groups::play(&NO_OPS_IN_THE_RESERVE.parse().unwrap()).unwrap();
}

#[test]
fn the_load_starts_only_one_of_two_simultaneous_moves() {
    groups::play(&SIMULTANEOUS_MOVES.parse().unwrap()).unwrap();
}

#[test]
fn a_scenario_round_trips_through_text() {
    for scenario in (1..200).map(groups::draw) {
        assert_eq!(scenario.to_string().parse(), Ok(scenario));
    }
    for line in ["set hosts 0", "set colour 1", "at 5 crash", "at 5 crash 1 2", "later 5 heal"] {
        let error = format!("kontiki groups scenario 1\n{line}").parse::<Scenario>().unwrap_err();
        assert_eq!((error.line, error.text.as_str()), (2, line));
    }
    assert!("kontiki scenario 1".parse::<Scenario>().is_err());
}

#[test]
fn a_failing_run_is_minimized_and_traced() {
    let scenario: Scenario = NO_QUORUM.parse().unwrap();
    let mut fails = |it: &Scenario| {
        let failure = groups::play(it).err()?;
        Some((failure.at, failure.what))
    };
    let shrunk = groups::shrink(&scenario, 40, &mut fails).unwrap();
    assert!(shrunk.what.starts_with("guarantee C"), "{}", shrunk.what);
    let text = shrunk.scenario.to_string();
    assert!(text.contains("set focus 1\n") && text.contains("kill 1") && text.contains("kill 2"));
    assert!(shrunk.scenario.step_count() <= 3, "{text}");

    let file = tempfile::NamedTempFile::new().unwrap();
    let mut listeners = Listeners::default();
    listeners.add(Rc::new(RefCell::new(JsonTrace::new(file.reopen().unwrap()))));
    let failure = groups::play_traced(&shrunk.scenario, ("test", ""), &listeners).unwrap_err();
    assert_eq!(failure.what, shrunk.what);
    let trace = std::fs::read_to_string(file.path()).unwrap();
    for event in
        ["open", "role", "send", "receive", "write", "durable", "commit", "kill", "failure"]
    {
        assert!(trace.contains(&format!("\"event\":\"{event}\"")), "no {event} event");
    }
}

#[test]
fn the_load_does_not_move_a_replica_that_is_leaving() {
    groups::play(&LATE_MOVE.parse().unwrap()).unwrap();
}

#[test]
fn a_blocked_state_machine_does_not_keep_a_small_disk_full() {
    for scenario in [BLOCKED_ON_A_SMALL_DISK, SPARSE_SEGMENTS] {
        groups::play(&scenario.parse().unwrap()).unwrap();
    }
}
