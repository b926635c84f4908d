//! Three nodes scale to six and back under load.

use super::{
    cluster::{Cluster, OTHERS, SEEDS},
    load::Load,
};

/// Removes the first seed, and makes the node that gets its vote the leader. Returns that node.
fn lead_instead_of_a_seed(cluster: &mut Cluster) -> usize {
    let removed = cluster.id(0);
    cluster.destroy(&[0]);
    cluster.admin(&format!("members remove {removed}"));
    let voter = cluster.promoted(&OTHERS);
    cluster.admin(&format!("transfer {}", cluster.id(voter)));
    voter
}

#[test]
fn scaling_down_by_sigterm_keeps_the_quorum_and_its_tolerance() {
    let mut cluster = Cluster::new();
    let load = Load::start(&cluster);
    cluster.start(&OTHERS);
    cluster.settle(&SEEDS, &OTHERS);
    load.verify(&cluster);
    let ids = OTHERS.map(|node| cluster.id(node));

    // The seed takes its vote back, or the scale-down would stop a voter.
    lead_instead_of_a_seed(&mut cluster);
    cluster.start(&[0]);
    cluster.settle(&SEEDS, &OTHERS);

    cluster.terminate(&OTHERS);
    load.verify(&cluster);
    cluster.terminate(&[0]);
    load.verify(&cluster);

    cluster.start(&[0]);
    cluster.start(&OTHERS);
    cluster.settle(&SEEDS, &OTHERS);
    load.verify(&cluster);
    assert_eq!(OTHERS.map(|node| cluster.id(node)), ids);
}

#[test]
fn scaling_down_with_leave_keeps_the_quorum_even_if_the_leader_leaves() {
    let mut cluster = Cluster::new();
    let load = Load::start(&cluster);
    cluster.set("LEDGER_LEAVE_SECONDS=300");
    cluster.start(&OTHERS);
    cluster.settle(&SEEDS, &OTHERS);
    load.verify(&cluster);

    let voter = lead_instead_of_a_seed(&mut cluster);
    cluster.terminate(&OTHERS);
    cluster.start(&[0]);
    cluster.settle(&SEEDS, &[]);
    load.verify(&cluster);

    // A node that has left joins again. A seed stays a member, whatever its variables.
    let seed = cluster.id(0);
    cluster.terminate(&[0]);
    cluster.start(&[0, voter]);
    cluster.settle(&SEEDS, &[voter]);
    load.verify(&cluster);
    assert_eq!(cluster.id(0), seed);
}

#[test]
fn a_node_that_waits_for_its_seeds_stops_at_sigterm() {
    let mut cluster = Cluster::new();
    cluster.terminate(&SEEDS);
    cluster.start(&[3]);
    cluster.wait_for_log(3, "cannot reach the seed");
    cluster.terminate(&[3]);
}
