//! Forces a single-member cluster from one server's log after the loss of quorum.

use std::{path::Path, sync::Arc};

use kontiki_disk::Disk;
use kontiki_disk::sim::{Fault, SimDisk};
use kontiki_log::{
    ForceReport, ForceRequest, Identity, IdentityRequest, KnownPeers, Log, LogError, LogOptions,
    OnDamage, Opened, force_single_member, force_single_member_with,
};
use kontiki_raft::{Bytes, EntryId, Index, NodeId, StoreId, Term};

use super::{
    model::{DIR, options, request},
    writes::{batch, command, committed},
};

const NEW: u64 = 0xC2;

/// Creates a log with six entries, four of them known to be committed, and one known peer.
fn surviving_node() -> SimDisk {
    let disk = SimDisk::with_seed(2);
    let (mut log, _) = open(&disk, 0xC1).expect("no fault is injected");
    log.write(vec![committed(3, 4, (1..=6).map(|index| command(index, 3, 100)))])
        .expect("no fault is injected");
    log.sync().expect("no fault is injected");
    let mut peers =
        KnownPeers::open(Arc::new(disk.clone()), Path::new(DIR)).expect("no fault is injected");
    peers.get_or_record(NodeId(2), StoreId(22)).expect("no fault is injected");
    drop(log);
    disk.kill();
    disk
}

fn open(disk: &SimDisk, cluster: u64) -> Result<(Log, Opened), LogError> {
    let request = IdentityRequest { cluster, ..request() };
    Log::open(Arc::new(disk.clone()), Path::new(DIR), &request, options())
}

fn force(disk: &SimDisk, accept_loss: bool) -> Result<ForceReport, LogError> {
    force_after(disk, accept_loss, None)
}

fn force_after(
    disk: &SimDisk,
    accept_loss: bool,
    applied: Option<EntryId>,
) -> Result<ForceReport, LogError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let log = options();
    let request = ForceRequest { cluster: NEW, address: None, accept_loss, applied, log };
    force_single_member(&disk, Path::new(DIR), &request)
}

fn is_alone(opened: &Opened) -> bool {
    let (at, membership) =
        opened.recovered.memberships.last().expect("a log always has a membership");
    let is_alone = membership.voters().eq([NodeId(1)]) && !membership.is_joint();
    assert!(!is_alone || *at == opened.recovered.last);
    is_alone
}

#[test]
fn forcing_creates_a_single_member_cluster() {
    let disk = surviving_node();
    let report = force(&disk, false).unwrap();
    assert_eq!((report.last, report.commit), (EntryId::new(6, 3), Index(4)));
    assert_eq!((report.declared_committed, report.damaged.clone()), (2, None));
    assert_eq!(
        (report.left_behind.clone(), report.membership),
        (vec![NodeId(2)], EntryId::new(7, 4))
    );
    let text = report.to_string();
    assert!(text.contains("2 later entries are now committed"), "{text}");
    assert!(text.contains("committed after 6@3 are lost"), "{text}");

    disk.crash(1);
    assert!(matches!(open(&disk, 0xC1), Err(LogError::WrongIdentity { .. })));
    let (log, opened) = open(&disk, NEW).unwrap();
    assert!(is_alone(&opened));
    let state = opened.recovered.hard_state;
    assert_eq!((state.term, state.voted_for), (Term(4), Some(NodeId(1))));
    assert_eq!(state.commit, Index(7));
    assert_eq!(opened.recovered.memberships.last().unwrap().1.next_id, NodeId(3));
    assert_eq!(opened.identity.store, StoreId(0x5701));
    let peers = KnownPeers::open(Arc::new(disk.clone()), Path::new(DIR)).unwrap();
    assert_eq!(peers.store(NodeId(2)), None, "n2 may come back with an empty directory");
    assert!(matches!(force(&disk, false), Err(LogError::Locked { .. })), "the log is open");
    drop(log);
    assert!(matches!(force(&SimDisk::new(), false), Err(LogError::NoIdentity { .. })));
}

#[test]
fn no_crash_separates_the_new_membership_from_its_command() {
    for halt_after in 0.. {
        let disk = surviving_node();
        disk.halt_after(disk.ops() + halt_after);
        let request = ForceRequest {
            cluster: NEW,
            address: None,
            accept_loss: false,
            applied: None,
            log: options(),
        };
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let command = Some(Bytes::from_static(b"bump"));
        let result =
            force_single_member_with(&shared, Path::new(DIR), &request, &Bytes::clone, command);
        disk.crash(halt_after);
        let (_, Opened { recovered, .. }) =
            open(&disk, NEW).or_else(|_| open(&disk, 0xC1)).unwrap();
        let is_forced = recovered.memberships.last().unwrap().1.is_lone_voter(NodeId(1));
        let expected = if is_forced { (Index(8), Index(8)) } else { (Index(6), Index(4)) };
        assert_eq!((recovered.last.index, recovered.hard_state.commit), expected, "{halt_after}");
        if result.is_ok() {
            assert!(is_forced);
            return;
        }
    }
}

