//! Tests of the member registry.

use std::time::Duration;

use kontiki::{Change, Index, MemberRole, Term, protocol::Promotion, state::LevelStatement};

use super::*;
use crate::{state::alarms::Alarms, status::Failure};

/// An arbitrary entry ID.
const AT: EntryId = EntryId { index: Index(7), term: Term(1) };

/// Applies a member's announcement, which responds to all earlier queries.
fn apply_announcement(registry: &MemberRegistry, id: u64, info: MemberInfo, level: u64) {
    let info = MemberInfo { at: AT.index, ..info };
    registry.on_announcement(AT, id, info, LevelStatement::new(level, Index(7), false));
}

fn member(name: &str) -> (String, Vec<String>) {
    (name.to_owned(), vec![format!("http://{name}:2380")])
}

/// These are the IDs of an etcd that is started without flags.
#[test]
fn the_default_member_has_the_same_ids_as_in_etcd() {
    let members = [("default".to_owned(), vec!["http://localhost:2380".to_owned()])];
    let registry = MemberRegistry::new(&members, "etcd-cluster", "default", true);
    assert_eq!(registry.ids(), (0xcdf8_1819_4e3a_8c32, 0x8e9e_05c5_2164_694d));
}

#[test]
fn nodes_are_numbered_by_name_regardless_of_flag_order() {
    let there = MemberRegistry::new(&[member("b"), member("c"), member("a")], "t", "b", true);
    let here = MemberRegistry::new(&[member("a"), member("b"), member("c")], "t", "b", true);
    assert_eq!(there.members(), here.members());
    assert_eq!(there.cluster_id(), here.cluster_id());
    assert_eq!(there.me().node, NodeId(2));
    assert_eq!(there.id_of(Some(NodeId(2))), there.me().id);
    assert_eq!(there.id_of(None), 0);
}

#[test]
fn the_cluster_id_depends_on_the_token() {
    let one = MemberRegistry::new(&[member("a")], "one", "a", true);
    let two = MemberRegistry::new(&[member("a")], "two", "a", true);
    assert_ne!(one.cluster_id(), two.cluster_id());
}

fn founded() -> (MemberRegistry, Membership) {
    let registry = MemberRegistry::new(&[member("a"), member("b")], "t", "a", true);
    let membership = Membership::of_voters([(NodeId(1), "a:2380"), (NodeId(2), "b:2380")]);
    (registry, membership)
}

/// The flags and the membership yield the same members.
#[test]
fn initial_members_keep_their_ids_when_the_membership_is_applied() {
    let (registry, membership) = founded();
    let (before, ids) = (registry.members(), registry.ids());
    registry.follow(AT, &membership);
    assert_eq!((registry.members(), registry.ids()), (before, ids));
}

/// A client that lists the members of a server that has just started must get a usable URL.
#[test]
fn a_server_lists_its_own_client_urls_before_they_are_committed() {
    let (registry, _) = founded();
    let urls = vec!["http://a:2379".to_owned()];
    registry.set_client_urls(urls.clone());
    let shown: Vec<_> = registry.list().into_iter().map(|member| member.client_ur_ls).collect();
    assert_eq!(shown, [urls, vec![]]);
}

/// Peers announce their alarms. This server's own come from its local state.
#[test]
fn alarms_reflect_the_reports_of_each_member() {
    let (registry, _) = founded();
    let (me, other) = (registry.me().id, registry.members()[1].id);
    let corrupt = Alarms { corrupt: true, ..Alarms::default() };
    for id in [me, other, 7] {
        apply_announcement(
            &registry,
            id,
            MemberInfo { alarms: corrupt, ..MemberInfo::default() },
            1,
        );
    }
    let alarm = |member_id, alarm| pb::AlarmMember { member_id, alarm };
    assert_eq!(registry.alarms(), [alarm(other, 2)], "this server's announced alarm is outdated");
    assert!(registry.change_own_alarms(|alarms| alarms.no_space = true));
    assert!(!registry.change_own_alarms(|alarms| alarms.no_space = true));
    assert_eq!(registry.alarms(), [alarm(me, 1), alarm(other, 2)]);
    registry.disarm(other, 1);
    assert_eq!(registry.alarms().len(), 2, "another one");
    registry.disarm(other, 2);
    registry.disarm(me, 1);
    assert_eq!(registry.alarms(), [alarm(me, 1)], "the local condition persists");
}

