//! A mistake of the application costs one command, and a corrupt file or a large backup costs none.

use std::{
    fs,
    io::{self, Read as _},
    path::Path,
    sync::Arc,
    task::Poll,
};

use kontiki::{
    Context, Disk as _, ExecuteError, Raft,
    db::{Database as _, Persistent, Protocol, Transactional},
    storage::{DiskFile, MemoryLog},
    testing::Cluster,
    with_causes,
};
use kontiki_disk::sim::SimDisk;
use kontiki_redb::{
    Abort, Options, Redb,
    redb::{
        self, ReadTransaction, ReadableDatabase as _, ReadableTable as _,
        ReadableTableMetadata as _, TableDefinition, WriteTransaction,
    },
};

const TEXTS: TableDefinition<'_, u64, &str> = TableDefinition::new("texts");
const RETYPED: TableDefinition<'_, u64, u64> = TableDefinition::new("texts");

/// Appends texts. A query returns the first one.
struct Texts;

type Machine = Persistent<Texts, Redb>;

impl Protocol for Texts {
    type Command = String;
    type Response = u64;
    type Query = ();
    type Answer = String;
}

impl Transactional<Redb> for Texts {
    fn migrate(tx: &WriteTransaction, _: u32) -> Result<(), Abort> {
        Ok(tx.open_table(TEXTS).map(drop)?)
    }

    fn apply(tx: &WriteTransaction, text: String, _: &Context) -> Result<u64, Abort<u64>> {
        text.as_bytes().read_exact(&mut [0; 2])?;
        if text == "clear" {
            for table in tx.list_tables()?.collect::<Vec<_>>() {
                tx.delete_table(table)?;
            }
        }
        let mut texts = tx.open_table(TEXTS)?;
        texts.insert(texts.len()?, &*text)?;
        Ok(texts.len()?)
    }

    fn query(db: &ReadTransaction, (): &(), _: u32) -> Result<Poll<String>, Abort> {
        Ok(db
            .open_table(TEXTS)?
            .first()?
            .map_or(Poll::Pending, |(_, text)| Poll::Ready(text.value().into())))
    }
}

async fn cluster(size: u64, dir: &Path, options: Options) -> Cluster<Machine> {
    let dir = dir.to_owned();
    let open = move |id: u64| Redb::open_with(dir.join(id.to_string()), &[&TEXTS], options.clone());
    Cluster::configured(
        size,
        move |id| Persistent::new(Texts, open(id).unwrap()).unwrap(),
        |builder| builder,
    )
    .await
}

async fn assert_aborts(command: &str, expected: &str) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(1, dir.path(), Options::default()).await;
    let result = cluster.node(1).execute(command.into()).await;
    assert!(
        matches!(&result, Err(ExecuteError::Aborted(why)) if why.contains(expected)),
        "{result:?}"
    );
    assert_eq!(cluster.node(1).execute("next".into()).await.unwrap(), 1);
}

#[tokio::test]
async fn short_input_aborts_its_command() {
    assert_aborts("x", "fill whole buffer").await;
}

#[tokio::test]
async fn a_command_cannot_delete_the_sessions() {
    assert_aborts("clear", "belongs to the library").await;
}

#[tokio::test]
async fn wrong_types_are_reported_at_the_start_and_at_a_migration() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(1, dir.path(), Options::default()).await;
    cluster.node(1).execute("text".into()).await.unwrap();
    cluster.stop(1).await;
    let error = Redb::open(dir.path().join("1"), &[&RETYPED]).unwrap_err().to_string();
    assert!(error.contains("registered as map<u64, u64>"), "{error}");

    let path = dir.path().join("new");
    let open = move || Persistent::new(Texts, Redb::open(&path, &[&RETYPED]).unwrap()).unwrap();
    let raft: Raft<Machine> = Cluster::new(1, open).await.node(1);
    assert!(with_causes(&raft.stopped().await).contains("registered as map<u64, u64>"));
}

#[tokio::test]
async fn a_changed_byte_reaches_no_backup_and_is_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(3, dir.path(), Options::default()).await;
    cluster.node(3).execute("balsa".into()).await.unwrap();
    cluster.stop(3).await;
    let mut bytes = fs::read(dir.path().join("3")).unwrap();
    while let Some(at) = bytes.windows(5).position(|found| found == b"balsa") {
        bytes[at] = b's';
    }
    fs::write(dir.path().join("3"), bytes).unwrap();
    cluster.restart(3).await;
    let raft = cluster.node(3);
    raft.query(()).await.unwrap();
    // A build with redb's debug assertions may already have found it, and repaired the file.
    match raft.backup(Vec::new()).await {
        Ok((backup, _)) => assert!(!backup.windows(5).any(|found| found == b"salsa")),
        Err(error) => assert!(with_causes(&error).contains("corrupt"), "{error:?}"),
    }
    while raft.query(()).await.unwrap() != "balsa" {}
}

