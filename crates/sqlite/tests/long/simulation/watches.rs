//! Compares the watches of a `Db` with polling, under random writes, triggers, migrations and faults.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use futures_util::future::try_join_all;
use kontiki::db::Rules;
use kontiki_sim::{Dice, Draws, Stream};
use kontiki_sqlite::{
    Db,
    sql::{Batch, Error, Link},
};
use serde_json::Value;

use super::{node::Release, seeds, simulate, world::World};

type Sql = kontiki_sqlite::sql::Sql;

/// Each kind of write has a table that only it changes.
const SCHEMA: &str = "
    CREATE TABLE parents (id INTEGER PRIMARY KEY, name UNIQUE);
    CREATE TABLE children (id PRIMARY KEY, up REFERENCES parents ON DELETE CASCADE) WITHOUT ROWID;
    CREATE TABLE orphans (id);
    CREATE TRIGGER orphaned AFTER DELETE ON children BEGIN INSERT INTO orphans VALUES (OLD.id); END;
    CREATE TABLE tickets (id INTEGER PRIMARY KEY AUTOINCREMENT, name UNIQUE);
    CREATE TABLE texts (id INTEGER PRIMARY KEY, text);
    CREATE VIRTUAL TABLE words USING fts5(text, content = texts, content_rowid = id);
    CREATE TABLE late (id);
    CREATE VIEW chosen AS SELECT id FROM parents;
    CREATE TRIGGER choose INSTEAD OF INSERT ON chosen BEGIN INSERT INTO texts VALUES (NEW.id, 'x'); END";

const MIGRATIONS: [&str; 2] = [
    "DROP VIEW chosen; CREATE VIEW chosen AS SELECT id FROM children; INSERT INTO late (id) VALUES (0);
     CREATE TRIGGER choose INSTEAD OF INSERT ON chosen BEGIN UPDATE texts SET text = 'y' WHERE id = NEW.id; END",
    "CREATE TRIGGER noted AFTER INSERT ON tickets BEGIN INSERT INTO late (id) VALUES (NEW.id); END",
];

const QUERIES: [&str; 11] = [
    "SELECT id, name FROM parents ORDER BY id",
    "SELECT count(*) FROM children",
    "SELECT name FROM parents JOIN orphans USING (id) ORDER BY 1",
    "SELECT id FROM chosen ORDER BY id",
    "SELECT name, seq FROM sqlite_sequence",
    "SELECT rowid, text FROM words('raft') ORDER BY rowid",
    "SELECT count(*) FROM words_docsize",
    "SELECT text FROM texts WHERE id IN (SELECT value FROM json_each('[1, 2, 3]')) ORDER BY id",
    "SELECT * FROM late ORDER BY rowid",
    "SELECT count(*) FROM sqlite_schema",
    "SELECT count(*) FROM orphans",
];

/// Each is valid on every schema, because an invalid one would wait for the pending migration.
fn statement(rng: &mut Draws) -> String {
    let [id, other] = [rng.below(5), rng.below(5)];
    match rng.below(32) {
        0..4 => format!("INSERT OR IGNORE INTO parents VALUES ({id}, {other})"),
        4..6 => format!("REPLACE INTO parents VALUES ({id}, {other})"),
        6..8 => format!("DELETE FROM parents WHERE id = {id}"),
        8..14 => format!("INSERT OR IGNORE INTO children SELECT {id}, id FROM parents ORDER BY id"),
        14 => "DELETE FROM orphans".to_owned(),
        15 => "DELETE FROM late".to_owned(),
        16..19 => format!("INSERT OR IGNORE INTO tickets (name) VALUES ({id})"),
        19..22 => format!("REPLACE INTO texts VALUES ({id}, 'raft {other}')"),
        22..24 => "INSERT INTO words (words) VALUES ('rebuild')".to_owned(),
        24..26 => format!("INSERT INTO chosen VALUES ({id})"),
        26 => format!("WITH old(id) AS (SELECT {id}) DELETE FROM tickets WHERE name IN old"),
        27 => format!("CREATE INDEX IF NOT EXISTS late_{id} ON late (id)"),
        28 => format!("DROP INDEX IF EXISTS late_{id}"),
        29 => format!("INSERT INTO late (id) VALUES ({id})"),
        30 => "UPDATE sqlite_sequence SET seq = seq + 1".to_owned(),
        _ => "INSERT OR FAIL INTO parents VALUES (8, 8), (8, 8)".to_owned(),
    }
}

/// The latest result of each watch, by its node, its query and its copy. Node 0 stands for a client.
type Seen = Rc<RefCell<BTreeMap<(u64, usize, u8), Option<Vec<Value>>>>>;

#[test]
fn a_watch_reaches_each_result_that_polling_finds() {
    let snapshots: u64 = seeds(4).map(|seed| simulate(seed, run)).sum();
    assert!(0 < snapshots);
}

