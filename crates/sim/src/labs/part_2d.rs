//! Part 2D: taking and installing snapshots.
//!
//! Each server takes a snapshot every ten commands, and its log must always stay within a size
//! limit. See [`Keeps::Commands`](super::Keeps).

use kontiki_raft::NodeId;

use super::lab::{Done, Lab};

/// The number of rounds in each test.
const ROUNDS: u64 = 30;

/// The number of commands submitted per round.
const STARTS: u64 = 11;

/// The faults to inject in each round.
#[derive(Clone, Copy, Debug, Default)]
struct How {
    is_cut: bool,
    is_unreliable: bool,
    is_crashed: bool,
}

/// Runs without faults.
pub(super) fn basic(lab: &mut Lab) -> Done {
    rounds(lab, How::default())
}

/// One node is disconnected and must catch up from a snapshot.
pub(super) fn install(lab: &mut Lab) -> Done {
    rounds(lab, How { is_cut: true, ..How::default() })
}

/// Like `install`, over an unreliable network.
pub(super) fn install_unreliable(lab: &mut Lab) -> Done {
    rounds(lab, How { is_cut: true, is_unreliable: true, ..How::default() })
}

/// One node crashes in each round.
pub(super) fn install_crash(lab: &mut Lab) -> Done {
    rounds(lab, How { is_crashed: true, ..How::default() })
}

/// Like `install_crash`, over an unreliable network.
pub(super) fn install_unreliable_crash(lab: &mut Lab) -> Done {
    rounds(lab, How { is_crashed: true, is_unreliable: true, ..How::default() })
}

fn rounds(lab: &mut Lab, how: How) -> Done {
    lab.set_unreliable(how.is_unreliable);
    lab.world.start_all()?;
    let nodes = lab.nodes();
    lab.one(nodes, true)?;
    let mut leader = lab.check_one_leader()?;
    for round in 0..ROUNDS {
        let next = lab.after(leader, 1);
        // In every third round, the fault hits the leader.
        let (victim, sender) = if round % 3 == 1 { (leader, next) } else { (next, leader) };
        if how.is_cut {
            lab.cut(victim);
        } else if how.is_crashed {
            lab.crash(victim);
        }
        let is_away = how.is_cut || how.is_crashed;
        let present = if is_away { nodes - 1 } else { nodes };
        if is_away {
            lab.one(present, true)?;
        }
        start_some(lab, sender)?;
        lab.one(present, true)?;
        lab.check_sizes()?;
        if is_away {
            if how.is_crashed {
                lab.start(victim)?;
            }
            lab.heal(victim);
            lab.one(nodes, true)?;
            leader = lab.check_one_leader()?;
        }
    }
    if is_pointless(lab, how) {
        return Err(lab.failure("no snapshot was installed"));
    }
    Ok(())
}

fn start_some(lab: &mut Lab, sender: NodeId) -> Done {
    for _ in 0..STARTS {
        lab.submit(sender)?;
    }
    Ok(())
}

/// Whether the run failed to install a snapshot, although a server was down long enough to need
/// one.
fn is_pointless(lab: &Lab, how: How) -> bool {
    (how.is_cut || how.is_crashed) && lab.world.snapshots.installed == 0
}

/// All servers crash and restart repeatedly. Command numbers must keep increasing.
pub(super) fn all_crash(lab: &mut Lab) -> Done {
    lab.world.start_all()?;
    let nodes = lab.nodes();
    lab.one(nodes, true)?;
    for _ in 0..ROUNDS {
        let leader = lab.check_one_leader()?;
        start_some(lab, leader)?;
        let before = lab.one(nodes, true)?;
        lab.check_sizes()?;
        for id in lab.world.node_ids() {
            lab.crash(id);
        }
        lab.start_and_heal_all()?;
        let after = lab.one(nodes, true)?;
        if after <= before {
            return Err(
                lab.failure(format!("command {after} is out of order after command {before}"))
            );
        }
    }
    Ok(())
}

/// Servers restart right after a snapshot. The log must continue at the correct index.
pub(super) fn init(lab: &mut Lab) -> Done {
    lab.world.start_all()?;
    let nodes = lab.nodes();
    let mut last = 0;
    for count in [STARTS, 1, STARTS] {
        for _ in 0..count {
            let number = lab.one(nodes, true)?;
            if number <= last {
                return Err(
                    lab.failure(format!("command {number} is out of order after command {last}"))
                );
            }
            last = number;
        }
        for id in lab.world.node_ids() {
            lab.crash(id);
        }
        lab.start_and_heal_all()?;
    }
    lab.one(nodes, true)?;
    lab.check_sizes()
}
