//! The shared log against a model, with a power failure at every operation and corruption in every
//! sector.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_log::{
    Identity, IdentityRequest, Log, LogError, LogOptions,
    shared::{
        GroupId, GroupWrite, HostId, HostIdentity, PeerRecord, RegistryRecord, ReplicaSpec,
        ReplicaState, SharedLog, SharedOpened,
    },
};
use kontiki_raft::{
    Entry, EntryId, HardState, Index, Membership, NodeId, Payload, StoreId, Term, WriteBatch,
};
use kontiki_sim::{Dice, Draws, SimDisk, Stream};

pub(super) const IDENTITY: HostIdentity =
    HostIdentity { cluster: 7, host: HostId(1), store: StoreId(9) };
const GROUPS: u64 = 8;

fn options() -> LogOptions {
    LogOptions { segment_bytes: 64 << 10, spares: 1, seed: 3, ..LogOptions::default() }
}

pub(super) fn open(disk: &SimDisk) -> Result<(SharedLog, SharedOpened), LogError> {
    SharedLog::open(Arc::new(disk.clone()), Path::new("data"), IDENTITY, &options(), 1 << 30)
}

pub(super) fn spec(group: u64) -> ReplicaSpec {
    let genesis = Arc::new(Membership::of_voters([(NodeId(1), "1"), (NodeId(2), "2")]));
    ReplicaSpec { group: GroupId(group), node: NodeId(1), kind: "kind".into(), genesis }
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Replica {
    hard_state: HardState,
    start: EntryId,
    entries: Vec<Entry>,
}

impl Replica {
    fn last(&self) -> Index {
        Index(self.start.index.get() + self.entries.len() as u64)
    }

    /// Returns the replica, and whether it is corrupt.
    fn load(log: &mut SharedLog, group: GroupId) -> (Self, bool) {
        let (recovered, reader) = log.load(group).unwrap();
        let range = recovered.log_start.index.next()..=recovered.last.index;
        let entries =
            if range.is_empty() { Vec::new() } else { reader.read(range, usize::MAX).unwrap() };
        let replica =
            Self { hard_state: recovered.hard_state, start: recovered.log_start, entries };
        (replica, recovered.damaged.is_some())
    }
}

type Model = BTreeMap<GroupId, Replica>;

/// Random writes. Each command consists of its group's marker byte.
struct Script {
    log: SharedLog,
    draws: Draws,
    /// The state before and after the operation in progress.
    durable: Model,
    pending: Model,
}

impl Script {
    fn new(disk: &SimDisk, seed: u64) -> Self {
        let (mut log, _) = open(disk).unwrap();
        let specs: Vec<_> = (1..=GROUPS).map(spec).collect();
        log.prepare(&specs).unwrap();
        log.register(&specs.iter().cloned().map(RegistryRecord::Replica).collect::<Vec<_>>())
            .unwrap();
        let model: Model = specs.iter().map(|spec| (spec.group, Replica::default())).collect();
        let draws = Draws::new(Dice::new(seed), Stream::Scenario, 0);
        Self { log, draws, durable: model.clone(), pending: model }
    }

    fn write(&mut self, groups: &[u64], bytes_max: u64, purges: bool) -> Result<(), LogError> {
        let changes: Vec<_> =
            groups.iter().map(|&it| self.change(GroupId(it), bytes_max, purges)).collect();
        let writes: Vec<_> = changes
            .iter()
            .map(|(group, batch, purge)| GroupWrite {
                group: *group,
                batches: std::slice::from_ref(batch),
                lost: None,
                purge: *purge,
            })
            .collect();
        self.log.write(&writes)?;
        self.durable = self.pending.clone();
        Ok(())
    }

    fn change(
        &mut self,
        group: GroupId,
        bytes_max: u64,
        purges: bool,
    ) -> (GroupId, WriteBatch, Option<EntryId>) {
        let (replica, draws) = (self.pending.get_mut(&group).unwrap(), &mut self.draws);
        let committed =
            usize::try_from(replica.hard_state.commit.get() - replica.start.index.get()).unwrap();
        if replica.entries.is_empty() || draws.percent(30) {
            replica.hard_state.term = replica.hard_state.term.next();
            replica.hard_state.voted_for = Some(NodeId(draws.within(1..=2)));
            replica.entries.truncate(committed);
        }
        let purge = (purges && 0 < committed && draws.percent(50)).then(|| {
            replica.start = replica.entries.drain(..committed).next_back().unwrap().id;
            replica.start
        });
        let first = replica.entries.len();
        for _ in 0..draws.within(1..=2) {
            let id = EntryId { index: replica.last().next(), term: replica.hard_state.term };
            let command =
                vec![marker(group); usize::try_from(draws.log_uniform(16..=bytes_max)).unwrap()];
            replica.entries.push(Entry::new(id, Payload::Command(command.into())));
        }
        if draws.percent(60) {
            replica.hard_state.commit = replica.last().prev().max(replica.hard_state.commit);
        }
        let (hard_state, entries) = (Some(replica.hard_state), replica.entries[first..].to_vec());
        (group, WriteBatch { hard_state, entries, ..WriteBatch::default() }, purge)
    }

    fn some_groups(&mut self) -> Vec<u64> {
        let groups: BTreeSet<u64> =
            (0..self.draws.within(1..=3)).map(|_| self.draws.within(1..=GROUPS)).collect();
        groups.into_iter().collect()
    }

    /// Writes to all groups once, and then only to two, so that the others are copied forward.
    fn churn(&mut self) -> Result<(), LogError> {
        self.write(&[1, 2, 3, 4, 5, 6, 7, 8], 200, false)?;
        for _ in 0..60 {
            self.write(&[1, 2], 12_000, true)?;
            self.log.record_end()?;
            while self.log.collect(false, &mut Vec::new())? {}
        }
        Ok(())
    }

    /// Mixes groups that never purge, and are too large to be copied, with groups that do.
    fn pin_and_churn(&mut self, rounds: u64) -> Result<(), LogError> {
        for round in 0..rounds {
            self.write(&[1, 2], 24_000, true)?;
            if round < 30 {
                self.write(&[3, 4], 1_500, false)?;
            }
            // A single step lets the groups truncate and purge entries that are being rewritten.
            for _ in 0..if round % 4 == 0 { 100 } else { 1 } {
                self.log.collect(false, &mut Vec::new())?;
            }
        }
        Ok(())
    }
}

fn marker(group: GroupId) -> u8 {
    0xC0 + u8::try_from(group.0).unwrap()
}

fn segments(disk: &SimDisk) -> Vec<PathBuf> {
    disk.files().into_iter().filter(|path| path.extension().is_some_and(|it| it == "wal")).collect()
}

/// Returns the corrupt groups, after checking that the others are intact and that the corrupt ones
/// have kept only entries of their latest log.
fn check_recovery(disk: &SimDisk, model: &Model, context: &str) -> BTreeSet<GroupId> {
    let (mut log, _) = open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    let mut damaged = BTreeSet::new();
    for (&group, expected) in model {
        let (found, is_damaged) = Replica::load(&mut log, group);
        if is_damaged {
            damaged.insert(group);
            let is_current = |entry: &Entry| {
                entry.id.index <= expected.start.index || expected.entries.contains(entry)
            };
            assert!(
                found.entries.iter().all(is_current),
                "{context}: {group} has a replaced entry"
            );
        } else {
            assert!(found == *expected, "{context}: {group} differs but is not marked corrupt");
        }
    }
    damaged
}

#[test]
fn a_power_failure_at_any_operation_loses_nothing_while_segments_are_collected() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 1);
    let before = disk.ops();
    script.churn().unwrap();
    assert!(!segments(&disk)[0].ends_with("0000000000000001.wal"), "nothing was collected");
    for operations in before..disk.ops() {
        let disk = SimDisk::new();
        let mut script = Script::new(&disk, 1);
        disk.halt_after(operations);
        script.churn().unwrap_err();
        disk.crash(operations);
        let (mut log, opened) = open(&disk).unwrap();
        assert_eq!(opened.damaged, [], "after operation {operations}: {:?}", opened.corruption);
        let found: Model =
            script.durable.keys().map(|&it| (it, Replica::load(&mut log, it).0)).collect();
        assert!(found == script.durable || found == script.pending, "after operation {operations}");
    }
}

