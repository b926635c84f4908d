//! Replicates a redb database with [Kontiki](kontiki).
//!
//! Implement [`Transactional<Redb>`](kontiki::db::Transactional), whose functions receive redb's own
//! transactions. List every table when you open the database, because a snapshot needs their types.
//! Use the re-exported [`redb`].
//!
//! ```
//! use std::task::Poll;
//!
//! use kontiki::db::{Persistent, Protocol, Transactional};
//! use kontiki::{Context, Raft};
//! use kontiki_redb::redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};
//! use kontiki_redb::{Abort, Redb};
//!
//! const STOCK: TableDefinition<&str, i64> = TableDefinition::new("stock");
//!
//! struct Warehouse;
//!
//! impl Protocol for Warehouse {
//!     type Command = (String, i64);
//!     type Response = i64;
//!     type Query = String;
//!     type Answer = i64;
//! }
//!
//! impl Transactional<Redb> for Warehouse {
//!     fn migrate(tx: &WriteTransaction, _version: u32) -> Result<(), Abort> {
//!         tx.open_table(STOCK)?; // creates it
//!         Ok(())
//!     }
//!
//!     fn apply(tx: &WriteTransaction, (item, step): (String, i64), _: &Context) -> Result<i64, Abort<i64>> {
//!         let mut stock = tx.open_table(STOCK)?;
//!         let count = stock.get(&*item)?.map_or(0, |it| it.value()).saturating_add(step);
//!         stock.insert(&*item, count)?;
//!         if count < 0 {
//!             return Err(Abort::Invalid("out of stock".into())); // rolls the insertion back
//!         }
//!         Ok(count)
//!     }
//!
//!     fn query(db: &ReadTransaction, item: &String, _version: u32) -> Result<Poll<i64>, Abort> {
//!         Ok(Poll::Ready(db.open_table(STOCK)?.get(&**item)?.map_or(0, |it| it.value())))
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let temporary = tempfile::tempdir()?;
//! # let dir = temporary.path();
//! let machine = Persistent::new(Warehouse, Redb::open(dir.join("stock.redb"), &[&STOCK])?)?;
//! let builder = Raft::builder(1, machine).data_dir(dir.join("raft"));
//! let raft = builder.bootstrap([(1, "127.0.0.1:0")]).start().await?;
//! assert_eq!(raft.execute(("rope".into(), 3)).await?, 3);
//! assert!(raft.execute(("rope".into(), -5)).await.is_err());
//! assert_eq!(raft.query("rope".into()).await?, 3);
//! # raft.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [Kontiki's guide](https://docs.rs/kontiki/latest/kontiki/guides/databases/) covers migrations,
//! feeds and backups.

mod backend;
mod export;
mod table;

use std::{
    fmt, io,
    ops::Deref,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki::{
    Disk, DiskSpace, RealDisk,
    db::{self, Database, ErrorClass, Never, RowChanges, Rows, SyncFn},
};
pub use redb;
use redb::{
    Durability, MultimapTableHandle as _, ReadTransaction, ReadableDatabase as _,
    ReadableTable as _, TableDefinition, TableHandle as _, WriteTransaction,
};

pub use crate::table::Table;
use crate::{backend::DiskBackend, table::Catalog};

/// Rolls back a command or a migration, or ends a query. `R` is the command's response.
pub type Abort<R = Never> = db::Abort<redb::Error, R>;

/// The table of the library's rows.
const ROWS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("_kontiki");

/// The settings of a [`Redb`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The size of redb's page cache. The default is 32 MiB. A snapshot fills the cache, and an import
    /// uses a second one.
    pub cache_bytes: usize,
    /// Replaces the file system, for example to inject faults. redb then does not lock its file.
    pub disk: Option<Arc<dyn Disk>>,
}

impl Default for Options {
    fn default() -> Self {
        Self { cache_bytes: 32 << 20, disk: None }
    }
}

/// One node's copy of a redb database.
pub struct Redb {
    database: Arc<redb::Database>,
    catalog: Arc<Catalog>,
    path: PathBuf,
    options: Options,
}

/// A read transaction.
pub struct View {
    transaction: ReadTransaction,
    catalog: Arc<Catalog>,
    /// An import replaces the database, and closing it would end the transaction.
    _database: Arc<redb::Database>,
}

