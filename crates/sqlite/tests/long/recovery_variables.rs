//! `KONTIKI_REBUILD` and `KONTIKI_RESTORE`. Each test prepares the data, and then runs its steps in
//! child processes that have the variable.

use std::{
    env, fs,
    path::{Path, PathBuf},
    task::Poll,
};

use futures_util::future::join_all;
use kontiki::{
    Application, Context, Raft, StateMachine, Typed, backup,
    db::{Persistent, Protocol, Transactional, TypedMachine},
    with_causes,
};
use kontiki_redb::{
    Abort, Redb,
    redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction},
};
use kontiki_sqlite::{Db, sql::Builder};
use kontiki_test_support::wait_until_free;
use sha2::{Digest as _, Sha256};

use crate::{
    app::{ran_in_child, soon, until},
    site::{Site, assert_fails, stop},
};

const SCHEMA: &str = "CREATE TABLE t (a)";

/// What a child process knows about its test.
struct Step {
    name: String,
    dir: PathBuf,
    seeds: Vec<String>,
}

impl Step {
    const VARIABLE: &str = "KONTIKI_TEST_STEP";

    fn current() -> Option<Self> {
        let (name, dir, seeds) = serde_json::from_str(&env::var(Self::VARIABLE).ok()?).unwrap();
        Some(Self { name, dir, seeds })
    }

    fn run(test: &str, name: &str, site: &Site, variable: (&str, &str)) {
        for at in 0..site.seeds.len() {
            site.free_address(at);
        }
        let step = serde_json::to_string(&(name, site.dir.path(), &site.seeds)).unwrap();
        assert!(ran_in_child(test, &[(Self::VARIABLE, &step), variable]));
    }

    fn node(&self, at: usize) -> Builder {
        wait_until_free(self.seeds[at].rsplit_once(':').unwrap().1.parse().unwrap());
        let dir = self.dir.join(at.to_string());
        Db::builder(dir, &self.seeds[at], &self.seeds).migrations([SCHEMA])
    }

    async fn start_all(&self) -> Vec<Db> {
        let nodes = soon(join_all((0..self.seeds.len()).map(|at| self.node(at).start()))).await;
        nodes.into_iter().map(Result::unwrap).collect()
    }

    fn wipe(&self, at: usize) {
        fs::remove_dir_all(self.dir.join(at.to_string())).unwrap();
    }
}

async fn insert(db: &Db) {
    db.execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
}

async fn count(db: &Db) -> i64 {
    db.query_one("SELECT count(*) FROM t", ()).await.unwrap()
}

fn order<S: StateMachine>(raft: &Raft<S>) -> String {
    format!("{:016x}:{}", raft.identity().cluster, raft.identity().id)
}

/// Returns the value of `KONTIKI_RESTORE`.
async fn back_up<S: StateMachine>(raft: &Raft<S>, path: &Path) -> String {
    until(async || raft.backup(backup::create_file(path).unwrap()).await.is_ok()).await;
    let digest = Sha256::digest(fs::read(path).unwrap());
    let hex: Vec<String> = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{}@sha256:{}", path.display(), hex.concat())
}

#[tokio::test]
async fn a_rebuild_keeps_the_entries_that_its_survivor_has_not_applied() {
    if let Some(step) = Step::current() {
        step.wipe(0);
        step.wipe(2);
        for node in &step.start_all().await {
            assert_eq!(count(node).await, 1);
        }
        return;
    }
    let site = Site::new(3);
    let mut nodes = site.start(|node| node.migrations([SCHEMA])).await;
    assert_eq!(count(&nodes[1]).await, 0);
    let stopped = nodes.remove(1);
    stopped.shutdown().await.unwrap();
    // The stopped node cannot have applied this entry.
    nodes[0].execute("DELETE FROM t", ()).await.unwrap();
    let limit = nodes[0].raft().status().await.unwrap().applied_index;
    insert(&nodes[0]).await;
    let written = nodes[0].raft().status().await.unwrap().last.index;
    let lagging = site.node(1).migrations([SCHEMA]);
    let lagging = lagging.start_with(|node| node.apply_before(limit.get())).await.unwrap();
    until(async || written <= lagging.raft().status().await.unwrap().durable_index).await;
    assert_eq!(lagging.query_stale::<i64>("SELECT a FROM t", ()).await.unwrap().len(), 0);
    let value = order(lagging.raft());
    nodes.push(lagging);
    stop(nodes).await;
    Step::run("a_rebuild_keeps_the_entries", "", &site, ("KONTIKI_REBUILD", &value));
}

#[tokio::test]
async fn a_survivor_that_cannot_start_names_the_setting_for_each_obstacle() {
    const TEST: &str = "a_survivor_that_cannot_start_names";
    if let Some(step) = Step::current() {
        return match step.name.as_str() {
            "" => assert_eq!(count(&step.start_all().await[0]).await, 1),
            reason => assert_fails(step.node(0).start().await, reason),
        };
    }
    let sites = [Site::new(1), Site::new(1)];
    let mut orders = Vec::new();
    for site in &sites {
        let nodes = site.start(|node| node.migrations([SCHEMA])).await;
        insert(&nodes[0]).await;
        orders.push(order(nodes[0].raft()));
        stop(nodes).await;
    }
    let run = |at: usize, value: &str, reason: &str| {
        Step::run(TEST, reason, &sites[at], ("KONTIKI_REBUILD", value));
    };
    run(0, "show", &format!("set KONTIKI_REBUILD={}", orders[0]));

    fs::copy(sites[0].path("0/data.sqlite"), sites[1].path("0/data.sqlite")).unwrap();
    let identity = || fs::read(sites[1].path("0/raft/identity")).unwrap();
    let before = identity();
    run(1, &orders[1], "belongs to another data directory");
    assert_eq!(identity(), before);

    fs::remove_dir_all(sites[0].path("0/raft/wal")).unwrap();
    let accepting = format!("{}:accept-corruption", orders[0]);
    run(0, &orders[0], &format!("set KONTIKI_REBUILD={accepting}"));
    run(0, &accepting, "");
}

