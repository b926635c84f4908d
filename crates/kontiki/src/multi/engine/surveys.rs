//! Sends a question to all healthy hosts and collects their answers.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_log::shared::{HostId, RegistryRecord, ReplicaState};
use kontiki_raft::Timestamp;
use tokio::sync::oneshot;

use super::Engine;
use crate::{
    GroupError, Placement,
    multi::{
        HostLane,
        log_writer::LogRequest,
        net::{
            survey::{Answer, Finding, Findings, Question},
            wire::Item,
        },
    },
};

pub(super) struct Survey {
    question: Question,
    findings: BTreeMap<HostId, Finding>,
    /// The hosts that any answer has listed.
    known: BTreeSet<HostId>,
    deadline: Timestamp,
    reply: oneshot::Sender<Findings>,
}

impl Engine {
    pub(super) fn begin_survey(
        &mut self,
        now: Timestamp,
        question: Question,
        reply: oneshot::Sender<Findings>,
    ) {
        let (id, host) = (self.setup.random(), self.identity.host);
        let answer = self.answer(now, host, &question);
        let deadline = now + self.setup.settings.request_timeout;
        let (findings, known) = Default::default();
        self.surveys.insert(id, Survey { question, findings, known, deadline, reply });
        self.on_answer(now, id, host, answer);
        self.send_question(id);
    }

    pub(super) fn retry_surveys(&mut self, now: Timestamp) {
        for id in self.surveys.keys().copied().collect::<Vec<_>>() {
            self.maybe_finish_survey(now, id);
            self.send_question(id);
        }
    }

    pub(super) fn on_answer(&mut self, now: Timestamp, id: u64, from: HostId, answer: Answer) {
        let Some(survey) = self.surveys.get_mut(&id) else { return };
        survey.known.extend(answer.peers);
        survey.findings.insert(from, answer.finding);
        self.maybe_finish_survey(now, id);
    }

    /// Returns the peers that can be expected to answer, and have not done so.
    fn awaited(&self, survey: &Survey) -> Vec<HostId> {
        let peers = &self.context.peers;
        let mut hosts = peers.healthy();
        hosts.retain(|host| !peers.is_outdated(*host) && !survey.findings.contains_key(host));
        hosts
    }

    fn send_question(&mut self, id: u64) {
        let Some(survey) = self.surveys.get(&id) else { return };
        let item = Item::Question(id, survey.question.clone());
        for host in self.awaited(survey) {
            self.context.peers.send(host, HostLane::Control, &item);
        }
    }

    fn maybe_finish_survey(&mut self, now: Timestamp, id: u64) {
        let survey = &self.surveys[&id];
        let has_leader =
            |it: &Finding| matches!(it, Finding::Placed(Placement { leader: Some(_), .. }));
        let is_waiting = now < survey.deadline && !survey.reply.is_closed();
        if is_waiting
            && !survey.findings.values().any(has_leader)
            && !self.awaited(survey).is_empty()
        {
            return;
        }
        let Survey { findings, mut known, reply, .. } = self.surveys.remove(&id).expect("above");
        let peers = &self.context.peers;
        known.retain(|host| !findings.contains_key(host));
        let outdated = known.iter().find(|host| peers.is_outdated(**host));
        let missing = match outdated {
            Some(&host) => Some(GroupError::Outdated(host)),
            None => known.first().copied().map(GroupError::Unreachable),
        };
        drop(reply.send(Findings { found: findings.into_values().collect(), missing }));
    }

    pub(super) fn answer(&mut self, now: Timestamp, from: HostId, question: &Question) -> Answer {
        let finding = match *question {
            Question::Locate(group) => match (self.entries.get(&group), self.groups.get(group)) {
                (Some(entry), _) if entry.state == ReplicaState::Deleted => Finding::Deleted,
                (_, Some(running)) => Finding::Placed(running.placement()),
                (_, None) => Finding::Nothing,
            },
            Question::Replace { lost, ref kinds } => self.replace_members(now, lost, from, kinds),
            Question::Forget { host, is_confirmed } => self.forget_host(host, is_confirmed),
        };
        let finding = match finding {
            Finding::Nothing if question.subject().is_some() => {
                self.reopening_group().map_or(Finding::Nothing, Finding::Opening)
            }
            finding => finding,
        };
        let mut peers = self.context.peers.listed();
        peers.retain(|&host| {
            Some(host) != question.subject() || self.context.peers.is_healthy(host)
        });
        Answer { peers, finding }
    }

    fn forget_host(&mut self, host: HostId, is_confirmed: bool) -> Finding {
        let peers = &mut self.context.peers;
        if let Some((group, _)) = self.groups.iter().find(|(_, it)| it.has_member_on(host)) {
            return Finding::AlreadyPlaced(group, host);
        }
        if host == self.identity.host || peers.is_healthy(host) {
            return Finding::Running;
        }
        if is_confirmed && let Some(record) = peers.forget(host) {
            self.context.log.push(LogRequest::Record(RegistryRecord::Peer(host, record)));
        }
        if is_confirmed && peers.is_recording(host) {
            Finding::InProgress
        } else {
            Finding::Nothing
        }
    }
}