/// A joining server knows neither the cluster token nor the initial members.
#[test]
fn records_identify_all_members_to_a_new_member() {
    let (registry, mut membership) = founded();
    for change in registry.unrecorded(&registry.members()) {
        let Change::Update { id, context, .. } = change else { panic!("{change:?}") };
        let member = membership.members.iter_mut().find(|member| member.id == id);
        member.unwrap().context = context;
    }
    registry.follow(AT, &membership);
    assert!(registry.unrecorded(&registry.members()).is_empty());
    let newcomer = MemberRegistry::new(&[member("z")], "another token", "z", false);
    newcomer.set_node(NodeId(3));
    newcomer.follow(AT, &membership);
    assert_eq!(newcomer.members(), registry.members());
    assert_eq!(newcomer.cluster_id(), registry.cluster_id());
    assert!(!newcomer.has_applied_removal(), "the server has not been added yet");
}

#[test]
fn a_restored_cluster_has_the_ids_of_its_restore_and_is_still_new() {
    let (registry, mut genesis) = founded();
    let restore = MemberRegistry::new(&[member("a"), member("b")], "restored", "a", true);
    restore.pin_ids(&mut genesis);
    registry.recall(NodeId(1), &genesis);
    registry.follow(AT, &genesis);
    assert_eq!(registry.members(), restore.members());
    assert_eq!(registry.ids(), restore.ids());
    assert_eq!(registry.unrecorded(&registry.members()).len(), 2);

    change(&mut genesis, registry.unrecorded(&registry.members()));
    registry.follow(AT, &genesis);
    assert!(registry.unrecorded(&registry.members()).is_empty());
    assert_eq!(registry.ids(), restore.ids());
}

/// The log of a rebuilt cluster starts with the membership of the original one.
#[test]
fn a_rebuilt_cluster_keeps_its_new_id() {
    const NEW: u64 = 77;
    let (registry, old) = founded();
    let mut recorded = old.clone();
    change(&mut recorded, registry.unrecorded(&registry.members()));
    let old_id = registry.cluster_id();
    for old in [old, recorded] {
        let mut rebuilt = old.clone();
        rebuilt.members.truncate(1);
        rebuilt.members[0].context = of_cluster(&rebuilt.members[0].context, NEW);
        let (restarted, _) = founded();
        restarted.recall(NodeId(1), &old);
        let me = restarted.me();
        assert_eq!(restarted.cluster_id(), old_id);
        restarted.follow(AT, &old);
        restarted.know_rebuilt(NEW, &rebuilt);
        for membership in [&old, &rebuilt] {
            restarted.follow(AT, membership);
            assert_eq!(restarted.ids(), (NEW, me.id));
        }
        // A joining server learns the ID from the member records.
        let changes = restarted.unpublished(&restarted.read(&rebuilt));
        change(&mut rebuilt, changes);
        let newcomer = MemberRegistry::new(&[member("z")], "t", "z", false);
        newcomer.know_rebuilt(NEW, &rebuilt);
        newcomer.follow(AT, &old);
        assert_eq!(newcomer.cluster_id(), NEW);
    }
}

