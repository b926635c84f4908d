//! What all services of one server share.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use kontiki::{Raft, ReadMode, SoftState};
use kontiki_store::{ReadBounds, Store, StoreError};
use prost::Message;
use tokio::sync::{Semaphore, watch};

use crate::{
    api::{
        health::Health,
        http::page::WebPage,
        leases::{LeaseClock, Renewals},
        routes::API,
    },
    net::{
        budget::{Budget, SMALL_BYTES_MAX, Share},
        connections::Connections,
        grpc,
        handshakes::Handshakes,
    },
    proto::etcdserverpb as pb,
    state::{
        auth::AuthStore,
        machine::{Cues, KvMachine},
        members::Roster,
        wakeups::WakeUps,
    },
    status::{self, Failure, Refusal},
    storage::reserve::UnderWay,
    telemetry::{metrics::Meters, slow_log::SlowLog, top::Top, trace},
};

/// Large reads that run at once, each on a thread of its own. Two cores are kept busy by as
/// many; the rest cover reads that wait for the disk.
const LARGE_READS_MAX: usize = 8;

/// etcd's, too: then it asks again.
const SLOW_READ: Duration = Duration::from_millis(500);

/// An answer is in memory twice for a moment: as it was read, and as it is sent.
const ANSWER_COPIES: usize = 2;

/// The bounds of a request.
#[derive(Clone, Debug)]
pub(crate) struct Limits {
    pub(crate) request_bytes_max: usize,
    pub(crate) txn_ops_max: usize,
    pub(crate) request_timeout: Duration,
    pub(crate) election_timeout: Duration,
    /// How it is shown that a read is current.
    pub(crate) read_mode: ReadMode,
    /// Watchers that want to are told so often that there is nothing.
    pub(crate) watch_progress_interval: Duration,
    /// Web pages of these origins may use the gateway.
    pub(crate) cors: Vec<String>,
    /// Requests that are not gRPC may ask for these hosts. Empty: for any.
    pub(crate) hosts: Vec<String>,
    /// The most that the store may hold.
    pub(crate) quota_bytes: Option<u64>,
    /// JSON is not answered.
    pub(crate) has_no_gateway: bool,
    /// Whether there is a live page.
    pub(crate) web_page: WebPage,
    /// Where there is space for what is made on the way.
    pub(crate) data_dir: PathBuf,
}

/// One server, as its services see it.
pub(crate) struct Service {
    pub(crate) raft: Raft<KvMachine>,
    soft_state: watch::Receiver<SoftState>,
    pub(crate) store: Arc<Store>,
    pub(crate) roster: Arc<Roster>,
    pub(crate) limits: Limits,
    pub(crate) health: Health,
    pub(crate) meters: Meters,
    pub(crate) slow_log: SlowLog,
    pub(crate) top: Top,
    pub(crate) cues: Arc<Cues>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) handshakes: Handshakes,
    pub(crate) budget: Arc<Budget>,
    pub(crate) leases: Arc<LeaseClock>,
    pub(crate) auth: Arc<AuthStore>,
    pub(crate) renewals: Renewals,
    pub(crate) wake_ups: Arc<WakeUps>,
    pub(crate) under_way: UnderWay,
    /// A read that waits for a place costs no more than its request.
    large_reads: Arc<Semaphore>,
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").field("member", &self.roster.me()).finish_non_exhaustive()
    }
}

impl Service {
    pub(crate) fn new(
        raft: Raft<KvMachine>,
        store: Arc<Store>,
        roster: Arc<Roster>,
        limits: Limits,
        (health, slow_log): (Health, SlowLog),
        (cues, leases, auth): (Arc<Cues>, Arc<LeaseClock>, Arc<AuthStore>),
    ) -> Self {
        let large_reads = Arc::new(Semaphore::new(LARGE_READS_MAX));
        let soft_state = raft.watch();
        let meters = Meters::new(API);
        let connections = Arc::new(Connections::new());
        Self {
            raft,
            soft_state,
            store,
            roster,
            limits,
            health,
            meters,
            slow_log,
            top: Top::new(),
            cues,
            connections,
            handshakes: Handshakes::new(),
            budget: Budget::new(),
            leases,
            auth,
            renewals: Renewals::new(),
            wake_ups: Arc::default(),
            under_way: UnderWay::default(),
            large_reads,
        }
    }

