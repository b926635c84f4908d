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
//! [Kontiki's guide](https://docs.rs/kontiki/latest/kontiki/guides/databases/) covers migrations
//! and failures.

mod backend;
mod errors;
mod export;
mod overlay;
mod store;
mod table;
mod verify;
mod waiting;

use std::{
    error::Error,
    fmt, io, iter,
    ops::Deref,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use kontiki::{
    Disk, RealDisk,
    db::{
        self, Database, Digest, ErrorClass, Interrupt, Never, RowChanges, Rows, Rules, SpaceProbe,
        Step, SyncFn, VerifyFn, ViewFn,
    },
    storage::DiskSpace,
};
pub use redb;
use redb::{
    Durability, ReadOnlyDatabase, ReadTransaction, ReadableDatabase as _, ReadableTable as _,
    TableDefinition, TableHandle as _, WriteTransaction,
};

pub use crate::table::Table;
use crate::{
    errors::{abort_reason, corrupt, rejection, to_io},
    store::Store,
    table::Catalog,
    waiting::Wait,
};

/// Rolls back a command or a migration, or ends a query. `R` is the command's response.
pub type Abort<R = Never> = db::Abort<redb::Error, R>;

/// The table of the library's rows.
const ROWS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("_kontiki");

/// The suffix of the file that an outvoted node keeps.
const OUTVOTED: &str = ".outvoted";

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
    /// Empty while the file belongs to another program, and must stay unchanged.
    store: Arc<OnceLock<Arc<Store>>>,
    /// The evidence if the file is too corrupt to open. Only an import then succeeds.
    corruption: Option<String>,
    rules: Rules,
    is_migrating: AtomicBool,
    catalog: Arc<Catalog>,
    path: PathBuf,
    options: Options,
    wait: Option<Wait>,
}

/// A read transaction.
pub struct View {
    transaction: ReadTransaction,
    catalog: Arc<Catalog>,
    /// An import replaces the database, and closing it would end the transaction.
    source: Source,
}

enum Source {
    Store(Arc<Store>),
    Foreign { _database: ReadOnlyDatabase },
}