#[test]
fn a_member_missing_from_a_later_membership_is_removed() {
    let (registry, membership) = founded();
    registry.follow(AT, &membership);
    let mut later = membership;
    later.members.remove(0);
    registry.follow(AT, &later);
    assert!(registry.has_applied_removal());
    assert_eq!(registry.me().name, "a", "a removed server keeps its identity");
    let restarted = MemberRegistry::new(&[member("z")], "t", "z", false);
    restarted.follow(AT, &later);
    assert!(!restarted.has_applied_removal(), "the server has no identity yet");
    restarted.set_node(NodeId(1));
    assert!(restarted.has_applied_removal());
}

/// A joint membership needs a quorum of both voter sets. A server that stopped as soon as its
/// removal began could cause quorum loss.
#[test]
fn a_leaving_member_is_not_removed_yet() {
    let (registry, membership) = founded();
    registry.follow(AT, &membership);
    let mut joint = membership;
    joint.outgoing = vec![NodeId(1), NodeId(2)];
    joint.members[0].role = MemberRole::Leaving;
    registry.follow(AT, &joint);
    assert!(!registry.has_applied_removal());
    assert_eq!(registry.members().len(), 1, "clients see the target membership");
    registry.set_node(NodeId(1));
    assert!(!registry.has_applied_removal(), "nor after a restart");
    joint.outgoing.clear();
    joint.members.remove(0);
    registry.follow(AT, &joint);
    assert!(registry.has_applied_removal());
}

/// An uncommitted entry may be truncated.
#[test]
fn an_uncommitted_removal_removes_no_member() {
    let (registry, membership) = founded();
    let mut later = membership.clone();
    later.members.remove(0);
    registry.expect(&later);
    registry.set_node(NodeId(1));
    assert!(!registry.has_applied_removal());
    registry.follow(AT, &membership);
    assert_eq!(registry.members().len(), 2);
    registry.expect(&later);
    assert_eq!(registry.members().len(), 2, "the applied membership takes precedence");
    assert!(!registry.has_applied_removal());
}

/// A corrupt log may end at a point where this server was still a learner.
#[test]
fn a_server_rejects_no_request_as_a_learner_until_its_role_is_confirmed() {
    let (registry, mut membership) = founded();
    membership.members[0].role = MemberRole::Learner { promotion: Promotion::ByHand };
    registry.expect(&membership);
    assert!(!registry.is_learner());
    registry.follow(AT, &membership);
    assert!(registry.is_learner());
}

#[test]
fn a_member_uses_its_self_reported_name_until_the_log_records_one() {
    let (registry, mut membership) = founded();
    let newcomer = registry.newcomer(vec!["http://c:2380".to_owned()], Duration::ZERO);
    let mut third = membership.members[0].clone();
    (third.id, third.address) = (NodeId(3), address(&newcomer.peer_urls));
    third.context = registry.record(&newcomer);
    membership.members.push(third);
    registry.follow(AT, &membership);
    assert_eq!(registry.name_of(NodeId(3)), format!("{:x}", newcomer.id));
    let client_urls = vec!["http://c:2379".to_owned()];
    apply_announcement(
        &registry,
        newcomer.id,
        MemberInfo { name: "c".to_owned(), client_urls, ..MemberInfo::default() },
        1,
    );
    assert_eq!(registry.name_of(NodeId(3)), "c");
    let shown = registry.shown(&registry.read(&membership)).pop().unwrap();
    assert_eq!((shown.name.as_str(), shown.client_ur_ls.len()), ("c", 1));
}

fn change(membership: &mut Membership, changes: Vec<Change>) {
    for change in changes {
        let Change::Update { id, address, context } = change else { panic!("{change:?}") };
        let member = membership.members.iter_mut().find(|member| member.id == id).unwrap();
        (member.address, member.context) = (address, context);
    }
}

/// Publishes the records, and returns the resulting level.
fn publish(registry: &MemberRegistry, membership: &mut Membership) -> u64 {
    let changes = registry.unpublished(&registry.read(membership));
    change(membership, changes);
    registry.follow(AT, membership);
    registry.levels().0
}

