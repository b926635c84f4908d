//! One client that keeps writing during another operation, and notes its longest wait.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{history, stopwatch::milliseconds_since};
use crate::{
    Result,
    protocol::{blocking::Client, etcd},
};

const TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(2);

/// Puts random ones of the first `keys` keys while `operation` runs, and adds the longest put to its
/// result.
pub(super) fn during(
    endpoint: SocketAddr,
    keys: u64,
    operation: impl FnOnce() -> Result<Value>,
) -> Result<Value> {
    let mut client = Client::connect(endpoint, TIMEOUT)?;
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(|| -> Result<f64> {
            let mut rng = fastrand::Rng::with_seed(1);
            let mut longest = 0.0_f64;
            while !is_done.load(Ordering::Relaxed) {
                let mut put = Vec::new();
                etcd::put(&mut put, history::key(rng.u64(..keys)).as_bytes(), &history::VALUE);
                let start = Instant::now();
                client.request(etcd::PUT, &put, |_| ())?;
                longest = longest.max(milliseconds_since(start));
                thread::sleep(INTERVAL);
            }
            Ok(longest)
        });
        let result = operation();
        is_done.store(true, Ordering::Relaxed);
        let longest = writer.join().map_err(|_| "the writer thread panicked")?;
        let mut result = result?;
        result["longest_put_ms"] = json!(longest?);
        Ok(result)
    })
}