/// The segments that were replaced with a copy of their live entries. Only their headers have a
/// previous frame number whose highest byte is set.
fn rewritten(disk: &SimDisk) -> Vec<PathBuf> {
    segments(disk).into_iter().filter(|path| disk.content(path)[39] != 0).collect()
}

#[test]
fn the_size_and_number_of_segments_stay_bounded_when_groups_never_purge() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 5);
    for _ in 0..2 {
        script.pin_and_churn(400).unwrap();
        let (usage, count) = (script.log.usage(), segments(&disk).len());
        assert!(usage.segment_bytes <= 2 * usage.live_bytes + (384 << 10), "{usage:?}");
        assert!(count <= 32, "{count} segments");
        for (&group, expected) in &script.durable {
            assert!(Replica::load(&mut script.log, group) == (expected.clone(), false), "{group}");
        }
        let copy = disk.fork();
        copy.crash(1);
        assert_eq!(check_recovery(&copy, &script.durable, "restart"), BTreeSet::new());
    }
}

#[test]
fn a_power_failure_at_any_operation_loses_nothing_while_segments_are_rewritten() {
    const ROUNDS: u64 = 42;
    let [before, after] = [30, ROUNDS].map(|rounds| {
        let disk = SimDisk::new();
        Script::new(&disk, 6).pin_and_churn(rounds).unwrap();
        disk
    });
    assert_ne!(rewritten(&before), rewritten(&after));
    for operations in before.ops()..after.ops() {
        let disk = SimDisk::new();
        let mut script = Script::new(&disk, 6);
        disk.halt_after(operations);
        drop(script.pin_and_churn(ROUNDS));
        disk.crash(operations);
        let (mut log, opened) = open(&disk).unwrap();
        assert!(opened.corruption.is_empty(), "after {operations}: {:?}", opened.corruption);
        let found: Model =
            script.durable.keys().map(|&it| (it, Replica::load(&mut log, it).0)).collect();
        assert!(found == script.durable || found == script.pending, "after operation {operations}");
    }
}