impl Redb {
    /// Opens the database at `path`, or creates it and its directory. Performs blocking I/O.
    ///
    /// `tables` must list every table that any version of the application creates, unless all nodes
    /// and backups have deleted it. The types of a table cannot change, so give a new one a new name.
    ///
    /// Create tables in migrations. A command that creates an unlisted table stops every node,
    /// until a release lists it. A command that opens or deletes the library's table `_kontiki` is
    /// aborted, so skip that name in `list_tables`.
    ///
    /// # Errors
    ///
    /// Fails if the file is not a redb database, is in use, or has a table that is not listed with its
    /// types. A corrupt file opens, so that its node can fetch a copy.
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
        let mut redb = Self {
            store: Arc::default(),
            corruption: None,
            rules: Rules::FIRST,
            is_migrating: AtomicBool::new(false),
            catalog: Arc::new(Catalog::new(tables)?),
            path: path.to_owned(),
            options,
            wait: None,
        };
        let disk = redb.options.disk();
        disk.create_dir_all(dir_of(path))?;
        if !disk.list(dir_of(path))?.iter().any(|file| file.file_name() == path.file_name()) {
            // redb cannot open a file whose creation was interrupted.
            let store = Store::create(path, &redb.options, None, |tx| {
                store_rows(tx, Vec::new()).map_err(to_io)
            })?;
            redb.store = Arc::new(Arc::new(store).into());
        }
        disk.sync_dir(dir_of(path))?;
        let inspected = catch_unwind(AssertUnwindSafe(|| redb.inspect()));
        if let Err(error) = inspected.unwrap_or_else(|_| Err(io::Error::other("redb has panicked")))
        {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            // The commits of another process would look like corruption.
            if matches!(
                cause,
                Some(redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch)
            ) {
                return Err(error);
            }
            redb.store = Arc::default();
            redb.corruption = Some(store::find_corruption(path, &redb.options).ok_or(error)?);
        }
        Ok(redb)
    }

    /// Checks the tables, and opens the file for writing unless it belongs to another program.
    fn inspect(&self) -> io::Result<()> {
        // A file that needs recovery cannot be read without changing it.
        let view = self.view().or_else(|_| self.claim().and_then(|_| self.view()))?;
        let tables = self.catalog.checked(&view)?;
        drop(view);
        if tables.is_empty() || tables.iter().any(|table| table.codec().name == ROWS.name()) {
            self.claim()?;
            self.make_private();
        }
        Ok(())
    }

    /// Releases up to 0.1.5 created the files readable by every local user.
    fn make_private(&self) {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        self.options.disk().make_private(dir_of(&self.path), &[&name, &format!("{name}.corrupt")]);
    }

    /// Opens the file for writing, unless that was done before.
    fn claim(&self) -> io::Result<&Store> {
        if let Some(store) = self.store.get() {
            return Ok(store);
        }
        self.check_readable()?;
        let store = Store::open(&self.path, &self.options)?;
        // The lock on the database shows that no other process is importing.
        store::remove_if_present(self.options.disk(), &store::staging_path(&self.path))?;
        store.set_wait(self.wait.as_ref());
        Ok(self.store.get_or_init(|| Arc::new(store)))
    }

    /// Commits `tx` if `work` returns changes.
    fn run(
        &self,
        tx: WriteTransaction,
        work: impl FnOnce(&WriteTransaction) -> io::Result<Option<RowChanges>>,
    ) -> io::Result<()> {
        // redb does not let a command open, rename or delete a table that is open already.
        let rows = (Rules::SECOND <= self.rules)
            .then(|| tx.open_table(ROWS))
            .transpose()
            .map_err(to_io)?;
        self.is_migrating.store(false, Relaxed);
        let changes = work(&tx)?;
        drop(rows);
        let Some(changes) = changes else { return tx.abort().map_err(to_io) };
        // Otherwise, the first snapshot would find a table that it cannot copy.
        if self.is_migrating.load(Relaxed) {
            self.catalog.check_types(&tx)?;
        } else {
            self.catalog.written(&tx)?;
        }
        store_rows(&tx, changes).map_err(to_io)?;
        tx.commit().map_err(to_io)
    }

    /// redb cannot continue after a failed write, so an import fills another file.
    fn replace(
        &mut self,
        from: &mut dyn io::Read,
        changes: RowChanges,
        old_name: Option<PathBuf>,
    ) -> io::Result<()> {
        let store = Store::create(&self.path, &self.options, old_name, |tx| {
            export::read(from, &self.catalog, tx)?;
            store_rows(tx, changes).map_err(to_io)
        })?;
        store.set_wait(self.wait.as_ref());
        self.store = Arc::new(Arc::new(store).into());
        self.corruption = None;
        Ok(())
    }

    fn unused_name(&self, suffix: &str) -> Option<PathBuf> {
        store::unused_name(self.options.disk(), &self.path, suffix)
    }

    fn check_readable(&self) -> io::Result<()> {
        self.corruption.clone().map_or(Ok(()), |evidence| Err(corrupt(evidence)))
    }
}

impl Options {
    fn disk(&self) -> &dyn Disk {
        self.disk.as_deref().unwrap_or(&RealDisk)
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
        let mut tx = self.claim()?.database().begin_write().map_err(to_io)?;
        tx.set_durability(Durability::None).map_err(to_io)?;
        self.run(tx, work)
    }

    /// The commit is durable, so that it writes all of its pages.
    fn rehearse(&self, work: impl FnOnce(&WriteTransaction) -> io::Result<()>) -> io::Result<()> {
        self.claim()?.rehearse(&self.path, &self.options, self.space_probe(), |copy| {
            self.run(copy.begin_write().map_err(to_io)?, |tx| work(tx).map(|()| Some(Vec::new())))
        })
    }

    fn set_space_wait(&mut self, wait: Wait) {
        if let Some(store) = self.store.get() {
            store.set_wait(Some(&wait));
        }
        self.wait = Some(wait);
    }

    fn set_rules(&mut self, rules: Rules) {
        self.rules = rules;
    }

    fn begin_step(&self, _: &WriteTransaction, step: Step, _: &Interrupt) -> io::Result<()> {
        self.is_migrating.store(step == Step::Migration, Relaxed);
        Ok(())
    }

    fn check(&self, _: &WriteTransaction, error: Option<redb::Error>) -> Result<(), redb::Error> {
        match error {
            None => Ok(()),
            Some(error) if self.rules < Rules::SECOND => Err(error),
            Some(redb::Error::TableAlreadyOpen(name, _)) if name == ROWS.name() => {
                Err(rejection("the table _kontiki belongs to the library; skip it".to_owned()))
            }
            Some(error @ redb::Error::ImmediateDurabilityRequired) => {
                Err(rejection(error.to_string()))
            }
            Some(error) => Err(error),
        }
    }

