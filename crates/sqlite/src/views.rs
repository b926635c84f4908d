//! Read transactions on a pool of connections.

use std::{
    cell::OnceCell,
    fmt,
    ops::Deref,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use kontiki::db::Interrupt;
use rusqlite::{
    Connection, OpenFlags,
    hooks::{AuthAction, AuthContext, Authorization},
};

use crate::{
    INTERRUPT_STEPS,
    files::location::DatabaseFile,
    footprint::{Analyzer, CatalogCache, Footprint},
    guard::authorizer::connection_denial,
};

/// Enough for the queries that a node runs at once.
const IDLE_MAX: usize = 8;

/// Pragmas whose results can differ between nodes, so that only queries may use them.
const INSPECTING_PRAGMAS: [&str; 8] = [
    "collation_list",
    "compile_options",
    "freelist_count",
    "function_list",
    "index_list",
    "integrity_check",
    "page_count",
    "table_list",
];

/// Settings that a query may read, but not change.
const READABLE_PRAGMAS: [&str; 5] =
    ["application_id", "encoding", "foreign_keys", "schema_version", "user_version"];

pub(crate) struct Pool {
    file: Arc<DatabaseFile>,
    idle: Mutex<Vec<Reader>>,
    /// Each [`Scan`] holds a clone.
    scans: Arc<()>,
    /// Locked for writing while no view may start.
    admission: RwLock<()>,
    catalog: CatalogCache,
}

/// Tells the writer not to wait for the end of a view, because it reads the whole database.
pub(crate) struct Scan {
    _count: Arc<()>,
}

struct Reader {
    connection: Connection,
    /// Whether the pool, and not the application, is using the connection.
    is_trusted: Arc<AtomicBool>,
}

/// A read transaction. It dereferences to a connection that cannot write.
pub struct View {
    /// `None` only while it is dropped.
    reader: Option<Reader>,
    pool: Arc<Pool>,
    analyzer: OnceCell<Option<Analyzer>>,
}

impl Pool {
    pub(crate) fn new(file: Arc<DatabaseFile>) -> Self {
        Self {
            file,
            idle: Mutex::default(),
            scans: Arc::default(),
            admission: RwLock::default(),
            catalog: CatalogCache::default(),
        }
    }

    /// Delays new views until the result is dropped.
    pub(crate) fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.admission.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_scanned(&self) -> bool {
        1 < Arc::strong_count(&self.scans)
    }

    pub(crate) fn view(self: &Arc<Self>) -> rusqlite::Result<View> {
        drop(self.admission.read());
        let idle = self.idle().pop();
        let reader = idle.map_or_else(|| Reader::open(&self.file), Ok)?;
        reader.execute("BEGIN /* kontiki */")?;
        // A transaction fixes its view at the first read.
        reader.connection.prepare_cached("SELECT 1 FROM sqlite_schema")?.exists([])?;
        Ok(View { reader: Some(reader), pool: Arc::clone(self), analyzer: OnceCell::new() })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Reader>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reader {
    fn open(file: &DatabaseFile) -> rusqlite::Result<Self> {
        let mut connection = file.connect(OpenFlags::empty())?;
        connection.execute_batch("PRAGMA query_only = on")?;
        let is_trusted = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&is_trusted);
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            if shared.load(Relaxed) || is_allowed(context.action) {
                Authorization::Allow
            } else {
                Authorization::Deny
            }
        }))?;
        Ok(Self { connection, is_trusted })
    }

    fn execute(&self, sql: &str) -> rusqlite::Result<()> {
        self.is_trusted.store(true, Relaxed);
        let result = self.connection.prepare_cached(sql).and_then(|mut it| it.execute([]));
        self.is_trusted.store(false, Relaxed);
        result.map(drop)
    }
}

fn is_allowed(action: AuthAction<'_>) -> bool {
    let is_listed =
        |list: &[&str], name: &str| list.iter().any(|listed| listed.eq_ignore_ascii_case(name));
    match action {
        AuthAction::Pragma { pragma_name, .. } if is_listed(&INSPECTING_PRAGMAS, pragma_name) => {
            true
        }
        AuthAction::Pragma { pragma_name, pragma_value: None }
            if is_listed(&READABLE_PRAGMAS, pragma_name) =>
        {
            true
        }
        action => connection_denial(action).is_none(),
    }
}

/// Unlike `sqlite3_interrupt`, this also ends statements that start later.
pub(crate) fn set_interrupt(connection: &mut Connection, interrupt: Option<&Interrupt>) {
    let handler = interrupt.cloned().map(|interrupt| move || interrupt.is_set());
    // It only fails for a borrowed connection.
    drop(connection.progress_handler(INTERRUPT_STEPS, handler));
}

impl View {
    pub(crate) fn set_interrupt(&mut self, interrupt: &Interrupt) {
        if let Some(reader) = &mut self.reader {
            set_interrupt(&mut reader.connection, Some(interrupt));
        }
    }

    /// Returns the tables that one statement can use, if they are known.
    pub(crate) fn footprint(&self, sql: &str) -> Option<Arc<Footprint>> {
        let analyzer = self.analyzer.get_or_init(|| self.pool.catalog.analyzer(self).ok());
        analyzer.as_ref()?.footprint(self, sql)
    }

    pub(crate) fn begin_scan(&self) -> Scan {
        Scan { _count: Arc::clone(&self.pool.scans) }
    }

    pub(crate) fn file(&self) -> &DatabaseFile {
        &self.pool.file
    }
}

impl Deref for View {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.reader.as_ref().expect("the view is not dropped").connection
    }
}

impl Drop for View {
    fn drop(&mut self) {
        if let Some(reader) = &mut self.reader {
            set_interrupt(&mut reader.connection, None);
        }
        let reader = self.reader.take().filter(|it| it.execute("ROLLBACK /* kontiki */").is_ok());
        let mut idle = self.pool.idle();
        if idle.len() < IDLE_MAX {
            idle.extend(reader);
        }
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("path", &self.file().path).finish_non_exhaustive()
    }
}