#[tokio::test]
async fn a_backup_is_restored_once_and_only_with_its_checksum() {
    if let Some(step) = Step::current() {
        let file = step.dir.join("backup");
        for at in 0..3 {
            assert_fails(step.node(at).start().await, "did not begin with the backup");
        }
        // As in a directory of release 0.1.5.
        fs::remove_file(step.dir.join("0/raft/origin")).unwrap();
        assert_fails(step.node(0).start().await, "did not begin with the backup");
        (0..3).for_each(|at| step.wipe(at));

        fs::rename(&file, step.dir.join("right")).unwrap();
        fs::rename(step.dir.join("other"), &file).unwrap();
        let single = Db::builder(step.dir.join("single"), &step.seeds[0], &step.seeds[..1]);
        assert_fails(single.migrations([SCHEMA]).start().await, "has another checksum");
        fs::rename(step.dir.join("right"), &file).unwrap();

        let nodes = step.start_all().await;
        assert_eq!(count(&nodes[2]).await, 1);
        insert(&nodes[2]).await;
        // The two nodes that keep their data are a quorum only once both know that they vote.
        for node in &nodes {
            until(async || {
                let status = node.raft().status().await.unwrap();
                let is_settled = !status.membership.is_joint()
                    && status.membership_at.index <= status.commit_index.min(status.durable_index);
                is_settled && status.membership.voters().count() == 3
            })
            .await;
        }
        stop(nodes).await;
        fs::remove_file(file).unwrap();
        step.wipe(0);
        for node in &step.start_all().await {
            assert_eq!(count(node).await, 2);
        }
        return;
    }
    let site = Site::new(3);
    let nodes = site.start(|node| node.migrations([SCHEMA])).await;
    insert(&nodes[0]).await;
    let value = back_up(nodes[0].raft(), &site.path("backup")).await;
    nodes[0].execute("DELETE FROM t", ()).await.unwrap();
    back_up(nodes[0].raft(), &site.path("other")).await;
    stop(nodes).await;
    Step::run("restored_once_and_only_with_its_checksum", "", &site, ("KONTIKI_RESTORE", &value));
}

/// Adds each command to a sum, in memory or in redb.
#[derive(serde::Serialize, serde::Deserialize)]
struct Sum(u64);

impl Application for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, step: u64, _: &Context) -> u64 {
        self.0 += step;
        self.0
    }
}

struct StoredSum;

const SUM: TableDefinition<'_, u8, u64> = TableDefinition::new("sum");

impl Protocol for StoredSum {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = ();
}

impl Transactional<Redb> for StoredSum {
    fn migrate(tx: &WriteTransaction, _: u32) -> Result<(), Abort> {
        tx.open_table(SUM)?;
        Ok(())
    }

    fn apply(tx: &WriteTransaction, step: u64, _: &Context) -> Result<u64, Abort<u64>> {
        let mut table = tx.open_table(SUM)?;
        let sum = table.get(0)?.map_or(0, |sum| sum.value()) + step;
        table.insert(0, sum)?;
        Ok(sum)
    }

    fn query(_: &ReadTransaction, (): &(), _: u32) -> Result<Poll<()>, Abort> {
        Ok(Poll::Ready(()))
    }
}

async fn reads_both_variables<
    S: TypedMachine<Protocol: Protocol<Command = u64, Response = u64>>,
>(
    test: &str,
    machine: fn(&Path) -> S,
) {
    let start = async |dir: PathBuf| {
        fs::create_dir_all(&dir).unwrap();
        let node = Raft::builder(1, machine(&dir)).data_dir(dir.join("raft"));
        let node = node.bootstrap([(1, "127.0.0.1:0")]).start().await;
        node.map_err(|error| with_causes(&error)).unwrap()
    };
    if let Some(step) = Step::current() {
        let node = start(step.dir.join(&step.name)).await;
        assert_ne!(order(&node), fs::read_to_string(step.dir.join("order")).unwrap());
        return assert_eq!(node.execute(0).await.unwrap(), 7);
    }
    let site = Site::new(1);
    let node = start(site.path("old")).await;
    node.execute(7).await.unwrap();
    let restore = back_up(&node, &site.path("backup")).await;
    let rebuild = order(&node);
    fs::write(site.path("order"), &rebuild).unwrap();
    node.shutdown().await.unwrap();
    Step::run(test, "old", &site, ("KONTIKI_REBUILD", &rebuild));
    Step::run(test, "new", &site, ("KONTIKI_RESTORE", &restore));
}

#[tokio::test]
async fn a_typed_application_reads_both_variables() {
    reads_both_variables("a_typed_application_reads_both", |_| Typed::new(Sum(0))).await;
}

#[tokio::test]
async fn an_application_on_redb_reads_both_variables() {
    reads_both_variables("an_application_on_redb_reads_both", |dir| {
        Persistent::new(StoredSum, Redb::open(dir.join("db"), &[&SUM]).unwrap()).unwrap()
    })
    .await;
}