/// A persistent state machine that is ahead of the log takes precedence over it.
#[test]
fn a_log_behind_the_state_machine_restarts_after_the_applied_entry() {
    let disk = surviving_node();
    let within = EntryId::new(5, 3);
    let report = force_after(&disk, false, Some(within)).unwrap();
    assert_eq!((report.begins_after, report.membership), (None, EntryId::new(7, 4)));

    let disk = surviving_node();
    let beyond = EntryId::new(20, 8);
    let report = force_after(&disk, false, Some(beyond)).unwrap();
    assert_eq!((report.last, report.begins_after), (EntryId::new(6, 3), Some(beyond)));
    assert_eq!(report.membership, EntryId::new(21, 9));
    assert!(report.to_string().contains("up to 20@8 is intact"), "{report}");
    disk.crash(1);
    let (_, opened) = open(&disk, NEW).unwrap();
    assert!(is_alone(&opened));
    assert_eq!(opened.recovered.log_start, beyond);
    assert_eq!(opened.recovered.last, report.membership);
}

/// An interruption never leaves a single-member cluster with the old cluster ID, and the operation
/// can be repeated.
#[test]
fn forcing_can_be_retried_after_any_interruption() {
    let disk = surviving_node();
    let first = disk.ops();
    force(&disk, false).unwrap();
    let ops = first..disk.ops();
    let check = |disk: &SimDisk, what: &str| {
        let cluster = Identity::of_dir(disk, Path::new(DIR)).unwrap().unwrap().cluster;
        let (log, opened) = open(disk, cluster).unwrap();
        assert!(cluster == NEW || !is_alone(&opened), "{what}");
        assert!(EntryId::new(6, 3).index <= opened.recovered.last.index, "{what}");
        drop(log);
        let report = force(disk, false).unwrap();
        assert_eq!(report.new_cluster, NEW, "{what}");
        disk.crash(9);
        let (_, opened) = open(disk, NEW).unwrap();
        assert!(is_alone(&opened), "{what}");
    };
    for op in ops {
        for seed in 0..6 {
            let disk = surviving_node();
            disk.halt_after(op);
            assert!(force(&disk, false).is_err());
            disk.crash(seed);
            check(&disk, &format!("crash {seed} after operation {op}"));
        }
        for fault in [Fault::Io, Fault::NoSpace] {
            let disk = surviving_node();
            disk.fail_at(op + 1, fault);
            drop(force(&disk, false));
            disk.kill();
            check(&disk, &format!("{fault:?} at operation {}", op + 1));
        }
    }
}

/// The segment directory is empty, and the state machine has applied everything.
#[test]
fn a_missing_log_is_replaced_if_the_state_machine_survives() {
    let lost = || {
        let disk = surviving_node();
        disk.lose(&Path::new(DIR).join("wal/0000000000000001.wal"));
        disk
    };
    let applied = Some(EntryId::new(20, 8));
    let disk = lost();
    assert!(matches!(force_after(&disk, false, applied), Err(LogError::Damaged { .. })));
    for nothing in [None, Some(EntryId::ZERO)] {
        assert!(matches!(force_after(&disk, true, nothing), Err(LogError::Damaged { .. })));
    }
    let disk = lost();
    let first = disk.ops();
    let report = force_after(&disk, true, applied).unwrap();
    assert_eq!((report.begins_after, report.membership), (applied, EntryId::new(21, 9)));
    assert_eq!(report.damaged, None, "all lost entries were applied");
    let last = disk.ops();
    disk.crash(1);
    let (_, opened) = open(&disk, NEW).unwrap();
    assert!(is_alone(&opened) && opened.recovered.damaged.is_none());

    for op in first..last {
        let disk = lost();
        disk.halt_after(op);
        drop(force_after(&disk, true, applied)); // the last operation is only cleanup
        disk.crash(op);
        let cluster = Identity::of_dir(&disk, Path::new(DIR)).unwrap().unwrap().cluster;
        if let Ok((_, opened)) = open(&disk, cluster) {
            let is_marker_cleared = opened.recovered.damaged.is_none();
            assert!(
                !is_marker_cleared || is_alone(&opened),
                "the node could vote twice: operation {op}"
            );
        }
        force_after(&disk, true, applied).unwrap();
        let (_, opened) = open(&disk, NEW).unwrap();
        assert!(is_alone(&opened), "operation {op}");
    }
}

