//! Polls the status of the servers of a development cluster.

use std::{
    process::ExitStatus,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use kontiki_server::proto::etcdserverpb::{StatusRequest, StatusResponse};
use tokio::time;

use super::cluster::Cluster;
use crate::client::Connection;

/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(400);

/// The minimum interval over which a rate is computed.
const RATE_INTERVAL: Duration = Duration::from_secs(1);

/// The state of one server at the latest poll.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct View {
    pub(super) state: State,
    /// 0 if the process was not started by `dev`.
    pub(super) pid: u32,
    pub(super) term: u64,
    pub(super) applied: u64,
    /// The index of its last log entry.
    pub(super) last: u64,
    /// The number of entries applied per second.
    pub(super) rate: u64,
    /// Whether it is a voter. `None` until its first response.
    pub(super) votes: Option<bool>,
    /// The exit status of the process that `dev` started, even if another one now serves its port.
    pub(super) ended: Option<ExitStatus>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    /// Running, but has not responded yet.
    #[default]
    Starting,
    Leader,
    Follower,
    /// Follows the leader, but stores no data.
    Witness,
    /// Receives the log, but does not vote yet.
    Learner,
    /// Responds, but knows no leader.
    NoLeader,
    /// Running, but has stopped responding.
    Silent,
    Dead,
}

impl State {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Witness => "witness",
            Self::Learner => "learner",
            Self::NoLeader => "no leader",
            Self::Silent => "no reply",
            Self::Dead => "dead",
        }
    }
}

/// Keeps a connection to each server.
pub(super) struct Watcher {
    endpoints: Vec<String>,
    clients: Vec<Option<Connection>>,
    last: Vec<View>,
    /// When the rates were last computed, and each server's applied index at that time.
    measured: (Instant, Vec<u64>),
}

impl Watcher {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let count = cluster.servers.len();
        Self {
            endpoints: (0..count).map(|index| cluster.endpoint(index)).collect(),
            clients: (0..count).map(|_| None).collect(),
            last: vec![View::default(); count],
            measured: (Instant::now(), Vec::new()),
        }
    }

    /// Updates the list of servers, keeping the connections and views of those that remain.
    pub(super) fn follow(&mut self, cluster: &Cluster) {
        let before = std::mem::replace(self, Self::new(cluster));
        let known = before.endpoints.iter().zip(before.clients).zip(before.last);
        for ((endpoint, client), last) in known {
            let Some(at) = self.endpoints.iter().position(|other| other == endpoint) else {
                continue;
            };
            if let (Some(place), Some(view)) = (self.clients.get_mut(at), self.last.get_mut(at)) {
                (*place, *view) = (client, last);
            }
        }
    }

    /// Polls all servers concurrently.
    pub(super) async fn poll(&mut self, cluster: &mut Cluster) -> Vec<View> {
        let queries =
            self.endpoints.iter().zip(&mut self.clients).map(async |(endpoint, client)| {
                let (connection, status) = query_status(endpoint, client.clone()).await.unzip();
                *client = connection;
                status
            });
        let responses = join_all(queries).await;
        let views = cluster.servers.iter_mut().zip(&self.last).zip(responses);
        self.last = views
            .map(|((server, last), response)| {
                let (pid, ended) = server.process();
                view(last, response, pid, ended, server.is_witness)
            })
            .collect();
        self.measure();
        self.last.clone()
    }

    /// Recomputes the rates, if enough time has passed for a stable value.
    fn measure(&mut self) {
        let (then, before) = &self.measured;
        let elapsed = then.elapsed();
        if elapsed < RATE_INTERVAL {
            return;
        }
        let milliseconds = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        for (index, view) in self.last.iter_mut().enumerate() {
            let before = before.get(index).copied().unwrap_or(view.applied);
            view.rate = view.applied.saturating_sub(before) * 1000 / milliseconds;
        }
        self.measured = (Instant::now(), self.last.iter().map(|view| view.applied).collect());
    }
}

/// Requests a server's status. Returns `None` on an error or a timeout.
pub(super) async fn query_status(
    endpoint: &str,
    client: Option<Connection>,
) -> Option<(Connection, StatusResponse)> {
    let query = async {
        let mut client = match client {
            Some(client) => client,
            None => super::connect(endpoint, STATUS_TIMEOUT).await.ok()?,
        };
        let status = client.status(StatusRequest {}).await.ok()?;
        Some((client, status))
    };
    time::timeout(STATUS_TIMEOUT, query).await.ok().flatten()
}

fn view(
    last: &View,
    response: Option<StatusResponse>,
    pid: u32,
    ended: Option<ExitStatus>,
    is_witness: bool,
) -> View {
    // If the process has exited but the port responds, the user has started the server manually.
    let pid = if ended.is_some() && response.is_some() { 0 } else { pid };
    match response {
        Some(status) => {
            let id = status.header.map_or(0, |header| header.member_id);
            let state = match status.leader {
                0 => State::NoLeader,
                leader if leader == id => State::Leader,
                _ if status.is_learner => State::Learner,
                _ if is_witness => State::Witness,
                _ => State::Follower,
            };
            View {
                state,
                pid,
                term: status.raft_term,
                applied: status.raft_applied_index,
                last: status.raft_index,
                rate: last.rate,
                votes: Some(!status.is_learner),
                ended,
            }
        }
        None => {
            let state = match last.state {
                _ if ended.is_some() => State::Dead,
                State::Starting => State::Starting,
                _ => State::Silent,
            };
            View { state, pid, ended, ..last.clone() }
        }
    }
}