    fn classify(error: redb::Error) -> ErrorClass {
        abort_reason(&error).map_or_else(|| ErrorClass::Node(to_io(error)), ErrorClass::Command)
    }

    fn is_storage_error(error: &(dyn Error + 'static)) -> bool {
        errors::is_storage_error(error)
    }

    fn rows(&self) -> io::Result<Rows> {
        let view = self.view()?;
        let read = || -> Result<Rows, redb::Error> {
            let table = view.open_table(ROWS)?;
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
        let store = Arc::clone(&self.store);
        let disk = self.options.disk.clone().unwrap_or_else(|| Arc::new(RealDisk));
        // The first sync after an import makes its rename durable.
        let mut dir = Some(dir_of(&self.path).to_owned());
        Box::new(move || {
            store.get().map_or(Ok(()), |store| store.sync())?;
            dir.take().map_or(Ok(()), |dir| disk.sync_dir(&dir))
        })
    }

    fn view(&self) -> io::Result<View> {
        self.check_readable()?;
        if let Some(store) = self.store.get() {
            return View::of(store, &self.catalog);
        }
        let database = store::open_read_only(&self.path, &self.options)?;
        Ok(View {
            transaction: database.begin_read().map_err(to_io)?,
            catalog: Arc::clone(&self.catalog),
            source: Source::Foreign { _database: database },
        })
    }

    fn viewer(&self) -> Option<ViewFn<View>> {
        let store = Arc::clone(self.store.get()?);
        let catalog = Arc::clone(&self.catalog);
        Some(Box::new(move || View::of(&store, &catalog)))
    }

    fn verifier(&self) -> VerifyFn {
        let store = self.store.get().cloned();
        let readable = self.check_readable();
        Box::new(move |interrupt| store.map_or(readable, |store| store.verify(interrupt)))
    }

    fn digest(view: &View, digest: &mut Digest) -> io::Result<()> {
        let mut row = Vec::new();
        let tables = view.catalog.checked(view)?;
        for codec in
            tables.iter().map(|table| table.codec()).filter(|codec| codec.name != ROWS.name())
        {
            digest.add_schema(codec.name, codec.types.as_bytes());
            if digest.needs_rows() {
                (codec.scan)(codec.name, view, &mut |key, value| {
                    row.clear();
                    export::write_pair(&mut row, key, value)?;
                    digest.add_row(codec.name, &row)
                })
                .map_err(to_io)?;
            }
        }
        Ok(())
    }

    /// Reads do not verify checksums, and an import would give corrupt rows valid ones.
    fn export(view: View, to: &mut dyn io::Write) -> io::Result<()> {
        if let Source::Store(store) = &view.source {
            store.verify(&Interrupt::default())?;
        }
        export::write(&view, &view.catalog, to)
    }

    fn import(&mut self, from: &mut dyn io::Read, changes: RowChanges) -> io::Result<()> {
        // Nothing shows that an unreadable file was this node's own.
        let numbered = (1..1_000).map(|number| format!(".corrupt-{number}"));
        let mut suffixes = iter::once(".corrupt".to_owned()).chain(numbered);
        let old_name = self
            .corruption
            .as_ref()
            .and_then(|_| suffixes.find_map(|suffix| self.unused_name(&suffix)));
        self.replace(from, changes, old_name)
    }

    fn can_keep(&self) -> bool {
        self.unused_name(OUTVOTED).is_some()
    }

    fn import_and_keep(&mut self, from: &mut dyn io::Read, changes: RowChanges) -> io::Result<()> {
        // The kept file needs the latest commits, even if a view keeps it from being closed.
        self.store.get().map_or(Ok(()), |store| store.sync()).map_err(io::Error::other)?;
        self.replace(from, changes, Some(store::with_suffix(&self.path, OUTVOTED)))
    }

    /// The snapshot and the new file.
    fn import_bytes(&self) -> u64 {
        self.store.get().map_or(0, |store| 2 * store.file_bytes())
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

    fn space_probe(&self) -> SpaceProbe {
        let options = self.options.clone();
        let dir = dir_of(&self.path).to_owned();
        Arc::new(move || options.disk().space(&dir).ok())
    }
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

impl View {
    fn of(store: &Arc<Store>, catalog: &Arc<Catalog>) -> io::Result<Self> {
        Ok(Self {
            transaction: store.database().begin_read().map_err(to_io)?,
            catalog: Arc::clone(catalog),
            source: Source::Store(Arc::clone(store)),
        })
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
