//! Times that a restore must resolve. The random workload accepts a refusal for any time.

use kontiki::Role;
use kontiki_server::proto::etcdserverpb as pb;

use super::*;
use crate::{
    Setup, World,
    server::{check::Intent, draw::Parameters, founding, wait_for_clients},
};

fn leader(world: &World) -> Option<NodeId> {
    world.node_ids().find(|&id| world.status(id).is_some_and(|it| it.role == Role::Leader))
}

/// Stops all members, and writes as soon as they have a leader again. Returns the revision that a
/// time during the outage selects, or `None` if the seed's retention is too short.
fn revision_during_outage(seed: u64, nodes: u64) -> Option<Checked<i64>> {
    let setup = Setup::new(seed, nodes);
    let parameters = Parameters {
        blocking_micros_max: 100,
        has_archive: true,
        wall_clock_speed: 1,
        ..Parameters::of(&setup)
    };
    let (mut world, simulation) = founding::found(setup, parameters, None).unwrap();
    let bucket = simulation.cluster.bucket.as_ref().unwrap();
    if bucket.options.retention < Duration::from_secs(60) {
        return None;
    }
    let archive = bucket.archive(None);
    world.start_all().unwrap();
    world.run_for(Duration::from_secs(8)).unwrap();
    (1..=nodes).for_each(|id| world.stop(NodeId(id)));
    world.run_for(4 * TOLERANCE).unwrap();
    world.start_all().unwrap();
    world.run_until(Duration::from_secs(30), |world| leader(world).is_some()).unwrap();
    let member = leader(&world).unwrap();

    let (sender, receiver) = std::sync::mpsc::channel();
    simulation.spawn(async move |client| {
        let time = SystemTime::UNIX_EPOCH + client.cluster.scheduler.unix_time() - 2 * TOLERANCE;
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let mut call = client.open(member, Intent::Use, &put).await.unwrap();
        call.receive::<pb::PutResponse>().await.unwrap();
        client.sleep(Duration::from_secs(8)).await;
        let mut selection = Selection::default();
        selection.target = Target::Time(time);
        let point = archive.fetch(&selection, &mut |_, _| {}).await;
        sender.send(point.map(|it| it.point().revision).map_err(|it| it.to_string())).unwrap();
    });
    wait_for_clients(&mut world, &simulation).unwrap();
    Some(receiver.try_recv().unwrap())
}

#[test]
fn the_first_write_of_a_leader_does_not_make_an_outage_uncertain() {
    // The other unit tests finish much sooner, and would leave a core idle.
    std::thread::scope(|scope| {
        for nodes in [1, 3] {
            scope.spawn(move || {
                let results = (1..).filter_map(|seed| revision_during_outage(seed, nodes));
                assert_eq!(results.take(10).collect::<Vec<_>>(), vec![Ok(1); 10], "{nodes} nodes");
            });
        }
    });
}
