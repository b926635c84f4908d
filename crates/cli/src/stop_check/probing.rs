//! Assesses a cluster in which a data node runs a version without health reports.
//!
//! A data voter counts if it serves a linearizable read and its status shows no fault. A witness
//! counts if it responds to the leader. Upgraded members add the problems that they see. The links
//! between older followers, and the disk of an older witness, cannot be checked.

use std::time::Duration;

use futures_util::future::join_all;
use kontiki_server::proto::{
    etcdserverpb::{Member, MemberListRequest, StatusRequest},
    kontikipb::{HealthProblem, HealthResponse, RedundancyResponse},
};

use super::{Assessed, Assessment, Server, Verdict, reason, timed};
use crate::{
    failure::Failure,
    output::{StatusError, member_name},
};

/// What the probes have found out about a voter.
#[derive(Debug)]
struct Voter {
    id: u64,
    name: String,
    is_witness: bool,
    faults: Vec<Fault>,
}

#[derive(Debug)]
struct Fault {
    kind: FaultKind,
    /// The text that follows the member's name.
    description: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    Unusable,
    Full,
    NoLink(u64),
    /// This client cannot reach the voter, but the other members may.
    Unprobed,
}

impl Fault {
    fn new(kind: FaultKind, description: &str) -> Self {
        Self { kind, description: description.to_owned() }
    }

    fn reported(problem: &HealthProblem) -> Self {
        let kind = match problem.peer {
            0 if problem.is_disk_full() => FaultKind::Full,
            0 => FaultKind::Unusable,
            peer => FaultKind::NoLink(peer),
        };
        Self::new(kind, &problem.description)
    }
}

pub(super) async fn assess(
    leader: &Server,
    servers: &[Server],
    timeout: Duration,
) -> Result<Assessment, Failure> {
    let list = MemberListRequest { linearizable: true };
    let members = timed(timeout, leader.connection().member_list(list)).await?.members;
    let views = join_all(servers.iter().map(|server| server.health(timeout))).await;
    let views: Vec<HealthResponse> = views.into_iter().flatten().flatten().collect();
    let redundancy = timed(timeout, leader.connection().redundancy(StatusRequest {})).await?;
    if !redundancy.is_leader {
        return Err(Failure::new("the leader has changed during the check"));
    }
    let probe = async |member: &Member| {
        let mut faults = reported_faults(member.id, &views);
        faults.extend(redundancy_fault(member.id, leader.id(), &redundancy));
        let is_witness = redundancy.is_witness(member.id);
        if !is_witness {
            faults.extend(own_faults(member.id, servers, timeout).await);
        }
        Voter { id: member.id, name: member_name(&member.name, member.id), is_witness, faults }
    };
    let voters = join_all(members.iter().filter(|it| !it.is_learner).map(probe)).await;
    let assessed = |member: &Member| Assessed {
        id: member.id,
        name: member.name.clone(),
        verdict: if member.is_learner { Verdict::Safe } else { verdict(member.id, &voters) },
    };
    Ok(Assessment {
        members: members.iter().map(assessed).collect(),
        tolerated_failures: None,
        has_older_member: true,
    })
}

/// Returns the problems that the upgraded members see.
fn reported_faults(id: u64, views: &[HealthResponse]) -> Vec<Fault> {
    // A member without a leader may be partitioned, and would then blame all others.
    let views = views.iter().filter(|view| view.leader != 0);
    let faults = views.flat_map(|view| {
        let problems = view.member(id).into_iter().flat_map(|member| &member.problems);
        problems.filter(|problem| !problem.is_unassessed()).map(|problem| {
            let observer = view.header.map_or(0, |header| header.member_id);
            if problem.is_unreachable() && observer != view.leader {
                Fault::new(FaultKind::NoLink(observer), "cannot reach another follower")
            } else {
                Fault::reported(problem)
            }
        })
    });
    faults.collect()
}

fn redundancy_fault(id: u64, leader: u64, redundancy: &RedundancyResponse) -> Option<Fault> {
    let has_one_copy = redundancy.is_single_copy || redundancy.single_copy_entries != 0;
    let description = match redundancy.witness(id) {
        Some(witness) if !witness.is_active => "does not respond to the leader",
        None if has_one_copy && id != leader => "is down or lacks recent entries",
        _ => return None,
    };
    Some(Fault::new(FaultKind::Unusable, description))
}