/// The records of a cluster that 0.1.5 has left at level 3.
fn at_level_3(downgrade_target: &str) -> (MemberRegistry, Membership) {
    let (registry, mut membership) = founded();
    for mut member in registry.members() {
        member.cluster_level.level = 3;
        downgrade_target.clone_into(&mut member.downgrade_target);
        change(&mut membership, vec![registry.update(&member)]);
    }
    registry.follow(AT, &membership);
    (registry, membership)
}

/// The client URLs of a member that is down are still listed, even by a server that has never
/// received its announcement.
#[test]
fn client_urls_are_published() {
    let (registry, mut membership) = founded();
    registry.follow(AT, &membership);
    let urls = |name: &str| vec![format!("http://{name}:2379")];
    registry.set_client_urls(urls("a"));
    publish(&registry, &mut membership);
    let other = MemberRegistry::new(&[member("a"), member("b")], "t", "b", true);
    other.set_client_urls(urls("b"));
    other.follow(AT, &membership);
    publish(&other, &mut membership);
    registry.follow(AT, &membership);
    for registry in [registry, other] {
        let shown: Vec<_> = registry.list().into_iter().map(|member| member.client_ur_ls).collect();
        assert_eq!(shown, [urls("a"), urls("b")]);
        assert!(registry.unpublished(&registry.read(&membership)).is_empty());
    }
}

#[test]
fn neither_a_silent_member_nor_a_downgrade_holds_back_the_lowest_level() {
    for (registry, mut membership) in [founded(), at_level_3(""), at_level_3("3.5.0")] {
        registry.follow(AT, &membership);
        assert_eq!(publish(&registry, &mut membership), features::LEVEL_MIN);
    }
}

#[test]
fn a_pinned_member_holds_back_the_level_only_while_it_is_known_to_run() {
    let (registry, mut membership) = at_level_3("");
    assert!(registry.awaits_reports());
    apply_announcement(&registry, registry.members()[1].id, MemberInfo::default(), 3);
    assert_eq!(publish(&registry, &mut membership), 3);
    let Failure(refused) = registry.require(features::LEVEL_MIN).unwrap_err();
    assert!(refused.message().ends_with("b supports level 3"), "{refused}");
    assert_eq!(registry.pinned_nodes(), [registry.members()[1].node]);

    // After a restart, the announcement is only replayed.
    registry.inner_mut().started_after = AT.index;
    assert_eq!(registry.pinned_nodes(), []);
    assert_eq!(publish(&registry, &mut membership), features::LEVEL_MIN);
}

#[test]
fn a_higher_level_needs_all_members_and_no_downgrade() {
    const NEXT: u64 = features::LEVEL + 1;
    for (downgrade_target, expected) in [("", NEXT), ("3.5.0", features::LEVEL_MIN)] {
        let (registry, mut membership) = at_level_3(downgrade_target);
        registry.inner_mut().levels = FeatureLevels::new(NEXT);
        registry.follow(AT, &membership);
        for (member, expected) in registry.members().iter().zip([features::LEVEL_MIN, expected]) {
            apply_announcement(&registry, member.id, MemberInfo::default(), NEXT);
            assert_eq!(publish(&registry, &mut membership), expected);
        }
    }
}

/// The server runs an older version.
#[test]
fn an_outdated_server_reports_the_required_version() {
    let (registry, mut membership) = founded();
    registry.follow(AT, &membership);
    assert_eq!(registry.outgrown(), None);
    let cluster_level = ClusterLevel { level: features::LEVEL + 1, version: "7.8.9".to_owned() };
    let raised = Member { cluster_level, ..registry.members().remove(1) };
    change(&mut membership, vec![registry.update(&raised)]);
    registry.follow(AT, &membership);
    let outgrown = registry.outgrown().unwrap().to_string();
    assert!(outgrown.contains("run kontiki 7.8.9 or newer"), "{outgrown}");
}