impl Redb {
    /// Opens the database at `path`, or creates it and its directory. Performs blocking I/O.
    ///
    /// `tables` must list every table that any version of the application creates, unless all nodes
    /// and backups have deleted it. The types of a table cannot change, so give a new one a new name.
    ///
    /// # Errors
    ///
    /// Fails if the file is not a redb database, is in use, or has a table that is not listed.
    pub fn open(path: impl AsRef<Path>, tables: &[&'static dyn Table]) -> io::Result<Self> {
        Self::open_with(path, tables, Options::default())
    }

    /// Like [`open`](Self::open), with custom settings.
    ///
    /// # Errors
    ///
    /// See [`open`](Self::open).
    pub fn open_with(
        path: impl AsRef<Path>,
        tables: &[&'static dyn Table],
        options: Options,
    ) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        Self::open_file(&path, tables, options).map_err(|error| {
            let message = format!("cannot open the database {}: {error}", path.display());
            io::Error::new(error.kind(), message)
        })
    }

    fn open_file(path: &Path, tables: &[&'static dyn Table], options: Options) -> io::Result<Self> {
        let catalog = Arc::new(Catalog::new(tables)?);
        let disk = options.disk();
        disk.create_dir_all(dir_of(path))?;
        let database =
            if disk.list(dir_of(path))?.iter().any(|it| it.file_name() == path.file_name()) {
                let database = options.open(path)?;
                // The lock on the database shows that no other process is importing.
                remove_if_present(disk, &staging_path(path))?;
                database
            } else {
                // redb cannot open a file whose creation was interrupted.
                options.create(path, |tx| store_rows(tx, Vec::new()).map_err(to_io))?
            };
        disk.sync_dir(dir_of(path))?;
        let redb = Self { database: Arc::new(database), catalog, path: path.to_owned(), options };
        redb.catalog.present(&*redb.view()?)?;
        Ok(redb)
    }

    fn begin(&self) -> Result<WriteTransaction, redb::Error> {
        let mut tx = self.database.begin_write()?;
        tx.set_durability(Durability::None)?;
        Ok(tx)
    }
}

impl Options {
    fn disk(&self) -> &dyn Disk {
        self.disk.as_deref().unwrap_or(&RealDisk)
    }

    fn open(&self, path: &Path) -> io::Result<redb::Database> {
        let mut builder = redb::Builder::new();
        builder.set_cache_size(self.cache_bytes);
        match &self.disk {
            Some(disk) => builder.create_with_backend(DiskBackend(disk.open(path)?)),
            None => builder.create(path),
        }
        .map_err(to_io)
    }

    /// Fills a new file, and then gives it the name `path`. The caller must sync the directory.
    fn create(
        &self,
        path: &Path,
        fill: impl FnOnce(&WriteTransaction) -> io::Result<()>,
    ) -> io::Result<redb::Database> {
        let staging = staging_path(path);
        remove_if_present(self.disk(), &staging)?;
        let create = || {
            self.disk().create(&staging)?;
            let database = self.open(&staging)?;
            let tx = database.begin_write().map_err(to_io)?;
            fill(&tx)?;
            commit_durably(tx)?;
            self.disk().rename(&staging, path)?;
            Ok(database)
        };
        create().inspect_err(|_| drop(self.disk().remove(&staging)))
    }
}

impl Database for Redb {
    const ENGINE: &'static str = "redb";

    type Error = redb::Error;
    type Transaction = WriteTransaction;
    type Reader = ReadTransaction;
    type View = View;

    fn write(
        &self,
        work: impl FnOnce(&WriteTransaction) -> io::Result<Option<RowChanges>>,
    ) -> io::Result<()> {
        let tx = self.begin().map_err(to_io)?;
        let Some(changes) = work(&tx)? else { return tx.abort().map_err(to_io) };
        // Otherwise, the first snapshot would find a table that it cannot copy.
        for table in tx.list_tables().map_err(to_io)? {
            self.catalog.find(table.name())?;
        }
        for table in tx.list_multimap_tables().map_err(to_io)? {
            self.catalog.find(table.name())?;
        }
        store_rows(&tx, changes).map_err(to_io)?;
        tx.commit().map_err(to_io)
    }

    fn classify(error: redb::Error) -> ErrorClass {
        use redb::Error;
        match error {
            Error::ValueTooLarge(_)
            | Error::UnorderedKey
            | Error::TableTypeMismatch(_)
            | Error::TableIsMultimap(_)
            | Error::TableIsNotMultimap(_)
            | Error::TableDoesNotExist(_)
            | Error::TableExists(_)
            | Error::TableAlreadyOpen(..) => ErrorClass::Command(error.to_string()),
            error => ErrorClass::Node(to_io(error)),
        }
    }

    fn rows(&self) -> io::Result<Rows> {
        let read = || -> Result<Rows, redb::Error> {
            let table = self.database.begin_read()?.open_table(ROWS)?;
            let rows = table
                .iter()?
                .map(|row| row.map(|(key, value)| (key.value().to_vec(), value.value().to_vec())));
            Ok(rows.collect::<Result<_, _>>()?)
        };
        match read() {
            Err(redb::Error::TableDoesNotExist(_)) => Ok(Rows::new()),
            rows => rows.map_err(to_io),
        }
    }

    fn has_data(&self) -> io::Result<bool> {
        let tables = self.catalog.present(&*self.view()?)?;
        Ok(tables.iter().any(|it| it.codec().name != ROWS.name()))
    }

    fn syncer(&self) -> SyncFn {
        let database = Arc::clone(&self.database);
        let disk = self.options.disk.clone().unwrap_or_else(|| Arc::new(RealDisk));
        // The first sync after an import makes its rename durable.
        let mut dir = Some(dir_of(&self.path).to_owned());
        Box::new(move || {
            commit_durably(database.begin_write().map_err(to_io)?)?;
            dir.take().map_or(Ok(()), |dir| disk.sync_dir(&dir))
        })
    }

    fn view(&self) -> io::Result<View> {
        Ok(View {
            transaction: self.database.begin_read().map_err(to_io)?,
            catalog: Arc::clone(&self.catalog),
            _database: Arc::clone(&self.database),
        })
    }

    fn export(view: View, to: &mut dyn io::Write) -> io::Result<()> {
        export::write(&view, &view.catalog, to)
    }

    /// redb cannot continue after a failed write, so the import fills another file.
    fn import(&mut self, from: &mut dyn io::Read, changes: RowChanges) -> io::Result<()> {
        self.database = Arc::new(self.options.create(&self.path, |tx| {
            export::read(from, &self.catalog, tx)?;
            store_rows(tx, changes).map_err(to_io)
        })?);
        Ok(())
    }

    fn dump(view: &View) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        for table in view.catalog.present(view)? {
            let codec = table.codec();
            if codec.name != ROWS.name() {
                lines.push(format!("table {}: {}", codec.name, codec.types));
                (codec.scan)(codec.name, view, &mut |key, value| {
                    lines.push(format!("{}: {}", codec.name, (codec.describe)(key, value)));
                    Ok(())
                })
                .map_err(to_io)?;
            }
        }
        Ok(lines)
    }

    fn space(&self) -> Option<DiskSpace> {
        self.options.disk().space(dir_of(&self.path)).ok()
    }
}

/// Quick repair saves the allocator's state, so that a restart does not read the whole file.
fn commit_durably(mut tx: WriteTransaction) -> io::Result<()> {
    tx.set_quick_repair(true);
    tx.commit().map_err(to_io)
}

fn store_rows(tx: &WriteTransaction, changes: RowChanges) -> Result<(), redb::Error> {
    let mut table = tx.open_table(ROWS)?;
    for (key, value) in changes {
        match value {
            Some(value) => table.insert(&*key, &*value)?,
            None => table.remove(&*key)?,
        };
    }
    Ok(())
}

fn dir_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn staging_path(path: &Path) -> PathBuf {
    path.with_added_extension("kontiki-import")
}

fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn to_io(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        error => io::Error::other(error),
    }
}

impl Deref for View {
    type Target = ReadTransaction;

    fn deref(&self) -> &ReadTransaction {
        &self.transaction
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").finish_non_exhaustive()
    }
}

impl fmt::Debug for Redb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redb").field("path", &self.path).finish_non_exhaustive()
    }
}