/// Returns the number of snapshots that were sent.
async fn run(seed: u64) -> u64 {
    let mut rng = Draws::new(Dice::new(seed), Stream::Client, 0);
    let rules = if seed % 4 == 3 { Rules::THIRD } else { Rules::LATEST };
    let mut release = Release { migrations: vec![SCHEMA.into()], rules };
    let mut world = World::<Sql>::new(seed, 3, &release);
    let seen = Seen::default();
    world.heal();
    for migration in MIGRATIONS {
        // The migration runs once node 3 has it too, while the watches of the others are waiting.
        release.migrations.push(migration.into());
        world.clients.clear();
        for id in 1..=3 {
            world.releases.insert(id, release.clone());
            if id < 3 {
                world.restart(id);
            }
        }
        seen.borrow_mut().clear();
        for id in 1..=2 {
            let db = world.processes[&id].handle.clone();
            start_watches(&mut world, &seen, id, &db);
        }
        let client = Db::remote(world.client());
        start_watches(&mut world, &seen, 0, &client);
        for step in 0..40 {
            match step {
                10 => world.isolated = Some(2),
                15 => {
                    outrun_log(&mut world).await;
                    world.isolated = None;
                    compare(&mut world, &seen).await;
                }
                25 => world.restart(3),
                _ => {}
            }
            write(&mut world, &mut rng).await;
            if world.isolated.is_none() {
                compare(&mut world, &seen).await;
            }
        }
        let raft = world.raft(1);
        let has_migrated = || raft.database_status().version as usize == release.migrations.len();
        world.run_until("the migration", |_| has_migrated()).await;
        compare(&mut world, &seen).await;
    }
    world.snapshots
}

fn start_watches(
    world: &mut World<Sql>,
    seen: &Seen,
    node: u64,
    db: &Db<(), impl Link<()> + 'static>,
) {
    for (query, sql) in QUERIES.into_iter().enumerate() {
        for copy in 0..2 {
            let seen = Rc::clone(seen);
            let db = db.clone();
            seen.borrow_mut().insert((node, query, copy), None);
            world.clients.push(Box::pin(async move {
                let mut watch = db.watch(sql, ()).unwrap();
                loop {
                    let rows = watch.next().await.unwrap();
                    seen.borrow_mut().insert((node, query, copy), Some(rows));
                }
            }));
        }
    }
}

async fn write(world: &mut World<Sql>, rng: &mut Draws) {
    let db = world.processes[&1].handle.clone();
    let [first, second] = [statement(rng), statement(rng)];
    let what = format!("{first}; {second}");
    let kind = rng.below(6);
    let has_transactions = Rules::FOURTH <= db.raft().database_status().rules;
    let result = async {
        match kind {
            0 => {
                let mut batch = Batch::new();
                batch.push(&first, ()).push(&second, ());
                db.batch(batch).await.map(drop)
            }
            1 => db.execute_many(&first, [(); 2]).await.map(drop),
            // A transaction keeps the changes of a statement that has failed halfway.
            2 if has_transactions => {
                db.transaction(move |tx| {
                    drop(tx.execute(&first, ()));
                    tx.execute(&second, ()).map(drop)
                })
                .await
            }
            3 => tokio::join!(db.execute(&first, ()), db.execute(&second, ())).1.map(drop),
            _ => db.execute(&first, ()).await.map(drop),
        }
    };
    let result = world.run(&what, result).await;
    assert!(matches!(result, Ok(()) | Err(Error::Aborted(_))), "{what}: {result:?}");
}

/// With a short log, an isolated node then needs a snapshot. These commands change no table.
async fn outrun_log(world: &mut World<Sql>) {
    let db = world.processes[&1].handle.clone();
    for _ in 0..40 {
        let padding = db.execute("SELECT length(?)", ["x".repeat(4_000)]);
        world.run("the padding", padding).await.unwrap();
    }
    world.run_for(Duration::from_secs(3)).await;
}

/// Only a migration can run meanwhile, so a missed change never arrives.
async fn compare(world: &mut World<Sql>, seen: &Seen) {
    let db = world.processes[&1].handle.clone();
    let deadline = world.now + Duration::from_secs(20);
    loop {
        let queries = try_join_all(QUERIES.map(|sql| db.query::<Value>(sql, ())));
        let expected = world.run("polling", queries).await.unwrap();
        let mut outdated = seen.borrow().clone();
        outdated.retain(|(_, query, _), rows| rows.as_ref() != Some(&expected[*query]));
        if outdated.is_empty() {
            return;
        }
        assert!(world.now < deadline, "{outdated:?} instead of {expected:?}");
        world.run_for(Duration::from_millis(100)).await;
    }
}
