//! Runs generated schemas, statements and migrations on a cluster and on plain SQLite.

use kontiki::{
    db::{MigrationFailure, Rules},
    remote::{Client, ClientError},
};
use kontiki_sim::{Dice, Draws, Stream};
use kontiki_sqlite::rusqlite::{Connection, Error, Result};

use super::{
    node::{Release, Scripted, WITHOUT_KEYS},
    seeds, simulate,
    world::{Link, World},
};
use crate::{app::first, site::dump};

pub(crate) const TABLES: u64 = 3;

/// Plain SQLite accepts these, but nodes would differ.
const FORBIDDEN: [(&str, &str); 4] = [
    ("UPDATE t0 SET a = random() | SELECT random()", "not deterministic"),
    ("CREATE TRIGGER temp.x AFTER INSERT ON t0 BEGIN DELETE FROM t1; END", "temporary"),
    ("DELETE FROM words | rust short input", "fill whole buffer"),
    ("PRAGMA foreign_keys = off", "without_foreign_keys"),
];

/// Plain SQLite may plan other orders, so the tables with this prefix are only compared between nodes.
const PLANNED: &str = "plan_";
const PLANNED_TABLES: &str =
    "CREATE TABLE plan_0 (n) | CREATE TABLE plan_1 (n) | CREATE TABLE plan_order (n)";

/// These would overflow the stack of plain SQLite, or reach its limits.
const EXTREME: [(&str, Option<i64>); 3] = [
    ("SELECT printf('%.25000c', 'a') LIKE replace(printf('%.25000c', 'x'), 'x', '%a')", Some(1)),
    ("SELECT 'a' LIKE printf('%.50001c', '%')", None),
    ("INSERT INTO words VALUES (zeroblob(2e9))", None),
];

#[derive(Debug, Default)]
struct Counts {
    accepted: u64,
    aborted: u64,
    migrated: u64,
    refused: u64,
    snapshots: u64,
}

#[test]
fn a_cluster_has_the_rows_of_plain_sqlite_or_aborts() {
    let mut counts = Counts::default();
    for seed in seeds(8) {
        simulate(seed, async |seed| run(seed, &mut counts).await);
    }
    let Counts { accepted, aborted, migrated, refused, snapshots } = counts;
    println!("{counts:?}");
    assert!(![accepted, aborted, migrated, refused, snapshots].contains(&0), "{counts:?}");
}

async fn run(seed: u64, counts: &mut Counts) {
    let mut rng = Draws::new(Dice::new(seed), Stream::Client, 0);
    let mut schema: Vec<_> = (0..TABLES).map(|table| create(&mut rng, table, "t")).collect();
    schema.push("CREATE VIRTUAL TABLE words USING fts5(text)".to_owned());
    let mut release = Release { migrations: vec![schema.join(";")], rules: Rules::LATEST };
    let mut world = <World>::new(seed, 3, &release);
    let path = world.path(1).parent().unwrap().with_file_name("plain");
    let plain = Connection::open(&path).unwrap();
    plain.execute_batch(&release.migrations[0]).unwrap();
    world.heal();
    let client = world.client();
    world.run(PLANNED_TABLES, client.execute(PLANNED_TABLES.into())).await.unwrap();
    for _ in 0..3 {
        let absent = world.any_node();
        for step in 0..30 {
            match step {
                5 => world.stop(absent),
                25 => world.heal(),
                _ => {}
            }
            // A node that restarts, or returns from its absence, applies the entries in other batches.
            if !(5..=25).contains(&step) && rng.percent(10) {
                let id = world.any_node();
                world.restart(id);
            }
            run_uncompared(&mut world, &client, &plain, &mut rng).await;
            if rng.percent(5) {
                let (sql, reason) = *rng.pick(&FORBIDDEN);
                let result = world.run(sql, client.execute(sql.into())).await;
                assert!(
                    matches!(&result, Err(ClientError::Aborted(why)) if why.contains(reason)),
                    "{sql}: {result:?}"
                );
            }
            let statements: Vec<_> = (0..=rng.below(2)).map(|_| statement(&mut rng)).collect();
            let sql = statements.join(" | ");
            let found = world.run(&sql, client.execute(sql.clone())).await;
            let expected = transaction(&plain, || {
                statements.iter().try_fold(None, |_, sql| first(&plain, sql))
            });
            *(if found.is_ok() { &mut counts.accepted } else { &mut counts.aborted }) += 1;
            assert_eq!(
                found,
                expected.map_err(|error| ClientError::Aborted(error.to_string())),
                "{sql}"
            );
        }
        if rng.percent(50) {
            world.converge().await;
            world.run("a replacement", world.raft(absent).replace_database()).await.unwrap();
        }
        release.migrations.push(migration(&mut rng));
        if migrate(&mut world, &plain, &release).await {
            counts.migrated += 1;
        } else {
            counts.refused += 1;
            release.migrations.pop();
            deploy(&mut world, &release);
        }
        let mut contents = world.converge().await;
        contents.retain(|line| !line.contains(PLANNED));
        assert_eq!(contents, dump(&path));
    }
    counts.snapshots += world.snapshots;
}