#[tokio::test]
async fn an_outvoted_copy_is_replaced_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(3, dir.path(), Options::default()).await;
    cluster.node(3).execute("balsa".into()).await.unwrap();
    cluster.stop(3).await;
    let db = redb::Database::open(dir.path().join("3")).unwrap();
    let tx = db.begin_write().unwrap();
    tx.open_table(TEXTS).unwrap().insert(0, "salsa").unwrap();
    tx.commit().unwrap();
    drop(db);
    cluster.restart(3).await;
    cluster.node(3).compare_databases().await.unwrap();
    assert_eq!(cluster.node(3).query(()).await.unwrap(), "balsa");
    cluster.stop(3).await;
    let kept = redb::Database::open(dir.path().join("3.outvoted")).unwrap();
    let texts = kept.begin_read().unwrap().open_table(TEXTS).unwrap();
    assert_eq!(texts.first().unwrap().unwrap().1.value(), "salsa");
}

struct Appender(Arc<dyn DiskFile>);

impl io::Write for Appender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Like a real file, it takes the last free block before it fails.
        let bytes = &bytes[..bytes.len().min(4_096)];
        self.0.write_at(self.0.len()?, bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_backup_fails_before_it_fills_the_disk() {
    let disk = Arc::new(SimDisk::new());
    let mut options = Options::default();
    options.disk = Some(Arc::clone(&disk) as _);
    let cluster = cluster(1, Path::new("/data"), options).await;
    let raft = cluster.node(1);
    for _ in 0..12 {
        raft.execute("x".repeat(500_000)).await.unwrap();
    }
    leave_free(&disk, 5 << 20);
    let file = Appender(disk.create(Path::new("/data/backup")).unwrap());
    let error = raft.backup(file).await.map(drop).unwrap_err();
    assert_eq!(raft.execute("next".into()).await.unwrap(), 13);
    assert!(with_causes(&error).contains("would fill the database's disk"), "{error:?}");
    raft.backup(Vec::new()).await.unwrap();
}

fn on_disk(disk: &Arc<SimDisk>) -> Redb {
    let mut options = Options::default();
    options.disk = Some(Arc::clone(disk) as _);
    Redb::open_with("/data/db", &[&TEXTS], options).unwrap()
}

fn leave_free(disk: &SimDisk, bytes: u64) {
    let space = disk.space(Path::new("/data")).unwrap();
    disk.set_capacity(space.capacity - space.free + bytes);
}

#[tokio::test]
async fn backups_repeat_with_space_for_one_snapshot() {
    let disk = Arc::new(SimDisk::new());
    let raft = Raft::builder(1, Persistent::new(Texts, on_disk(&disk)).unwrap())
        .disk(Arc::clone(&disk) as _)
        .data_dir("/data/raft")
        .log_store(MemoryLog::new())
        .bootstrap([(1, "127.0.0.1:0")]);
    let raft = raft.start().await.unwrap();
    for _ in 0..12 {
        raft.execute("x".repeat(500_000)).await.unwrap();
    }
    leave_free(&disk, 10 << 20);
    for _ in 0..2 {
        raft.backup(io::sink()).await.unwrap();
        raft.execute("next".into()).await.unwrap();
    }
}

#[test]
fn a_trial_that_does_not_fit_leaves_the_database_and_its_disk_unchanged() {
    let disk = Arc::new(SimDisk::new());
    let db = on_disk(&disk);
    leave_free(&disk, 4 << 20);
    let append = |tx: &WriteTransaction, count| {
        let mut texts = tx.open_table(TEXTS).unwrap();
        (0..count)
            .try_for_each(|key| texts.insert(key, &*"x".repeat(100_000)).map(drop))
            .map_err(io::Error::other)
    };
    assert_eq!(db.rehearse(|tx| append(tx, 50)).unwrap_err().kind(), io::ErrorKind::StorageFull);
    db.rehearse(|tx| append(tx, 5)).unwrap();
    assert!(!db.has_data().unwrap() && 3 << 20 < db.space().unwrap().free);
    db.write(|tx| append(tx, 5).map(|()| Some(Vec::new()))).unwrap();
    db.syncer()().unwrap();
}
