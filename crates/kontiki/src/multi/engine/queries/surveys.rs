//! Sends a question to all healthy hosts and collects their answers.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_log::shared::HostId;
use kontiki_raft::Timestamp;
use tokio::sync::oneshot;

use crate::{
    GroupError,
    multi::{
        HostLane, Placement,
        net::{
            peers::Peers,
            survey::{Answer, Finding, Findings, Question},
            wire::Item,
        },
    },
};

/// The surveys that wait for answers, by ID.
#[derive(Default)]
pub(super) struct Surveys(BTreeMap<u64, Survey>);

struct Survey {
    question: Question,
    findings: BTreeMap<HostId, Finding>,
    /// The hosts that any answer has listed.
    known: BTreeSet<HostId>,
    deadline: Timestamp,
    reply: oneshot::Sender<Findings>,
}

impl Surveys {
    pub(super) fn open(
        &mut self,
        id: u64,
        question: Question,
        deadline: Timestamp,
        reply: oneshot::Sender<Findings>,
    ) {
        let survey =
            Survey { question, findings: BTreeMap::new(), known: BTreeSet::new(), deadline, reply };
        self.0.insert(id, survey);
    }

    /// Sends the question of an unfinished survey to the peers that have not answered.
    pub(super) fn send(&self, id: u64, peers: &mut Peers) {
        let Some(survey) = self.0.get(&id) else { return };
        let item = Item::Question(id, survey.question.clone());
        for host in survey.awaited(peers) {
            peers.send(host, HostLane::Control, &item);
        }
    }

    pub(super) fn retry(&mut self, now: Timestamp, peers: &mut Peers) {
        for id in self.0.keys().copied().collect::<Vec<_>>() {
            self.maybe_finish(now, id, peers);
            self.send(id, peers);
        }
    }

    pub(super) fn on_answer(
        &mut self,
        now: Timestamp,
        id: u64,
        from: HostId,
        answer: Answer,
        peers: &Peers,
    ) {
        let Some(survey) = self.0.get_mut(&id) else { return };
        survey.known.extend(answer.peers);
        survey.findings.insert(from, answer.finding);
        self.maybe_finish(now, id, peers);
    }

    fn maybe_finish(&mut self, now: Timestamp, id: u64, peers: &Peers) {
        if self.0[&id].is_waiting(now, peers) {
            return;
        }
        let Survey { findings, mut known, reply, .. } = self.0.remove(&id).expect("above");
        known.retain(|host| !findings.contains_key(host));
        let missing = known.first().copied().map(GroupError::Unreachable);
        drop(reply.send(Findings { found: findings.into_values().collect(), missing }));
    }
}

impl Survey {
    /// Returns the peers that can be expected to answer, and have not done so.
    fn awaited(&self, peers: &Peers) -> Vec<HostId> {
        let mut hosts = peers.healthy();
        hosts.retain(|host| !self.findings.contains_key(host));
        hosts
    }

    fn is_waiting(&self, now: Timestamp, peers: &Peers) -> bool {
        // One placement with a leader locates a group.
        let has_leader = |finding: &Finding| {
            matches!(finding, Finding::Placed(Placement { leader: Some(_), .. }))
        };
        now < self.deadline
            && !self.reply.is_closed()
            && !self.findings.values().any(has_leader)
            && !self.awaited(peers).is_empty()
    }
}
