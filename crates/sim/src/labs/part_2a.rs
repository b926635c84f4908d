//! Part 2A: leader election.

use std::time::Duration;

use super::lab::{Done, ELECTION_TIMEOUT, Lab};

/// A new cluster elects one leader, which remains the leader in the absence of faults.
pub(super) fn initial_election(lab: &mut Lab) -> Done {
    lab.world.start_all()?;
    lab.check_one_leader()?;
    lab.sleep(Duration::from_millis(50))?;
    let term = lab.check_terms()?;
    if term.get() < 1 {
        return Err(lab.failure(format!("a leader was elected in invalid term {term}")));
    }
    // The course only warns if the term changes. Here it is a failure, because no fault justifies
    // another election.
    lab.sleep(2 * ELECTION_TIMEOUT)?;
    let later = lab.check_terms()?;
    if later != term {
        return Err(lab.failure(format!("the term changed from {term} to {later} without a fault")));
    }
    lab.check_one_leader()?;
    Ok(())
}

/// A disconnected leader is replaced and does not disrupt the cluster when it returns. There is no
/// leader without a quorum.
pub(super) fn reelection(lab: &mut Lab) -> Done {
    lab.world.start_all()?;
    let first = lab.check_first_leader()?;
    lab.cut(first);
    lab.check_one_leader()?;
    lab.heal(first);
    let second = lab.check_one_leader()?;

    let next = lab.after(second, 1);
    lab.cut(second);
    lab.cut(next);
    lab.sleep(2 * ELECTION_TIMEOUT)?;
    lab.check_no_leader()?;

    lab.heal(next);
    lab.check_one_leader()?;
    lab.heal(second);
    lab.check_one_leader()?;
    Ok(())
}

/// Disconnects up to three random nodes out of seven, ten times. The rest always have a leader.
pub(super) fn many_election(lab: &mut Lab) -> Done {
    lab.world.start_all()?;
    lab.check_first_leader()?;
    for _ in 0..10 {
        let cut = [lab.any_node(), lab.any_node(), lab.any_node()];
        for id in cut {
            lab.cut(id);
        }
        lab.check_one_leader()?;
        for id in cut {
            lab.heal(id);
        }
    }
    lab.check_one_leader()?;
    Ok(())
}