#[test]
fn corruption_or_loss_of_a_rewritten_segment_is_detected() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 7);
    script.pin_and_churn(60).unwrap();
    script.log.repeat_manifests().unwrap();
    disk.kill();
    let mut damaged = BTreeSet::new();
    for path in rewritten(&disk) {
        let len = disk.content(&path).len() as u64;
        for start in (0..len).step_by(1024) {
            let (corrupt, truncated) = (disk.fork(), disk.fork());
            corrupt.make_unreadable(&path, start..len.min(start + 512));
            truncated.cut(&path, start);
            for disk in [corrupt, truncated] {
                let context = format!("{} at {start}", path.display());
                damaged.extend(check_recovery(&disk, &script.durable, &context));
            }
        }
        let missing = disk.fork();
        missing.lose(&path);
        check_recovery(&missing, &script.durable, &path.display().to_string());
    }
    assert!(damaged.contains(&GroupId(3)) && !damaged.contains(&GroupId(8)), "{damaged:?}");
}

/// A log of several segments with frames of all sizes.
fn filled() -> (SimDisk, Model) {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 2);
    script.write(&[1, 2, 3, 4, 5, 6, 7, 8], 16, false).unwrap();
    for round in 0..90 {
        let groups = script.some_groups();
        script.write(&groups, if round % 10 == 0 { 3_000 } else { 40 }, false).unwrap();
    }
    script.log.repeat_manifests().unwrap();
    disk.kill();
    assert!(3 <= segments(&disk).len());
    (disk, script.durable)
}

#[test]
fn a_bad_sector_affects_only_the_groups_with_data_in_it() {
    let (disk, model) = filled();
    let (all, mut damaged_count) = (segments(&disk), 0);
    for (path, size) in all.iter().flat_map(|path| [(path, 512), (path, 4096)]) {
        let content = disk.content(path);
        let used = content.iter().rposition(|&byte| byte != 0).unwrap();
        // Corruption at the end of the log may hide further frames.
        let end = if Some(path) == all.last() { used - used % 4096 } else { content.len() };
        for start in (0..end.min(used + 4096)).step_by(size) {
            let (disk, context) =
                (disk.fork(), format!("{} at {start}, {size} bytes", path.display()));
            match start / size % 2 {
                0 => disk.overwrite(path, start as u64, &vec![0x5A; size]),
                _ => disk.make_unreadable(path, start as u64..(start + size) as u64),
            }
            // A section's header precedes its first command, and padding follows its last.
            let near = &content[start.saturating_sub(40)..content.len().min(start + size + 96)];
            let damaged = check_recovery(&disk, &model, &context);
            // A frame's mask hides its markers.
            if near.windows(16).any(|it| it[..8] == it[8..] && it[0] != it[1] && !it.contains(&0)) {
                continue;
            }
            for group in damaged {
                let has_data = near.windows(8).any(|bytes| bytes == [marker(group); 8]);
                assert!(has_data, "{context}: {group} has no data there");
                damaged_count += 1;
            }
        }
    }
    assert!(50 < damaged_count, "{damaged_count}");
}

