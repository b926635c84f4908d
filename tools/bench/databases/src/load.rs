//! The write workload and its closed-loop callers. The hiqlite benchmark includes this file too.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

pub(crate) const CREATE: &str =
    "CREATE TABLE events (id INTEGER PRIMARY KEY, tag INTEGER, body TEXT)";
pub(crate) const INSERT: &str = "INSERT INTO events (tag, body) VALUES ($1, $2)";
pub(crate) const BODY_BYTES: usize = 100;

pub(crate) const WARM_UP: Duration = Duration::from_secs(1);
pub(crate) const MEASURED: Duration = Duration::from_secs(4);

/// Returns the successful writes per second of `callers` tasks.
pub(crate) async fn writes_per_second<F: Future<Output = bool> + Send>(
    callers: usize,
    write: impl Fn() -> F + Clone + Send + 'static,
) -> f64 {
    let count = Arc::new(AtomicU64::new(0));
    let is_done = Arc::new(AtomicBool::new(false));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..callers {
        let (count, is_done, write) = (Arc::clone(&count), Arc::clone(&is_done), write.clone());
        tasks.spawn(async move {
            while !is_done.load(Relaxed) {
                count.fetch_add(write().await.into(), Relaxed);
            }
        });
    }
    tokio::time::sleep(WARM_UP).await;
    let before = count.load(Relaxed);
    let started = Instant::now();
    tokio::time::sleep(MEASURED).await;
    let rate = (count.load(Relaxed) - before) as f64 / started.elapsed().as_secs_f64();
    is_done.store(true, Relaxed);
    tasks.join_all().await;
    rate
}
