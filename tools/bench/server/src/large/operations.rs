//! The operations that are measured on a large store. Each returns the text of its result.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::data::{Data, TXN_PUTS};
use kontiki_test_support::{procfs, raw};

use crate::{
    Result,
    cluster::{Cluster, failures},
    load::proc_sample,
    protocol::{blocking::Client, etcd, status::status_of},
};

/// The limit for a restart and for a response.
const TIMEOUT: Duration = Duration::from_secs(900);

const WRITE_BYTES_PER_SECOND: f64 = 20e6;
const COMPACTIONS: usize = 3;

/// A loaded server.
pub(super) struct Member {
    pub(super) cluster: Cluster,
    pub(super) data: Data,
    pub(super) namespaces: u64,
    /// The time before each compaction.
    pub(super) interval: Duration,
    pub(super) list_time_max: Duration,
}

impl Member {
    pub(super) fn load(&mut self) -> Result<String> {
        let start = Instant::now();
        self.namespaces = self.data.load(&mut self.cluster)?;
        let gigabytes = status_of(self.cluster.endpoint())?.db_size as f64 / 1e9;
        Ok(format!("{} keys, {gigabytes:.2} GB in {:.1?}", self.keys(), start.elapsed()))
    }

    fn keys(&self) -> u64 {
        self.namespaces * self.data.namespace_keys()
    }

    fn connect(&self) -> Result<Client> {
        Client::connect(self.cluster.endpoint(), TIMEOUT)
    }

    pub(super) fn restart(&mut self) -> Result<String> {
        let elapsed = self.cluster.restart_within(TIMEOUT)?.elapsed();
        let resident = proc_sample(self.cluster.pid()).rss_kb >> 10;
        Ok(format!("{elapsed:.2?}, then {resident} MiB"))
    }

    /// Compacts several times while a client overwrites one namespace after the other.
    pub(super) fn compact(&mut self) -> Result<String> {
        let is_done = AtomicBool::new(false);
        let start = Instant::now();
        let (times, loads) = thread::scope(|scope| {
            let writer = scope.spawn(|| self.overwrite(&is_done));
            let times: Result<Vec<_>> = (0..COMPACTIONS).map(|_| self.compact_once()).collect();
            is_done.store(true, Ordering::Relaxed);
            (times, writer.join())
        });
        let loads = loads.map_err(|_| "the writer thread panicked")??;
        let puts: u64 = loads.iter().filter_map(|it| it["ops"].as_u64()).sum();
        let rate = puts as f64 * self.data.put_bytes() / 1e6 / start.elapsed().as_secs_f64();
        let failed: u64 = loads.iter().map(failures).sum();
        Ok(format!("{} at {rate:.1} MB/s; {failed} writes failed", times?.join(", ")))
    }

    fn overwrite(&self, is_done: &AtomicBool) -> Result<Vec<Value>> {
        let rate = WRITE_BYTES_PER_SECOND / self.data.put_bytes() / TXN_PUTS as f64;
        let namespaces = (0..self.namespaces).cycle();
        namespaces
            .take_while(|_| !is_done.load(Ordering::Relaxed))
            .map(|it| {
                self.cluster.generate_load(&format!("{} --rate {rate}", self.data.command(it)))
            })
            .collect()
    }

    fn compact_once(&self) -> Result<String> {
        thread::sleep(self.interval);
        // If the writer has stalled, the current revision is already compacted.
        let mut txn = Vec::new();
        etcd::txn_put_op(&mut txn, 2, b"compaction", b"");
        let mut client = self.connect()?;
        client.request(etcd::TXN, &txn, |_| ())?;
        txn.clear();
        etcd::txn_delete_op(&mut txn, b"compaction");
        let request = etcd::physical_compaction(client.request(etcd::TXN, &txn, etcd::revision)?);
        let start = Instant::now();
        client.request(etcd::COMPACT, &request, |_| ())?;
        Ok(format!("{:.1?}", start.elapsed()))
    }

    pub(super) fn list(&mut self) -> Result<String> {
        let start = Instant::now();
        let keys = self.connect()?.list(|_| start.elapsed() < self.list_time_max)?;
        if keys != self.keys() {
            return Err(format!("{keys} of {} keys in {:.1?}", self.keys(), start.elapsed()));
        }
        Ok(format!("{:.1?}", start.elapsed()))
    }

    /// Receives the stream of `snapshot save`, and discards it.
    pub(super) fn back_up(&mut self) -> Result<String> {
        let start = Instant::now();
        let mut first = None;
        let mut bytes = 0;
        self.connect()?.stream(etcd::SNAPSHOT, &[], |message| {
            first.get_or_insert_with(|| start.elapsed());
            bytes += message.len();
        })?;
        let first = first.ok_or("the stream is empty")?;
        let gigabytes = bytes as f64 / 1e9;
        Ok(format!("{gigabytes:.2} GB in {:.1?}; first byte after {first:.1?}", start.elapsed()))
    }

    /// Runs an operation, and returns its result and the peak resident memory in MiB.
    pub(super) fn with_peak(&mut self, run: super::Operation) -> (Result<String>, u64) {
        // Resets the peak. If the kernel does not allow that, the result is an upper bound.
        procfs::reset_peak(self.cluster.pid()).ok();
        let result = run(self);
        (result, proc_sample(self.cluster.pid()).peak_rss_kb >> 10)
    }

    /// Returns a gauge of bytes in MiB, if the server has it.
    pub(super) fn gauge(&self, name: &str) -> Option<f64> {
        Some(raw::try_metric::<f64>(self.cluster.endpoint(), name)? / f64::from(1 << 20))
    }
}