/// Runs the commands whose results plain SQLite cannot predict.
async fn run_uncompared(
    world: &mut World,
    client: &Client<Scripted, Link>,
    plain: &Connection,
    rng: &mut Draws,
) {
    let sql = planned(rng);
    world.run(&sql, client.execute(sql.clone())).await.unwrap();
    if sql == "ANALYZE" {
        plain.execute_batch(&sql).unwrap(); // it creates the tables of the statistics
    }
    if rng.percent(3) {
        let (sql, expected) = *rng.pick(&EXTREME);
        let result = world.run(sql, client.execute(sql.into())).await;
        assert!(matches!(result, Ok(_) | Err(ClientError::Aborted(_))), "{sql}: {result:?}");
        assert_eq!(result.ok(), expected.map(Some), "{sql}");
    }
}

/// Returns a command that changes the statistics, or records the order that the planner chooses.
fn planned(rng: &mut Draws) -> String {
    let table = format!("{PLANNED}{}", rng.below(2));
    let fill = format!("INSERT INTO {table} VALUES (1), (2)");
    match rng.below(10) {
        0 | 1 => "ANALYZE".to_owned(),
        2 => format!("DELETE FROM {table}"),
        3 => format!("DROP TABLE IF EXISTS plan_old | ALTER TABLE {table} RENAME TO plan_old | CREATE TABLE {table} (n) | {fill}"),
        4 | 5 => fill,
        _ => "INSERT INTO plan_order SELECT 10 * a.n + b.n FROM plan_0 a, plan_1 b WHERE a.n != b.n LIMIT 1".to_owned(),
    }
}

pub(crate) fn transaction<T>(plain: &Connection, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let tx = plain.unchecked_transaction()?;
    let result = work()?;
    tx.commit().map(|()| result)
}

fn deploy(world: &mut World, release: &Release) {
    for id in 1..=world.size {
        world.releases.insert(id, release.clone());
        world.restart(id);
    }
}

/// Runs the last migration of `release` on both sides. Returns whether it has succeeded.
async fn migrate(world: &mut World, plain: &Connection, release: &Release) -> bool {
    let sql = release.migrations.last().unwrap();
    deploy(world, release);
    let raft = world.raft(1);
    let failure =
        || raft.database_status().migration_failure.filter(|failure| failure.node.is_some());
    let has_migrated = || raft.database_status().version as usize == release.migrations.len();
    world.run_until(sql, |_| has_migrated() || failure().is_some()).await;
    migrate_plain(plain, sql, has_migrated(), failure().as_ref())
}

/// Checks the cluster's outcome of a migration against that of `plain`, and returns `has_migrated`.
pub(crate) fn migrate_plain(
    plain: &Connection,
    sql: &str,
    has_migrated: bool,
    failure: Option<&MigrationFailure>,
) -> bool {
    let has_keys = !sql.starts_with(WITHOUT_KEYS);
    if has_keys
        && sql.contains("DROP TABLE")
        && failure.is_some_and(|failure| failure.reason.contains("would delete"))
    {
        return false;
    }
    let sizes = || {
        (0..TABLES)
            .map(|table| first(plain, &format!("SELECT count(*) + count(up) FROM t{table}")))
            .collect::<Vec<_>>()
    };
    let before = sizes();
    plain.pragma_update(None, "foreign_keys", has_keys).unwrap();
    let expected = transaction(plain, || {
        plain.execute_batch(sql)?;
        let is_broken = !has_keys && plain.prepare("PRAGMA foreign_key_check")?.exists([])?;
        if is_broken { Err(Error::InvalidQuery) } else { Ok(()) }
    });
    plain.pragma_update(None, "foreign_keys", true).unwrap();
    assert_eq!(has_migrated, expected.is_ok(), "{sql}: {failure:?} and {expected:?}");
    assert!(sql.contains("DELETE FROM") || sizes() == before, "rows were lost: {sql}");
    has_migrated
}