#[test]
fn corruption_at_the_end_of_the_log_affects_all_groups_and_is_remembered() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 3);
    script.write(&[1], 16, false).unwrap();
    disk.kill();
    let path = segments(&disk).pop().unwrap();
    let used = disk.content(&path).iter().rposition(|&byte| byte != 0).unwrap() as u64;
    disk.overwrite(&path, used - used % 64 - 192, &[0x5A; 256]);
    for _ in 0..2 {
        assert_eq!(check_recovery(&disk, &script.durable, "tail").len() as u64, GROUPS);
    }
    let (mut log, _) = open(&disk).unwrap();
    let vote = HardState { term: Term(9), ..HardState::default() };
    let [vote, repair] = [false, true].map(|is_repaired| {
        [WriteBatch { hard_state: Some(vote), is_repaired, ..WriteBatch::default() }]
    });
    let write =
        |group, batches| GroupWrite { group: GroupId(group), batches, lost: None, purge: None };
    log.write(&[write(2, &vote), write(3, &repair)]).unwrap();
    drop(log);
    assert_eq!(open(&disk).unwrap().1.damaged, [1, 2, 4, 5, 6, 7, 8].map(GroupId));
}

#[test]
fn after_a_clean_shutdown_a_bad_last_block_affects_only_the_groups_with_data_in_it() {
    // The number of writes varies the position of the log's end in its block and its segment.
    for count in 1..=40 {
        let disk = SimDisk::new();
        let mut script = Script::new(&disk, count);
        (0..count).for_each(|_| script.write(&[1], 9_000, false).unwrap());
        script.log.pad_to_block().unwrap();
        script.log.record_end().unwrap();
        disk.kill();
        let path = segments(&disk).pop().unwrap();
        let used = disk.content(&path).iter().rposition(|&byte| byte != 0).unwrap() as u64;
        disk.overwrite(&path, used - used % 4096, &[0x5A; 4096]);
        for _ in 0..2 {
            let damaged = check_recovery(&disk, &script.durable, "clean shutdown");
            assert!(damaged.iter().all(|group| group.0 == 1), "{count} writes: {damaged:?}");
        }
    }
}

#[test]
fn an_outdated_end_marker_hides_no_loss() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 3);
    script.log.pad_to_block().unwrap();
    script.log.record_end().unwrap();
    script.write(&[2], 16, false).unwrap();
    disk.kill();
    let path = segments(&disk).pop().unwrap();
    let used = disk.content(&path).iter().rposition(|&byte| byte != 0).unwrap() as u64;
    disk.overwrite(&path, used - used % 4096, &[0x5A; 4096]);
    assert!(check_recovery(&disk, &script.durable, "outdated record").contains(&GroupId(2)));
}

/// Zeroes the last `count` written blocks of the last segment, except its header.
fn zero_last_blocks(disk: &SimDisk, count: usize) {
    let path = segments(disk).pop().unwrap();
    let used = disk.content(&path).iter().rposition(|&byte| byte != 0).unwrap() + 1;
    let start = used.next_multiple_of(4096).saturating_sub(count * 4096).max(4096);
    disk.overwrite(&path, start as u64, &vec![0; used.saturating_sub(start)]);
}

#[test]
fn zeroed_last_blocks_are_detected_once_the_end_is_recorded() {
    let mut damaged_count = 0;
    for (count, is_shutdown) in (1..=20).flat_map(|count| [(count, false), (count, true)]) {
        let disk = SimDisk::new();
        let mut script = Script::new(&disk, count);
        (0..count).for_each(|_| script.write(&[1], 9_000, false).unwrap());
        script.log.repeat_manifests().unwrap();
        if is_shutdown {
            script.log.pad_to_block().unwrap();
        }
        script.log.record_end().unwrap();
        disk.crash(count);
        for blocks in 0..=3 {
            let disk = disk.fork();
            zero_last_blocks(&disk, blocks);
            let context = format!("{count} writes, {blocks} blocks");
            let damaged = check_recovery(&disk, &script.durable, &context);
            assert_eq!(check_recovery(&disk, &script.durable, &context), damaged);
            match blocks {
                0 => assert!(damaged.is_empty(), "{context}"),
                1 => assert!(damaged.iter().all(|group| group.0 == 1), "{context}: {damaged:?}"),
                _ => damaged_count += damaged.len(),
            }
        }
    }
    assert!(0 < damaged_count);
}

