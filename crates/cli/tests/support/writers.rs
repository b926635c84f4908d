//! Writers of distinct keys, which reveal failed, lost and duplicated requests.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use etcd_client::{Client, GetOptions};
use tokio::{
    task::{JoinHandle, spawn_local},
    time::{sleep, timeout},
};

use crate::servers::until;

/// The prefix of every key and value.
pub(crate) const PREFIX: &str = "confidential/";

const WRITERS_PER_CLIENT: usize = 6;

#[derive(Default)]
pub(crate) struct Writers {
    issued: Cell<u64>,
    /// The key and revision of each acknowledged write.
    acknowledged: RefCell<Vec<(String, i64)>>,
    pub(crate) errors: RefCell<Vec<String>>,
    tasks: RefCell<Vec<JoinHandle<()>>>,
    is_stopping: Cell<bool>,
}

impl Writers {
    pub(crate) fn start(self: &Rc<Self>, client: &Client, time_limit: Duration) {
        self.is_stopping.set(false);
        for _ in 0..WRITERS_PER_CLIENT {
            let task = spawn_local(Rc::clone(self).write(client.clone(), time_limit));
            self.tasks.borrow_mut().push(task);
        }
    }

    async fn write(self: Rc<Self>, mut client: Client, time_limit: Duration) {
        while !self.is_stopping.get() {
            let key = format!("{PREFIX}{}", self.issued.replace(self.issued.get() + 1));
            match timeout(time_limit, client.put(&*key, &*key, None)).await {
                Ok(Ok(put)) => {
                    self.acknowledged.borrow_mut().push((key, put.header().unwrap().revision()));
                }
                failed => {
                    self.errors.borrow_mut().push(format!("{key}: {failed:?}"));
                    sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }

    /// Waits for more acknowledgements than there can be requests in flight.
    pub(crate) async fn until_progress(&self) {
        let count = || self.acknowledged.borrow().len();
        let target = count() + 4 * self.tasks.borrow().len();
        until("writes succeed", async || (target <= count()).then_some(())).await;
    }

    /// Waits for the requests in flight.
    pub(crate) async fn stop(&self) {
        self.is_stopping.set(true);
        for task in self.tasks.take() {
            task.await.unwrap();
        }
    }

    /// Asserts that no write was applied twice, and that each acknowledged one has its revision.
    pub(crate) async fn assert_applied_once(&self, client: &mut Client) {
        let options = GetOptions::new().with_prefix();
        let stored =
            until("a read", async || client.get(PREFIX, Some(options.clone())).await.ok()).await;
        assert!(stored.kvs().iter().all(|pair| pair.version() == 1), "a write was applied twice");
        for (key, revision) in &*self.acknowledged.borrow() {
            let at = stored.kvs().binary_search_by_key(&key.as_bytes(), |pair| pair.key());
            assert_eq!(at.map(|at| stored.kvs()[at].mod_revision()), Ok(*revision), "{key}");
        }
    }
}
