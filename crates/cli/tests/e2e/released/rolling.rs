//! A rolling upgrade while authenticated clients write, renew leases and take locks.

use std::{
    cell::{Cell, RefCell},
    fs,
    path::Path,
    rc::Rc,
    time::Duration,
};

use etcd_client::{Client, ConnectOptions, Error, GetOptions, LockOptions, Permission, PutOptions};
use tokio::{
    task::spawn_local,
    time::{sleep, timeout},
};

use super::{CURRENT_LEVEL, ask, until_level};
use crate::servers::{Servers, binary, run, shared, until};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Of the lease that is renewed throughout, in seconds.
const RENEWED_TTL: i64 = 10;

/// Of the leases of contenders. They outlast the test, so an expiry cannot explain two holders.
const CONTENDER_TTL: i64 = 3600;

#[test]
fn rolling_restarts_keep_writes_permissions_leases_and_locks() {
    upgrade_from(binary().as_ref());
}

#[cfg(feature = "release-tests")]
#[test]
fn an_upgrade_from_the_release_keeps_writes_permissions_leases_and_locks() {
    upgrade_from(&super::released_binary());
}

fn upgrade_from(release: &Path) {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = start_released_cluster(release).await;
        let root = User::log_in(&servers, "root").await;
        let app = User::log_in(&servers, "app").await;
        let load = Rc::new(Workload { app, ..Workload::default() });
        let (lease, lock_key) = hold_key_and_lock(&load.app).await;
        let mut tasks = vec![spawn_local(Rc::clone(&load).renew(lease))];
        for number in 0..3 {
            tasks.push(spawn_local(Rc::clone(&load).write(number)));
            tasks.push(spawn_local(Rc::clone(&load).contend()));
        }
        load.until_progress().await;

        // Includes a rollback, so the release must read what this build has written.
        let steps = [(0, false), (1, false), (0, true), (2, false), (0, false)];
        for (step, (index, is_released)) in steps.into_iter().enumerate() {
            servers.stop(index).await;
            servers.set_program(index, if is_released { release } else { binary().as_ref() });
            servers.start(index);
            root.transfer_leadership(index).await;
            let mut leader = root.clients[index].clone();
            leader.role_add(format!("step{step}")).await.unwrap();
            load.until_progress().await;
            // Leaders of both versions fail while the versions are mixed.
            servers.kill(index);
            load.until_progress().await;
            servers.start(index);
            root.transfer_leadership(index).await;
        }
        until_level(&servers, CURRENT_LEVEL).await;
        root.clients[0].clone().role_add("upgraded").await.unwrap();
        load.until_progress().await;

        // Recovery spans the entries of both versions, with the store and without it.
        for index in 0..2 {
            servers.kill(index);
            if index == 1 {
                fs::remove_dir_all(servers.data_dir(index).join("member/store")).unwrap();
            }
            servers.start(index);
            root.transfer_leadership(index).await;
            load.until_progress().await;
        }

        for (index, client) in root.clients.iter().enumerate() {
            load.assert_writes_exist(index).await;
            assert_auth_intact(&servers.endpoint(index));
            for key in [&b"app/leased"[..], &lock_key] {
                let found = client.clone().get(key, None).await.unwrap();
                assert_eq!(found.kvs().first().map(|pair| pair.lease()), Some(lease));
            }
        }
        load.is_stopping.set(true);
        for task in tasks {
            task.await.unwrap();
        }
        until("the abandoned lease expires", async || {
            let found = root.retry(async |client| client.get("app/leased", None).await).await;
            found.kvs().is_empty().then_some(())
        })
        .await;
    }));
}

async fn start_released_cluster(release: &Path) -> Servers {
    let mut servers = Servers::unstarted();
    servers.set_flag("--bcrypt-cost=4");
    (0..3).for_each(|index| servers.set_program(index, release));
    servers.start_all().await;
    let mut client = servers.client(0).await;
    for name in ["root", "app"] {
        client.user_add(name, "secret", None).await.unwrap();
        client.role_add(name).await.unwrap();
        client.user_grant_role(name, name).await.unwrap();
    }
    client
        .role_grant_permission("app", Permission::read_write("app/").with_prefix())
        .await
        .unwrap();
    client.auth_enable().await.unwrap();
    servers
}