/// A log with gaps must not become authoritative by accident.
#[test]
fn a_corrupt_log_is_rejected_unless_the_loss_is_accepted() {
    let disk = surviving_node();
    let segment = Path::new(DIR).join("wal/0000000000000001.wal");
    let (mut log, _) = open(&disk, 0xC1).unwrap();
    log.write(vec![batch([command(7, 3, 100)])]).unwrap();
    log.sync().unwrap();
    drop(log);
    let used = disk.content(&segment).iter().rposition(|&byte| byte != 0).unwrap() as u64;
    disk.flip_bit(&segment, (used - 90) * 8);
    assert!(matches!(force(&disk, false), Err(LogError::Damaged { .. })));
    assert_eq!(Identity::of_dir(&disk, Path::new(DIR)).unwrap().unwrap().cluster, 0xC1);

    let report = force(&disk, true).unwrap();
    assert_eq!(report.damaged, Some(Index(7)..=Index(7)));
    assert_eq!(report.membership, EntryId::new(7, 4));
    assert!(report.to_string().contains("Entries 7 to 7 were corrupt"), "{report}");
    disk.crash(0);
    let (_, opened) = open(&disk, NEW).unwrap();
    assert_eq!(opened.recovered.damaged, None, "no peer can resynchronize it");
    assert!(is_alone(&opened));
}

/// Creates a log that lost entry 7, and has received entries 7 to 10 of term 4 in its place. The
/// repair is incomplete, so those may never have been committed.
fn partly_repaired_node() -> SimDisk {
    let disk = surviving_node();
    let segment = Path::new(DIR).join("wal/0000000000000001.wal");
    let (mut log, _) = open(&disk, 0xC1).expect("no fault is injected");
    log.write(vec![batch([command(7, 3, 100)])]).expect("no fault is injected");
    log.sync().expect("no fault is injected");
    drop(log);
    let used = disk.content(&segment).iter().rposition(|&byte| byte != 0);
    disk.flip_bit(&segment, (used.expect("the segment has entries") as u64 - 90) * 8);
    let options = LogOptions { on_damage: OnDamage::SetAside, ..options() };
    let opened = Log::open(Arc::new(disk.clone()), Path::new(DIR), &request(), options);
    let (mut log, _) = opened.expect("the corruption is quarantined");
    log.write(vec![committed(4, 4, (7..=10).map(|index| command(index, 4, 100)))])
        .expect("no fault is injected");
    log.sync().expect("no fault is injected");
    drop(log);
    disk.kill();
    disk
}

/// Entries 9 and 10 would be applied to a state that they do not follow, and new members would
/// replay other entries than the survivor has applied.
#[test]
fn a_partly_repaired_log_that_contradicts_the_state_machine_is_discarded() {
    let disk = partly_repaired_node();
    let applied = EntryId::new(8, 5);
    let report = force_after(&disk, true, Some(applied)).unwrap();
    assert_eq!((report.begins_after, report.membership), (Some(applied), EntryId::new(9, 6)));
    assert_eq!(report.declared_committed, 0);
    let text = report.to_string();
    assert!(text.contains("committed after 8@5 are lost"), "{text}");
    assert!(text.contains("Entries 9 to 10 were discarded"), "{text}");
    disk.crash(1);
    let (_, opened) = open(&disk, NEW).unwrap();
    assert!(is_alone(&opened) && opened.recovered.damaged.is_none());
    assert_eq!(opened.recovered.log_start, applied);
}

#[test]
fn a_partly_repaired_log_that_contains_the_applied_entry_is_kept() {
    let disk = partly_repaired_node();
    let report = force_after(&disk, true, Some(EntryId::new(8, 4))).unwrap();
    assert_eq!((report.begins_after, report.membership), (None, EntryId::new(11, 5)));
}

#[test]
fn discarding_a_partly_repaired_log_can_be_retried_after_any_interruption() {
    let applied = EntryId::new(8, 5);
    let disk = partly_repaired_node();
    let first = disk.ops();
    force_after(&disk, true, Some(applied)).unwrap();
    for op in first..disk.ops() {
        let disk = partly_repaired_node();
        disk.halt_after(op);
        drop(force_after(&disk, true, Some(applied))); // the last operation is only cleanup
        disk.crash(op);
        force_after(&disk, true, Some(applied)).unwrap();
        let (_, opened) = open(&disk, NEW).unwrap();
        assert!(is_alone(&opened), "operation {op}");
        assert_eq!(opened.recovered.log_start, applied, "operation {op}");
    }
}
