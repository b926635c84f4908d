//! One Raft group on simulated disks, run by standalone nodes or by hosts.

pub(crate) mod gates;
pub(crate) mod machines;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use kontiki::{Compaction, Disk, Host, LogOptions, Raft};
use kontiki_disk::sim::SimDisk;
use kontiki_test_support::HookedDisk;
use tokio::time::{Instant, sleep};

use self::{
    gates::{GateHooks, Gates},
    machines::{Change, Machine, WriteError},
};
use crate::support::{WAIT_LIMIT, eventually, free_address, quick, small_log};

/// The data directory on each member's disk.
pub(crate) const DATA_DIR: &str = "data";

/// The group's ID on hosts.
pub(crate) const GROUP: u64 = 1;

const KIND: &str = "map";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Runtime {
    Standalone,
    Host,
}

/// The settings of all members.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) runtime: Runtime,
    /// The members have the IDs from 1 to this number.
    pub(crate) members: u64,
    /// The size of each disk, which a persistent state machine shares with the log.
    pub(crate) capacity: u64,
    pub(crate) compaction: Compaction,
    pub(crate) log: LogOptions,
    pub(crate) request_timeout: Duration,
}

impl Setup {
    /// One member with a large disk and small log segments.
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self {
            runtime,
            members: 1,
            capacity: 1 << 40,
            compaction: Compaction::default(),
            log: small_log(),
            request_timeout: Duration::from_secs(10),
        }
    }
}

pub(crate) struct Cluster<M: Machine> {
    /// A change takes effect when a member starts.
    pub(crate) setup: Setup,
    members: BTreeMap<u64, Member<M>>,
}

struct Member<M: Machine> {
    address: String,
    disk: SimDisk,
    gates: Arc<Gates>,
    running: Option<Running<M>>,
}

/// A running member.
pub(crate) enum Running<M: Machine> {
    Standalone(Raft<M>),
    Host(Host),
}

impl<M: Machine> Running<M> {
    pub(crate) async fn shutdown(self) {
        match self {
            Self::Standalone(raft) => raft.shutdown().await.unwrap(),
            Self::Host(host) => host.shutdown().await.unwrap(),
        }
    }
}

impl<M: Machine> Cluster<M> {
    /// Starts all members, and waits until each of them serves reads.
    pub(crate) async fn start(setup: Setup) -> Self {
        let ids = 1..=setup.members;
        let member = |id| {
            let disk = SimDisk::with_seed(id);
            disk.set_capacity(setup.capacity);
            (id, Member { address: free_address(), disk, gates: Arc::default(), running: None })
        };
        let members = ids.clone().map(member).collect();
        let mut cluster = Self { setup, members };
        for id in ids.clone() {
            cluster.launch(id).await;
        }
        if cluster.setup.runtime == Runtime::Host {
            cluster.host(1).create::<M>(GROUP, KIND, ids.clone()).await.unwrap();
        }
        for id in ids {
            cluster.wait_until_open(id).await;
            cluster.sizes(id).await;
        }
        cluster
    }

    /// Starts a member again, after shutting it down if it is running.
    pub(crate) async fn restart(&mut self, id: u64) {
        self.stop(id).await;
        self.launch(id).await;
        self.wait_until_open(id).await;
    }

    /// Shuts a member down if it is running.
    pub(crate) async fn stop(&mut self, id: u64) {
        if let Some(running) = self.take(id) {
            running.shutdown().await;
        }
    }

    /// Leaves the shutdown of a member to the caller.
    pub(crate) fn take(&mut self, id: u64) -> Option<Running<M>> {
        self.members.get_mut(&id).unwrap().running.take()
    }

    async fn launch(&mut self, id: u64) {
        let running = match self.setup.runtime {
            Runtime::Standalone => Running::Standalone(self.launch_node(id).await),
            Runtime::Host => Running::Host(self.launch_host(id).await),
        };
        self.members.get_mut(&id).unwrap().running = Some(running);
    }