/// Returns the faults that a data voter shows itself.
async fn own_faults(id: u64, servers: &[Server], timeout: Duration) -> Vec<Fault> {
    let Some(server) = servers.iter().find(|server| server.id() == id) else {
        return vec![Fault::new(FaultKind::Unprobed, "does not respond to this client")];
    };
    let faults = server.status.errors.iter().filter_map(|error| match StatusError::parse(error) {
        StatusError::DiskFull => {
            Some(Fault::new(FaultKind::Full, "has a full disk or has reached its quota"))
        }
        StatusError::LogCorrupt => Some(Fault::new(FaultKind::Unusable, "has a corrupt log")),
        StatusError::StoreLost => Some(Fault::new(FaultKind::Unusable, "needs a snapshot")),
        StatusError::Alarm { member, name: "CORRUPT" } if member == id => {
            Some(Fault::new(FaultKind::Unusable, "has corrupt data"))
        }
        StatusError::Alarm { .. } | StatusError::Other => None,
    });
    let mut faults: Vec<Fault> = faults.collect();
    let list = MemberListRequest { linearizable: true };
    if timed(timeout, server.connection().member_list(list)).await.is_err() {
        faults.push(Fault::new(FaultKind::Unusable, "serves no linearizable reads"));
    }
    faults
}

fn verdict(stopping: u64, voters: &[Voter]) -> Verdict {
    let has_quorum = |without: Option<u64>, ignored: &[FaultKind]| {
        let matters = |fault: &Fault| {
            !ignored.contains(&fault.kind) && Some(fault.kind) != without.map(FaultKind::NoLink)
        };
        let is_usable = |it: &&Voter| Some(it.id) != without && !it.faults.iter().any(matters);
        let mut usable = voters.iter().filter(is_usable);
        voters.len() < 2 * usable.clone().count() && usable.any(|voter| !voter.is_witness)
    };
    // Once full disks have stopped the writes, a restart may be the way to free space.
    let is_full = |voter: &&Voter| voter.faults.iter().any(|it| it.kind == FaultKind::Full);
    let are_writes_stopped = voters.len() <= 2 * voters.iter().filter(is_full).count();
    let mut ignored = Vec::from_iter(are_writes_stopped.then_some(FaultKind::Full));
    if has_quorum(Some(stopping), &ignored) {
        return Verdict::Safe;
    }
    let why = reason(voters.iter().filter(|voter| voter.id != stopping).filter_map(|voter| {
        let fault = voter.faults.iter().find(|it| it.kind != FaultKind::NoLink(stopping))?;
        Some(format!("{} {}", voter.name, fault.description))
    }));
    ignored.push(FaultKind::Unprobed);
    if has_quorum(Some(stopping), &ignored) { Verdict::Unknown(why) } else { Verdict::Unsafe(why) }
}

#[cfg(test)]
mod tests {
    use super::{FaultKind::*, *};

    /// Returns the first letter of each voter's verdict, with `?` for unknown. The third voter is a
    /// witness.
    fn verdicts(faults: &[&[FaultKind]]) -> String {
        let voter = |(id, kinds): (u64, &&[FaultKind])| Voter {
            id,
            name: format!("n{id}"),
            is_witness: id == 3,
            faults: kinds.iter().map(|&kind| Fault::new(kind, "fails")).collect(),
        };
        let voters: Vec<Voter> = (1..).zip(faults).map(voter).collect();
        let letter = |voter: &Voter| match verdict(voter.id, &voters) {
            Verdict::Safe => 's',
            Verdict::Unsafe(_) => 'u',
            Verdict::Unknown(_) => '?',
        };
        voters.iter().map(letter).collect()
    }

    #[test]
    fn a_voter_is_safe_to_stop_only_if_a_usable_quorum_remains() {
        let cases: [(&[&[FaultKind]], &str); 10] = [
            (&[&[]], "u"),
            (&[&[], &[]], "uu"),
            (&[&[], &[], &[]], "sss"),
            (&[&[], &[Unusable], &[]], "usu"),
            (&[&[], &[Unprobed], &[]], "?s?"),
            (&[&[], &[Unusable, Unprobed], &[]], "usu"),
            (&[&[], &[NoLink(3)], &[NoLink(2)]], "uss"),
            (&[&[], &[], &[Full]], "uus"),
            (&[&[Full], &[Full], &[]], "sss"),
            (&[&[], &[Unprobed], &[], &[], &[]], "sssss"),
        ];
        for (faults, expected) in cases {
            assert_eq!(verdicts(faults), expected, "{faults:?}");
        }
    }
}