pub(crate) fn create(rng: &mut Draws, table: u64, prefix: &str) -> String {
    let (key, suffix) = *rng.pick(&[
        ("INTEGER PRIMARY KEY", ""),
        ("INTEGER PRIMARY KEY AUTOINCREMENT", ""),
        ("INT PRIMARY KEY", ""),
        ("INTEGER PRIMARY KEY", "WITHOUT ROWID"),
    ]);
    let action = rng.pick(&[
        "CASCADE",
        "CASCADE",
        "SET NULL",
        "NO ACTION",
        "RESTRICT DEFERRABLE INITIALLY IMMEDIATE",
    ]);
    let constraint =
        rng.pick(&["", "", "UNIQUE", "NOT NULL", "CHECK (a != 3)", "TEXT COLLATE NOCASE"]);
    let parent = rng.within(0..=table);
    format!(
        "CREATE TABLE {prefix}{table} (id {key}, up REFERENCES t{parent} ON DELETE {action}, a {constraint}, b DEFAULT 'deferred') {suffix}"
    )
}

pub(crate) fn statement(rng: &mut Draws) -> String {
    let name = format!("t{}", rng.below(TABLES));
    let table = if rng.percent(30) { format!("\"{name}\"") } else { name.clone() };
    let id = rng.below(8);
    let up = format!("nullif({}, 0)", rng.below(3));
    let value = rng.pick(&[
        "NULL",
        "1",
        "2",
        "3",
        "2.5",
        "'raft'",
        "'RAFT log'",
        "\"quoted\"",
        "x'00ff'",
        "printf('%.5000c', 'z')",
    ]);
    let conflict = rng.pick(&["ABORT", "IGNORE", "REPLACE", "FAIL", "ROLLBACK"]);
    match rng.below(18) {
        0..8 => {
            format!("INSERT OR {conflict} INTO {table} (id, up, a) VALUES ({id}, {up}, {value})")
        }
        8 => format!(
            "INSERT INTO {table} (id, a) VALUES ({id}, {value}) ON CONFLICT DO UPDATE SET b = b || 'x'"
        ),
        9 => format!("UPDATE OR {conflict} {table} SET a = {value}, up = {up} WHERE id = {id}"),
        10 => format!("DELETE FROM {table} WHERE id = {id}"),
        11 | 12 => format!("INSERT INTO words VALUES ({value})"),
        13 => format!("DELETE FROM words WHERE rowid = {id}"),
        14 => "SELECT count(*) FROM words WHERE words MATCH 'raft'".to_owned(),
        15 => format!("SELECT sum(id) FROM {table}"),
        16 => "ANALYZE".to_owned(),
        _ => format!("CREATE INDEX {name}_b ON {table} (b, length(a))"),
    }
}

pub(crate) fn migration(rng: &mut Draws) -> String {
    let table = rng.below(TABLES);
    let keys = rng.pick(&["", WITHOUT_KEYS]);
    match rng.below(8) {
        0 => format!("CREATE UNIQUE INDEX unique_{table} ON t{table} (up)"),
        1 => format!("ALTER TABLE t{table} ADD COLUMN c AS (length(a))"),
        2 => format!(
            "CREATE TRIGGER log_{table} AFTER DELETE ON t{table} BEGIN INSERT INTO words VALUES ('deleted'); END"
        ),
        3 => format!("{keys} DELETE FROM t{table} WHERE id = 1"),
        _ => {
            let mut steps = Vec::new();
            for table in table..=rng.within(table..=TABLES - 1) {
                let copy =
                    format!("INSERT INTO new{table} SELECT id, up, a, b FROM t{table} ORDER BY id");
                steps.insert(0, format!("{}; {copy}", create(rng, table, "new")));
                let position = if rng.percent(50) { steps.len() } else { steps.len() / 2 + 1 };
                steps.insert(
                    position,
                    format!("DROP TABLE t{table}; ALTER TABLE new{table} RENAME TO t{table}"),
                );
            }
            format!("{keys} {}", steps.join("; "))
        }
    }
}