#[test]
fn a_power_failure_while_zeroed_blocks_are_recovered_hides_no_loss() {
    let lost = SimDisk::new();
    let mut script = Script::new(&lost, 3);
    script.write(&[1], 16, false).unwrap();
    script.log.record_end().unwrap();
    lost.kill();
    zero_last_blocks(&lost, 1);
    let complete = lost.fork();
    open(&complete).unwrap();
    for operations in lost.ops()..=complete.ops() {
        let disk = lost.fork();
        disk.halt_after(operations);
        drop(open(&disk));
        disk.crash(operations);
        assert!(check_recovery(&disk, &script.durable, "recovery").contains(&GroupId(1)));
    }
}

/// The lost padding moves the end of the log backwards, so the old marker would hide later frames.
#[test]
fn the_end_marker_does_not_outlive_the_padding_that_it_follows() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 3);
    script.log.pad_to_block().unwrap();
    script.log.record_end().unwrap();
    disk.kill();
    zero_last_blocks(&disk, 1);
    script.log = open(&disk).unwrap().0;
    script.write(&[2], 16, false).unwrap();
    disk.kill();
    let path = segments(&disk).pop().unwrap();
    let used = disk.content(&path).iter().rposition(|&byte| byte != 0).unwrap() as u64;
    disk.overwrite(&path, used - used % 4096, &[0x5A; 4096]);
    assert!(check_recovery(&disk, &script.durable, "padding").contains(&GroupId(2)));
}

#[test]
fn a_missing_last_segment_is_detected_without_the_seal_before_it() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 3);
    while segments(&disk).len() < 2 {
        script.write(&[1], 9_000, false).unwrap();
    }
    script.log.record_end().unwrap();
    disk.kill();
    disk.lose(&segments(&disk)[1]);
    zero_last_blocks(&disk, 1);
    for _ in 0..2 {
        assert!(check_recovery(&disk, &script.durable, "no seal").contains(&GroupId(1)));
    }
}

#[test]
fn a_missing_or_truncated_segment_is_detected() {
    let (disk, model) = filled();
    for path in segments(&disk) {
        let (missing, truncated) = (disk.fork(), disk.fork());
        missing.lose(&path);
        truncated.cut(&path, 4096 + 128);
        let is_empty =
            !disk.content(&path).windows(8).any(|it| it[0] & 0xF0 == 0xC0 && it == [it[0]; 8]);
        for disk in [missing, truncated] {
            let damaged = check_recovery(&disk, &model, &path.display().to_string());
            assert!(is_empty || !damaged.is_empty(), "{}", path.display());
        }
    }
}

#[test]
fn the_registry_survives_the_loss_of_either_copy_but_not_of_both() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 4);
    script.write(&[1, 2], 100, false).unwrap();
    script.log.register(&[RegistryRecord::Deleted(GroupId(2))]).unwrap();
    disk.kill();
    let copies = ["data/registry-1", "data/registry-2"].map(Path::new);
    let faults: [fn(&SimDisk, &Path); 3] = [
        |disk, path| disk.lose(path),
        |disk, path| disk.flip_bit(path, 8 * disk.content(path).len() as u64 - 1),
        |disk, path| disk.make_unreadable(path, 0..512),
    ];
    for fault in faults {
        let (repaired, lost) = (disk.fork(), disk.fork());
        for path in copies {
            fault(&repaired, path);
            fault(&lost, path);
            let (mut log, opened) = open(&repaired).unwrap();
            assert_eq!(opened.groups[&GroupId(2)].state, ReplicaState::Deleted);
            assert!(opened.groups.len() == 8 && log.load(GroupId(2)).is_none());
        }
        assert!(open(&lost).is_err_and(|error| error.to_string().contains("both copies")));
    }
}