    async fn launch_node(&self, id: u64) -> Raft<M> {
        let machine = M::open(self.disk(id)).unwrap();
        let is_new = self.disk(id).list(DATA_DIR.as_ref()).is_err();
        // `join` uses the stored identity, which a forced recovery may have changed.
        let builder = if is_new {
            Raft::builder(id, machine).bootstrap(self.addresses())
        } else {
            Raft::joiner(machine).join(self.addresses().map(|(_, address)| address))
        };
        let builder = builder
            .listen(&self.members[&id].address)
            .disk(self.gated_disk(id))
            .data_dir(DATA_DIR)
            .log_options(self.setup.log.clone())
            .compaction(self.setup.compaction)
            .request_timeout(self.setup.request_timeout)
            .tune(quick);
        builder.start().await.unwrap()
    }

    async fn launch_host(&self, id: u64) -> Host {
        let disk = self.disk(id).clone();
        let builder = Host::builder(id)
            .peers(self.addresses())
            .machines(KIND, move |_| M::open(&disk))
            .disk(self.gated_disk(id))
            .data_dir(DATA_DIR)
            .log_options(self.setup.log.clone())
            .compaction(self.setup.compaction)
            .request_timeout(self.setup.request_timeout)
            .tune(quick);
        builder.start().await.unwrap()
    }

    fn addresses(&self) -> impl Iterator<Item = (u64, String)> {
        self.members.iter().map(|(id, member)| (*id, member.address.clone()))
    }

    fn gated_disk(&self, id: u64) -> Arc<dyn Disk> {
        HookedDisk::new(self.disk(id).clone(), GateHooks::new(self.gates(id)))
    }

    async fn wait_until_open(&self, id: u64) {
        if let Running::Host(host) = self.running(id) {
            eventually("the replica is open", || async { host.group::<M>(GROUP).ok() }).await;
        }
    }

    fn running(&self, id: u64) -> &Running<M> {
        self.members[&id].running.as_ref().expect("the member is not running")
    }

    pub(crate) fn disk(&self, id: u64) -> &SimDisk {
        &self.members[&id].disk
    }

    pub(crate) fn gates(&self, id: u64) -> &Arc<Gates> {
        &self.members[&id].gates
    }

    pub(crate) fn host(&self, id: u64) -> &Host {
        match self.running(id) {
            Running::Host(host) => host,
            Running::Standalone(_) => panic!("the member is a standalone node"),
        }
    }

    pub(crate) fn raft(&self, id: u64) -> Raft<M> {
        match self.running(id) {
            Running::Standalone(raft) => raft.clone(),
            Running::Host(host) => host.group(GROUP).unwrap(),
        }
    }

    /// Stores a value of `size` bytes through member `id`.
    pub(crate) async fn put(&self, id: u64, key: u32, size: usize) -> Result<(), WriteError> {
        M::write(&self.raft(id), Change::put(key, size)).await
    }

    /// Deletes a key through member `id`.
    pub(crate) async fn delete(&self, id: u64, key: u32) -> Result<(), WriteError> {
        M::write(&self.raft(id), Change::Delete(key)).await
    }

    /// Waits for a linearizable read on member `id`, and returns the size of each key's value.
    pub(crate) async fn sizes(&self, id: u64) -> BTreeMap<u32, usize> {
        let raft = self.raft(id);
        let deadline = Instant::now() + WAIT_LIMIT;
        loop {
            match raft.read(|machine| machine.map().sizes()).await {
                Ok(sizes) => return sizes,
                Err(error) => assert!(
                    Instant::now() < deadline,
                    "member {id} serves no reads: {error}{}",
                    self.describe().await
                ),
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns the name and size of each file on a member's disk.
    pub(crate) fn files(&self, id: u64) -> Vec<(PathBuf, u64)> {
        let disk = self.disk(id);
        let with_size =
            |path: PathBuf| disk.open(&path).and_then(|file| Ok((path, file.len()?))).ok();
        disk.files().into_iter().filter_map(with_size).collect()
    }

    /// Describes the running members and their disks, for the message of a failed test.
    pub(crate) async fn describe(&self) -> String {
        let mut text = String::new();
        for (&id, _) in self.members.iter().filter(|(_, member)| member.running.is_some()) {
            let status = self.raft(id).status().await;
            let mut files = self.files(id);
            files.retain(|(path, _)| path.starts_with(DATA_DIR));
            text += &format!("\n{status:?}\n{} bytes used: {files:?}", self.disk(id).used());
        }
        text
    }
}
