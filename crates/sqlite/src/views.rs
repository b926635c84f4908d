//! Read transactions on a pool of connections.

use std::{
    fmt,
    ops::Deref,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use rusqlite::{
    Connection, OpenFlags,
    hooks::{AuthAction, AuthContext, Authorization},
};

use crate::{DatabaseFile, guard::connection_denial};

/// Enough for the queries that a node runs at once.
const IDLE_MAX: usize = 8;

pub(crate) struct Pool {
    file: Arc<DatabaseFile>,
    idle: Mutex<Vec<Reader>>,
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
}

impl Pool {
    pub(crate) fn new(file: Arc<DatabaseFile>) -> Self {
        Self { file, idle: Mutex::default() }
    }

    pub(crate) fn view(self: &Arc<Self>) -> rusqlite::Result<View> {
        let idle = self.idle().pop();
        let reader = idle.map_or_else(|| Reader::open(&self.file), Ok)?;
        reader.execute("BEGIN /* kontiki */")?;
        // A transaction fixes its view at the first read.
        reader.connection.prepare_cached("SELECT 1 FROM _kontiki")?.exists([])?;
        Ok(View { reader: Some(reader), pool: Arc::clone(self) })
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
    match action {
        AuthAction::Pragma { pragma_name: "table_list", .. } => true,
        action => connection_denial(action).is_none(),
    }
}

impl View {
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
