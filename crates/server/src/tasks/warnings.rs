//! What operators must hear of at the level of warnings: once when it begins, and once when it is
//! over.

use std::{collections::BTreeMap, time::Duration};

use kontiki::{NodeId, Status, Timestamp};

/// Syncs of a healthy disk take milliseconds.
const DISK_PATIENCE: Duration = Duration::from_secs(1);

/// What a server has warned of, and is not over.
#[derive(Debug)]
pub(crate) struct Troubles {
    /// How long an election may take, and how long a peer may be silent.
    patience: Duration,
    /// Since when there is no leader.
    leaderless: Option<Timestamp>,
    is_lost: bool,
    is_stalled: bool,
    /// By their names: a member that was removed has none any more.
    silent: BTreeMap<NodeId, String>,
}

/// A server at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Moment {
    now: Timestamp,
    has_leader: bool,
    /// Since when the oldest write waits for the disk.
    oldest_write: Option<Timestamp>,
    /// When the newest message was sent that each has answered. Only a leader knows.
    peers: Vec<(NodeId, Timestamp)>,
}

impl From<&Status> for Moment {
    fn from(status: &Status) -> Self {
        Self {
            now: status.now,
            has_leader: status.soft_state.leader.is_some(),
            oldest_write: status.oldest_write,
            peers: status.progress.iter().map(|peer| (peer.id, peer.acked_at)).collect(),
        }
    }
}

/// Something to warn of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum News {
    QuorumLost,
    LeaderFound,
    DiskStalled,
    DiskWrites,
    PeerSilent(String),
    PeerAnswers(String),
}

impl Troubles {
    pub(crate) fn new(election_timeout: Duration) -> Self {
        let (leaderless, silent) = (None, BTreeMap::new());
        let patience = 3 * election_timeout;
        Self { patience, leaderless, is_lost: false, is_stalled: false, silent }
    }

    /// What has begun or ended since the last time.
    pub(crate) fn look(&mut self, moment: &Moment, name: impl Fn(NodeId) -> String) -> Vec<News> {
        let mut news = Vec::new();
        let now = moment.now;
        if moment.has_leader {
            self.leaderless = None;
            if std::mem::take(&mut self.is_lost) {
                news.push(News::LeaderFound);
            }
        } else if !self.is_lost && self.patience < now - *self.leaderless.get_or_insert(now) {
            self.is_lost = true;
            news.push(News::QuorumLost);
        }
        let is_stalled = moment.oldest_write.is_some_and(|at| DISK_PATIENCE < now - at);
        if std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled {
            news.push(if is_stalled { News::DiskStalled } else { News::DiskWrites });
        }
        // Who leads next says it again.
        self.silent.retain(|id, _| moment.peers.iter().any(|(peer, _)| peer == id));
        for &(peer, answered) in &moment.peers {
            let is_silent = self.patience < now - answered;
            if !is_silent && let Some(name) = self.silent.remove(&peer) {
                news.push(News::PeerAnswers(name));
            } else if is_silent && !self.silent.contains_key(&peer) {
                let name = name(peer);
                self.silent.insert(peer, name.clone());
                news.push(News::PeerSilent(name));
            }
        }
        news
    }
}

impl News {
    pub(crate) fn tell(&self) {
        match self {
            Self::QuorumLost => tracing::warn!(
                "there is no leader: a quorum is missing, or cannot be reached from here; nothing \
                 is written until enough servers are back",
            ),
            Self::LeaderFound => tracing::warn!("there is a leader again"),
            Self::DiskStalled => tracing::warn!(
                "the disk under the log does not write: a write waits for more than \
                 {DISK_PATIENCE:?}",
            ),
            Self::DiskWrites => tracing::warn!("the disk under the log writes again"),
            Self::PeerSilent(name) => tracing::warn!(
                name,
                "a member does not answer: it is down, or cannot be reached from here",
            ),
            Self::PeerAnswers(name) => tracing::warn!(name, "the member answers again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp(0) + Duration::from_secs(seconds)
    }

    /// What is told of moments, each a second after the other.
    fn told(moments: &[Moment]) -> Vec<(usize, News)> {
        let mut troubles = Troubles::new(Duration::from_secs(1));
        let name = |peer: NodeId| peer.to_string();
        let look = |(second, moment): (usize, &Moment)| {
            let moment = Moment { now: at(100 + second as u64), ..moment.clone() };
            troubles.look(&moment, name).into_iter().map(|news| (second, news)).collect::<Vec<_>>()
        };
        moments.iter().enumerate().flat_map(look).collect()
    }

    #[test]
    fn a_lost_quorum_is_told_once_and_its_end_once() {
        let (led, lost) = (Moment { has_leader: true, ..Moment::default() }, Moment::default());
        let mut moments = vec![lost.clone(); 3]; // an election is no trouble
        moments.push(led.clone());
        moments.extend(vec![lost; 8]);
        moments.extend([led.clone(), led]);
        assert_eq!(told(&moments), [(8, News::QuorumLost), (12, News::LeaderFound)]);
    }

    #[test]
    fn a_stalled_disk_is_told_once_and_its_end_once() {
        let idle = Moment { has_leader: true, ..Moment::default() };
        let stalled = Moment { oldest_write: Some(at(101)), ..idle.clone() };
        let mut moments = vec![idle.clone()];
        moments.extend(vec![stalled; 12]);
        moments.extend([idle.clone(), idle]);
        assert_eq!(told(&moments), [(3, News::DiskStalled), (13, News::DiskWrites)]);
    }

    #[test]
    fn a_silent_peer_is_told_once_and_its_end_once() {
        let leads = |answered: [u64; 2]| Moment {
            has_leader: true,
            peers: vec![(NodeId(2), at(answered[0])), (NodeId(3), at(answered[1]))],
            ..Moment::default()
        };
        let follows = Moment { has_leader: true, ..Moment::default() };
        let moments = [
            leads([100, 100]),
            leads([101, 100]),
            leads([102, 100]),
            leads([103, 100]),
            leads([104, 100]),
            leads([105, 100]),
            leads([106, 106]),
            leads([106, 106]),
            leads([106, 108]),
            leads([106, 109]),
            leads([106, 110]),
            follows, // nothing is known any more, and nothing said
            leads([112, 112]),
        ];
        let (n2, n3) = (NodeId(2).to_string(), NodeId(3).to_string());
        let expected = [
            (4, News::PeerSilent(n3.clone())),
            (6, News::PeerAnswers(n3)),
            (10, News::PeerSilent(n2)),
        ];
        assert_eq!(told(&moments), expected);
    }
}
