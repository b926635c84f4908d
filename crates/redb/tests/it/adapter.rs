//! The contract of `Database`, and the registration of tables.

use std::{io, path::Path};

use kontiki::{
    db::Database as _,
    testing::conformance::{self, DatabaseFixture},
};
use kontiki_redb::{
    Redb,
    redb::{
        Error, MultimapTableDefinition, ReadTransaction, ReadableTable as _, TableDefinition,
        WriteTransaction,
    },
};

const NUMBERS: TableDefinition<'_, u8, u32> = TableDefinition::new("numbers");
const STEPS: MultimapTableDefinition<'_, u8, u32> = MultimapTableDefinition::new("steps");
const RETYPED: TableDefinition<'_, u8, &str> = TableDefinition::new("numbers");

struct Numbers;

impl DatabaseFixture for Numbers {
    type Database = Redb;

    const DETECTS_CORRUPTION: bool = true;

    fn create_foreign(dir: &Path) -> Result<(), Error> {
        let database = redb::Database::create(dir.join("db"))?;
        let tx = database.begin_write()?;
        Self::create(&tx)?;
        Ok(tx.commit()?)
    }

    fn open(dir: &Path) -> io::Result<Redb> {
        Redb::open(dir.join("db"), &[&NUMBERS, &STEPS])
    }

    fn create(tx: &WriteTransaction) -> Result<(), Error> {
        Ok(tx.open_table(NUMBERS).map(drop)?)
    }

    fn add(tx: &WriteTransaction, key: u8, step: u32) -> Result<u32, Error> {
        tx.open_multimap_table(STEPS)?.insert(key, step)?;
        let mut numbers = tx.open_table(NUMBERS)?;
        let sum = numbers.get(key)?.map_or(0, |it| it.value()) + step;
        numbers.insert(key, sum)?;
        Ok(sum)
    }

    fn get(db: &ReadTransaction, key: u8) -> Result<u32, Error> {
        Ok(db.open_table(NUMBERS)?.get(key)?.map_or(0, |it| it.value()))
    }

    fn fail(tx: &WriteTransaction) -> Result<(), Error> {
        Ok(tx.open_table(RETYPED).map(drop)?)
    }
}

#[test]
fn the_adapter_conforms() {
    conformance::database::<Numbers>().unwrap();
}

fn add(db: &Redb) -> io::Result<()> {
    db.write(|tx| Numbers::add(tx, 1, 1).map(|_| Some(Vec::new())).map_err(io::Error::other))
}

#[test]
fn an_unregistered_table_is_neither_committed_nor_opened() {
    let dir = tempfile::tempdir().unwrap();
    let partial = || Redb::open(dir.path().join("db"), &[&NUMBERS]);
    let db = partial().unwrap();
    assert!(add(&db).unwrap_err().to_string().contains("\"steps\" is not registered"));
    assert!(!db.has_data().unwrap());
    drop(db);
    add(&Numbers::open(dir.path()).unwrap()).unwrap();
    assert!(partial().unwrap_err().to_string().contains("\"steps\" is not registered"));
}

#[test]
fn an_import_rejects_a_table_with_other_types() {
    let dir = tempfile::tempdir().unwrap();
    let source = Numbers::open(dir.path()).unwrap();
    add(&source).unwrap();
    let mut export = Vec::new();
    Redb::export(source.view().unwrap(), &mut export).unwrap();
    let mut target = Redb::open(dir.path().join("other"), &[&RETYPED, &STEPS]).unwrap();
    let error = target.import(&mut &export[..], Vec::new()).unwrap_err().to_string();
    assert!(
        error.contains("written as map<u8, u32>, but is registered as map<u8, &str>"),
        "{error}"
    );
}

#[test]
fn a_file_in_use_or_of_another_format_is_not_opened() {
    let dir = tempfile::tempdir().unwrap();
    let db = Numbers::open(dir.path()).unwrap();
    Numbers::open(dir.path()).unwrap_err();
    drop(db);
    std::fs::write(dir.path().join("db"), "some notes").unwrap();
    Numbers::open(dir.path()).unwrap_err();
    assert_eq!(std::fs::read(dir.path().join("db")).unwrap(), b"some notes");
}

#[cfg(unix)]
#[test]
fn the_file_is_private_also_after_an_upgrade() {
    use kontiki_test_support::permissions::{expose, exposed};

    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("new");
    Numbers::open(&dir).unwrap();
    assert_eq!(exposed(&dir), [""; 0]);
    expose(&dir, &["db"]);
    Numbers::open(&dir).unwrap();
    assert_eq!(exposed(&dir), [""; 0]);
}