    /// Returns when what is read from the store is linearizable.
    pub(crate) async fn read_barrier(&self) -> Result<(), Failure> {
        let barrier = self.raft.read_barrier_with(self.limits.read_mode);
        let (barrier, took) = trace::waiting(false, barrier, |index| *index).await;
        if SLOW_READ <= took {
            self.meters.read_slow();
        }
        barrier.map(drop).map_err(|error| {
            self.meters.read_failed();
            error.into()
        })
    }

    /// Refuses a read that would be served by this server alone, if what it has is a beginning of
    /// what it had.
    pub(crate) fn check_local(&self) -> Result<(), Failure> {
        if self.roster.own_alarms().corrupt { Err(status::refetching().into()) } else { Ok(()) }
    }

    /// Takes note of a read that met damage: nobody else hears of it.
    pub(crate) fn noted<T>(&self, answer: Result<T, StoreError>) -> Result<T, StoreError> {
        if let Err(StoreError::Fatal(fatal)) = &answer {
            self.cues.store_fault.send_replace(Some(fatal.clone()));
        }
        answer
    }

    /// Role, term and leader, as this server knows them.
    pub(crate) fn soft_state(&self) -> SoftState {
        *self.soft_state.borrow()
    }

    /// As [`soft_state`](Self::soft_state), with each change.
    pub(crate) fn watch_soft_state(&self) -> watch::Receiver<SoftState> {
        self.soft_state.clone()
    }

    /// The header of an answer.
    pub(crate) fn header(&self, revision: i64) -> pb::ResponseHeader {
        let (cluster_id, member_id) = self.roster.ids();
        let raft_term = self.soft_state().term.get();
        pb::ResponseHeader { cluster_id, member_id, revision, raft_term }
    }

    /// Answers a read that may be large or take its time. How much memory it needs is found out from
    /// the index, if it is much; then it waits until there is so much.
    pub(crate) async fn read<M: Message>(
        self: &Arc<Self>,
        share: &Share,
        read: impl Fn(&Self, ReadBounds<'_>) -> Result<M, StoreError> + Clone + Send + 'static,
    ) -> Result<grpc::Response, Failure> {
        let read = move |service: &Self, bounds: ReadBounds<'_>| Ok((read(service, bounds)?, ()));
        let (frame, ()) = self.read_frame(share, read).await?;
        Ok(grpc::message(frame))
    }

    /// As [`read`](Self::read), for one message of several, and with something that it does not say.
    pub(crate) async fn read_frame<M: Message, T: Send + 'static>(
        self: &Arc<Self>,
        share: &Share,
        read: impl Fn(&Self, ReadBounds<'_>) -> Result<(M, T), StoreError> + Clone + Send + 'static,
    ) -> Result<(Bytes, T), Failure> {
        let mut bytes_max = SMALL_BYTES_MAX / ANSWER_COPIES;
        loop {
            let charge = share.take(bytes_max.saturating_mul(ANSWER_COPIES)).await?;
            let read = read.clone();
            let work = move |service: &Self, is_wanted: &dyn Fn() -> bool| {
                let answer = read(service, ReadBounds { bytes_max, is_wanted });
                match service.noted(answer) {
                    Ok((answer, beside)) => Ok(Ok((grpc::encode_answer(&answer)?, beside, charge))),
                    Err(StoreError::NeedsRoom { bytes }) => Ok(Err(bytes)),
                    Err(error) => Err(error.into()),
                }
            };
            match self.beside(work).await? {
                Ok((frame, beside, charge)) => return Ok((share.hold(frame, charge), beside)),
                Err(bytes) if share.answer_bytes_max() < bytes => {
                    return Err(StoreError::TooLarge.into());
                }
                // More may be written meanwhile.
                Err(bytes) => bytes_max = bytes.saturating_add(bytes / 8),
            }
        }
    }

    /// Runs what takes its time beside the network thread, which has heartbeats to send. `work` can
    /// ask whether somebody still waits for it.
    pub(crate) async fn beside<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &dyn Fn() -> bool) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        trace::working(async {
            let place = Arc::clone(&self.large_reads).acquire_owned().await;
            let place = place.map_err(|_| Refusal::Stopped)?;
            let service = Arc::clone(self);
            let waiting = Arc::new(()); // dropped with this future
            let wanted = Arc::downgrade(&waiting);
            let answer = tokio::task::spawn_blocking(move || {
                let answer = work(&service, &|| 0 < wanted.strong_count());
                drop(place); // not before: a client that has gone frees no thread
                answer
            });
            let answer = answer.await.unwrap_or_else(|_| Err(Refusal::Stopped.into()));
            drop(waiting);
            answer
        })
        .await
    }
}
