//! Prepares a resource before the measurement.

use std::{cell::RefCell, rc::Rc, time::Instant};

use kontiki_server::proto::etcdserverpb as pb;
use tokio::task::{JoinSet, LocalSet};

use super::{
    list::Pages,
    resource::{Resource, state_of},
};
use crate::{bench::progress, failure::Failure};

const KEYS_PER_PAGE: i64 = 5_000;

/// More concurrent writers add only queueing.
const WRITERS_MAX: usize = 256;

/// How often a write may fail before the benchmark gives up.
const ATTEMPTS: usize = 5;

/// Reads the state of the objects that an earlier run left behind.
pub(super) async fn read_existing(resource: &Resource) -> Result<(), Failure> {
    let options = pb::RangeRequest { limit: KEYS_PER_PAGE, keys_only: true, ..Default::default() };
    let mut pages = Pages::new(resource, 0, options);
    while let Some(page) = pages.next().await {
        let page = page
            .map_err(|error| Failure::new(format!("cannot list {}: {error}", resource.prefix)))?;
        for pair in &page.kvs {
            if let Some(index) = resource.index_of(&pair.key) {
                resource.confirm(index, state_of(pair));
            }
        }
    }
    resource.advance(pages.revision());
    Ok(())
}

/// Creates the objects that do not exist, and returns their number.
pub(super) async fn create_missing(
    resource: &Rc<Resource>,
    writers: usize,
) -> Result<usize, Failure> {
    let missing = resource.states().enumerate().filter(|(_, state)| state.version == 0);
    let missing: Vec<usize> = missing.map(|(index, _)| index).collect();
    let count = missing.len();
    let queue = Rc::new(RefCell::new(missing.into_iter()));
    let bar = progress("loading pods", count as u64);
    let (set, mut tasks, origin) = (LocalSet::new(), JoinSet::new(), Instant::now());
    for _ in 0..writers.min(WRITERS_MAX) {
        let (resource, queue, bar) = (Rc::clone(resource), Rc::clone(&queue), bar.clone());
        let writer = async move {
            loop {
                let Some(index) = queue.borrow_mut().next() else { return Ok::<(), Failure>(()) };
                create(&resource, index, origin).await?;
                bar.inc(1);
            }
        };
        tasks.spawn_local_on(writer, &set);
    }
    let created = set.run_until(async {
        while let Some(ended) = tasks.join_next().await {
            ended.map_err(Failure::new)??;
        }
        Ok(count)
    });
    let created = created.await;
    bar.finish_and_clear();
    created
}

async fn create(resource: &Resource, index: usize, origin: Instant) -> Result<(), Failure> {
    let mut outcome = Ok(());
    for _ in 0..ATTEMPTS {
        outcome = resource.write(index, origin).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome.map_err(|error| Failure::new(format!("cannot load {}: {error}", resource.prefix)))
}