/// Attaches a key and a lock to a new lease. Returns the lease and the lock's key.
async fn hold_key_and_lock(user: &User) -> (i64, Vec<u8>) {
    let mut client = user.clients[0].clone();
    let lease = client.lease_grant(RENEWED_TTL, None).await.unwrap().id();
    client.put("app/leased", "", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let lock = client.lock("app/held", Some(LockOptions::new().with_lease(lease))).await.unwrap();
    (lease, lock.key().to_vec())
}

fn assert_auth_intact(endpoint: &str) {
    for (args, expected) in [
        (&["get", "app/leased"][..], "user name is empty"),
        (&["put", "other", "v", "--user=app:secret"], "permission denied"),
        (&["role", "list", "--user=root:secret"], "step0\nstep1\nstep2\nstep3\nstep4\nupgraded"),
    ] {
        let output = ask(endpoint, args);
        assert!(output.contains(expected), "{args:?}: {output}");
    }
}

/// A user's clients, one per member. They keep the tokens that the release has issued.
#[derive(Default)]
struct User {
    clients: Vec<Client>,
}

impl User {
    async fn log_in(servers: &Servers, name: &str) -> Self {
        let mut clients = Vec::new();
        for endpoint in servers.endpoints() {
            let options = ConnectOptions::new().with_user(name, "secret");
            clients.push(Client::connect([endpoint], Some(options)).await.unwrap());
        }
        Self { clients }
    }

    /// Sends a request to a random member, which may be down.
    async fn attempt<T>(&self, send: &impl AsyncFn(&mut Client) -> Result<T, Error>) -> Option<T> {
        let mut client = Box::new(fastrand::choice(&self.clients).unwrap().clone());
        timeout(REQUEST_TIMEOUT, Box::pin(send(&mut client))).await.ok()?.ok()
    }

    async fn retry<T>(&self, send: impl AsyncFn(&mut Client) -> Result<T, Error>) -> T {
        until("a member responds", async || self.attempt(&send).await).await
    }

    /// Waits until a member serves reads and is the leader.
    async fn transfer_leadership(&self, index: usize) {
        let mut member = Box::new(self.clients[index].clone());
        until("the member is the leader", async || {
            let id = member.get("ready", None).await.ok()?.header()?.member_id();
            if member.status().await.ok()?.leader() == id {
                return Some(());
            }
            self.attempt(&async |client: &mut Client| client.move_leader(id).await).await;
            None
        })
        .await;
    }
}

#[derive(Default)]
struct Workload {
    app: User,
    /// The key and revision of each acknowledged write.
    writes: RefCell<Vec<(String, i64)>>,
    renewals: Cell<usize>,
    acquisitions: Cell<usize>,
    is_locked: Cell<bool>,
    is_stopping: Cell<bool>,
}

impl Workload {
    async fn write(self: Rc<Self>, writer: usize) {
        for sequence in (0_u64..).take_while(|_| !self.is_stopping.get()) {
            let key = format!("app/data/{writer}/{sequence}");
            let put = async |client: &mut Client| client.put(&*key, &*key, None).await;
            if let Some(response) = self.app.attempt(&put).await {
                self.writes.borrow_mut().push((key, response.header().unwrap().revision()));
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn renew(self: Rc<Self>, lease: i64) {
        while !self.is_stopping.get() {
            // Opening the stream renews the lease, and fails if it has expired.
            self.app.retry(async |client| client.lease_keep_alive(lease).await.map(drop)).await;
            self.renewals.update(|count| count + 1);
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn contend(self: Rc<Self>) {
        while !self.is_stopping.get() {
            let grant =
                self.app.retry(async |client| client.lease_grant(CONTENDER_TTL, None).await);
            let lease = grant.await.id();
            let lock = async |client: &mut Client| {
                client.lock("app/contended", Some(LockOptions::new().with_lease(lease))).await
            };
            if let Some(held) = self.app.attempt(&lock).await {
                assert!(!self.is_locked.replace(true), "the lock has two holders");
                sleep(Duration::from_millis(20)).await;
                let key = self.app.retry(async |client| client.get(held.key(), None).await).await;
                assert_eq!(key.count(), 1, "the key of a held lock is gone");
                self.is_locked.set(false);
                self.acquisitions.update(|count| count + 1);
            }
            let revoke = async |client: &mut Client| match client.lease_revoke(lease).await {
                Err(error) if !error.to_string().contains("lease not found") => Err(error),
                _ => Ok(()),
            };
            self.app.retry(revoke).await;
        }
    }

    /// Waits for ten more writes, renewals and lock acquisitions.
    async fn until_progress(&self) {
        let counts = || [self.writes.borrow().len(), self.renewals.get(), self.acquisitions.get()];
        let before = counts();
        for (at, what) in ["writes", "renewals", "lock acquisitions"].into_iter().enumerate() {
            until(what, async || (before[at] + 10 <= counts()[at]).then_some(())).await;
        }
    }

    async fn assert_writes_exist(&self, index: usize) {
        let writes = self.writes.borrow().clone();
        let prefix = Some(GetOptions::new().with_prefix());
        let stored = self.app.clients[index].clone().get("app/data/", prefix).await.unwrap();
        for (key, revision) in writes {
            let at = stored.kvs().binary_search_by_key(&key.as_bytes(), |pair| pair.key());
            let pair = &stored.kvs()[at.unwrap_or_else(|_| panic!("{key} is lost"))];
            assert_eq!((pair.value_str().unwrap(), pair.mod_revision()), (&*key, revision));
            assert_eq!(pair.version(), 1, "{key} was applied twice");
        }
    }
}