#[test]
fn entries_leave_space_for_votes_on_a_full_disk() {
    let disk = SimDisk::new();
    let mut script = Script::new(&disk, 1);
    disk.set_capacity(disk.used());
    for bytes_max in [4_000, 16] {
        let error = std::iter::repeat_with(|| script.write(&[1], bytes_max, false))
            .find_map(Result::err)
            .unwrap();
        assert!(matches!(error, LogError::NoSpace { .. }), "{error}");
        script.pending = script.durable.clone();
    }
    for group in (1..=GROUPS).map(GroupId) {
        let before = script.durable[&group].hard_state;
        let vote = HardState { term: before.term.next(), voted_for: Some(NodeId(2)), ..before };
        let batches = &[WriteBatch { hard_state: Some(vote), ..WriteBatch::default() }];
        script.log.write(&[GroupWrite { group, batches, lost: None, purge: None }]).unwrap();
        assert_eq!(Replica::load(&mut script.log, group).0.hard_state, vote);
    }
}

#[test]
fn a_replica_exists_only_once_it_is_registered() {
    let disk = SimDisk::new();
    open(&disk).unwrap().0.prepare(&[spec(1)]).unwrap();
    disk.crash(1);
    let (mut log, opened) = open(&disk).unwrap();
    assert!(opened.groups.is_empty() && log.load(GroupId(1)).is_none());
}

#[test]
fn a_directory_belongs_to_one_host_or_one_standalone_node() {
    let (shared, standalone, dir) = (SimDisk::new(), SimDisk::new(), Path::new("data"));
    let genesis = Membership::clone(&spec(1).genesis);
    let request = IdentityRequest { cluster: 7, node: NodeId(1), genesis, new_store: StoreId(1) };
    let open_standalone =
        |disk: &SimDisk| Log::open(Arc::new(disk.clone()), dir, &request, options());
    drop((open(&shared).unwrap(), open_standalone(&standalone).unwrap()));
    assert!(matches!(open(&standalone), Err(LogError::WrongLayout { .. })));
    assert!(matches!(open_standalone(&shared), Err(LogError::WrongLayout { .. })));
    assert!(Identity::of_dir(&standalone, dir).unwrap().is_some());
    let other = HostIdentity { host: HostId(2), ..IDENTITY };
    let opened = SharedLog::open(Arc::new(shared.clone()), dir, other, &options(), 1 << 30);
    assert!(matches!(opened, Err(LogError::WrongIdentity { .. })));
    let (_log, _) = open(&shared).unwrap();
    assert!(matches!(open(&shared), Err(LogError::Locked { .. })));
}

/// A difference means that existing directories may no longer open. It requires a new format version.
#[test]
fn format_version_1_is_unchanged() {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let specs = [1, 2, 3].map(spec);
    log.prepare(&specs).unwrap();
    let peer = PeerRecord { store: StoreId(5), address: "b:1".into() };
    log.register(&specs.map(RegistryRecord::Replica)).unwrap();
    log.register(&[
        RegistryRecord::Peer(HostId(2), peer),
        RegistryRecord::Removed(GroupId(2)),
        RegistryRecord::Deleted(GroupId(3)),
        RegistryRecord::Cleaned(GroupId(3)),
    ])
    .unwrap();
    let id = |index| EntryId { index: Index(index), term: Term(2) };
    let entries = [1, 2].map(|index| Entry::new(id(index), Payload::Command("put".into())));
    let hard_state = HardState { term: Term(2), voted_for: Some(NodeId(1)), commit: Index(2) };
    let batch = WriteBatch {
        hard_state: Some(hard_state),
        entries: entries.to_vec(),
        ..Default::default()
    };
    for (batches, purge) in [(&[batch][..], None), (&[], Some(id(1)))] {
        log.write(&[GroupWrite { group: GroupId(1), batches, lost: None, purge }]).unwrap();
    }
    log.repeat_manifests().unwrap();
    disk.kill();

    let fnv = |path: &Path| {
        let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        disk.content(path).iter().fold(0x811C_9DC5, step)
    };
    let segment = segments(&disk).remove(0);
    let files = [Path::new("data/identity"), Path::new("data/registry-1"), &segment];
    assert_eq!(files.map(fnv), [2_300_974_296, 1_213_837_972, 792_172_983]);
    let expected = Replica { hard_state, start: id(1), entries: entries[1..].to_vec() };
    assert_eq!(Replica::load(&mut open(&disk).unwrap().0, GroupId(1)), (expected, false));
}
