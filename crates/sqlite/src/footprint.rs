//! Finds the tables that a statement can read and write, so that a write wakes only the watches that it
//! may affect.
//!
//! The bytecode names every B-tree that the statement opens, including those of its views, triggers and
//! cascades. SQLite's hooks would miss tables without rowids, truncations and the columns of `USING`.
//! Statements are compiled on a view, because that must not affect the connection that applies commands.

use std::{
    cell::Cell,
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
};

use kontiki::db::Tables;
use rusqlite::{Connection, config::DbConfig, functions::FunctionFlags};

use crate::{
    ROWS,
    bytecode::{Instruction, program},
    guard::functions::DATE_FUNCTIONS,
    lock,
    stack::with_large_stack,
    tokens::lazy_tokens,
};

/// A longer statement is rarely repeated, so its analysis would double its cost.
const TEXT_BYTES_MAX: usize = 16 << 10;

const CACHED_MAX: usize = 1_024;

/// Bounds the delay after a commit whose statements all differ.
const COMPILATIONS_MAX: u32 = 32;

/// The opcodes whose fourth operand names a function.
const CALLS: [&str; 6] = ["Function", "PureFunc", "AggStep", "AggInverse", "AggValue", "AggFinal"];

/// These write only the tables whose names start with that of their virtual table.
const BUILTIN_MODULES: [&str; 5] = ["fts3", "fts4", "fts5", "fts5vocab", "rtree"];

/// Virtual tables that only read their arguments.
const JSON_TABLES: [&str; 2] = ["json_each", "json_tree"];

/// The tables of one statement.
pub(crate) struct Footprint {
    /// `None` if its result can change without a write to any of them.
    pub(crate) reads: Option<Tables>,
    pub(crate) writes: Option<Tables>,
}

/// Keeps the catalog of one file's latest view.
#[derive(Default)]
pub(crate) struct CatalogCache(Mutex<Option<Arc<Catalog>>>);

/// What is known about one version of the schema.
struct Catalog {
    version: i64,
    /// The table that each root page belongs to.
    owners: HashMap<i64, String>,
    virtual_tables: Tables,
    /// The tables that they can write. `None` if the application has a module of its own.
    shadow_tables: Option<Tables>,
    /// The functions whose result depends only on their arguments.
    pure_functions: BTreeSet<String>,
    footprints: Mutex<HashMap<String, Arc<Footprint>>>,
}

/// Analyzes statements on one view.
pub(crate) struct Analyzer {
    catalog: Arc<Catalog>,
    compilations: Cell<u32>,
}

impl CatalogCache {
    pub(crate) fn analyzer(&self, view: &Connection) -> rusqlite::Result<Analyzer> {
        let mut select = view.prepare_cached("PRAGMA main.schema_version")?;
        let version = select.query_one([], |row| row.get(0))?;
        let cached = lock(&self.0).clone().filter(|catalog| catalog.version == version);
        let catalog = match cached {
            Some(catalog) => catalog,
            None => {
                let catalog = Arc::new(Catalog::read(view, version)?);
                *lock(&self.0) = Some(Arc::clone(&catalog));
                catalog
            }
        };
        Ok(Analyzer { catalog, compilations: Cell::new(0) })
    }
}

impl Analyzer {
    /// `sql` must only read or write rows.
    pub(crate) fn footprint(&self, view: &Connection, sql: &str) -> Option<Arc<Footprint>> {
        if TEXT_BYTES_MAX < sql.len() {
            return None;
        }
        if let Some(known) = lock(&self.catalog.footprints).get(sql) {
            return Some(Arc::clone(known));
        }
        if self.compilations.get() == COMPILATIONS_MAX {
            return None;
        }
        self.compilations.update(|count| count + 1);
        let footprint = Arc::new(with_large_stack(|| self.catalog.analyze(view, sql)).ok()?);
        let mut footprints = lock(&self.catalog.footprints);
        if footprints.len() == CACHED_MAX {
            footprints.clear();
        }
        footprints.insert(sql.to_owned(), Arc::clone(&footprint));
        Some(footprint)
    }
}

impl Catalog {
    fn read(view: &Connection, version: i64) -> rusqlite::Result<Self> {
        let mut owners = HashMap::new();
        let mut tables = Tables::new();
        let mut virtual_tables = Tables::new();
        let mut has_own_module = false;
        let mut select = view.prepare(
            "SELECT rootpage, tbl_name, iif(rootpage, '', sql) FROM main.sqlite_schema WHERE type IN ('table', 'index')",
        )?;
        for row in select.query_map([], |row| row.try_into())? {
            let (page, table, definition): (i64, String, String) = row?;
            let table = table.to_ascii_lowercase();
            if page == 0 {
                has_own_module |= !uses_builtin_module(&definition);
                virtual_tables.insert(table);
            } else if table != ROWS {
                // The library's own table changes without a statement.
                tables.insert(table.clone());
                owners.insert(page, table);
            }
        }
        let is_shadow = |table: &String| {
            table.match_indices('_').any(|(at, _)| virtual_tables.contains(&table[..at]))
        };
        Ok(Self {
            version,
            owners,
            // A module can also be used without a definition.
            shadow_tables: (!has_own_module && !virtual_tables.is_empty())
                .then(|| tables.into_iter().filter(is_shadow).collect()),
            virtual_tables,
            pure_functions: pure_functions(view)?,
            footprints: Mutex::default(),
        })
    }

    fn analyze(&self, view: &Connection, sql: &str) -> rusqlite::Result<Footprint> {
        let mut reads = Some(Tables::new());
        // The writer always runs cascades.
        let mut writes = view.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY)?.then(Tables::new);
        for Instruction { opcode, p1, p2, p3, p4 } in program(view, sql)? {
            match &*opcode {
                "OpenRead" | "ReopenIdx" => self.add_owner(&mut reads, p3, p2),
                "OpenWrite" => self.add_owner(&mut writes, p3, p2),
                "Clear" => self.add_owner(&mut writes, p2, p1),
                // A virtual table can read anything, such as the content table of a full-text index.
                "VOpen" if !self.is_json_table(view, &p4) => reads = None,
                "VUpdate" => match (&mut writes, &self.shadow_tables) {
                    (Some(writes), Some(shadow)) => writes.extend(shadow.iter().cloned()),
                    _ => writes = None,
                },
                call if CALLS.contains(&call) => {
                    let name = p4.rsplit_once('(').map(|(name, _)| name.to_ascii_lowercase());
                    if !name.is_some_and(|name| self.pure_functions.contains(&name)) {
                        reads = None;
                    }
                }
                _ => {}
            }
        }
        Ok(Footprint { reads, writes })
    }

    fn add_owner(&self, tables: &mut Option<Tables>, database: i64, root_page: i64) {
        match (&mut *tables, self.owners.get(&root_page)) {
            (Some(known), Some(table)) if database == 0 => drop(known.insert(table.clone())),
            _ => *tables = None,
        }
    }

    /// A program identifies a virtual table only by its `address` in the connection.
    fn is_json_table(&self, view: &Connection, address: &str) -> bool {
        let builtin = JSON_TABLES.into_iter().filter(|name| !self.virtual_tables.contains(*name));
        let programs = builtin.flat_map(|name| program(view, &format!("SELECT 1 FROM {name}(0)")));
        programs.flatten().any(|step| step.opcode == "VOpen" && step.p4 == address)
    }
}

fn uses_builtin_module(definition: &str) -> bool {
    let mut tokens = lazy_tokens(definition).map(str::to_ascii_lowercase);
    let module = tokens.by_ref().find(|token| token == "using").and_then(|_| tokens.next());
    module.is_some_and(|module| BUILTIN_MODULES.contains(&&*module))
}

fn pure_functions(view: &Connection) -> rusqlite::Result<BTreeSet<String>> {
    let mut all = BTreeSet::new();
    // SQLite calls the date functions deterministic, although they can read the clock.
    let mut impure: BTreeSet<String> = DATE_FUNCTIONS.map(|(name, _)| name.to_owned()).into();
    view.pragma_query(None, "function_list", |row| {
        let name = row.get::<_, String>("name")?.to_ascii_lowercase();
        let flags = FunctionFlags::from_bits_truncate(row.get("flags")?);
        // No aggregate has the flag.
        let is_deterministic = flags.contains(FunctionFlags::SQLITE_DETERMINISTIC)
            || row.get::<_, String>("type")? != "s";
        if !(is_deterministic && row.get::<_, bool>("builtin")?) {
            impure.insert(name.clone());
        }
        all.insert(name);
        Ok(())
    })?;
    Ok(&all - &impure)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMA: &str = "
        CREATE TABLE _kontiki (key PRIMARY KEY);
        CREATE TABLE Parents (id INTEGER PRIMARY KEY, name);
        CREATE INDEX names ON PARENTS (name);
        CREATE TABLE children (id REFERENCES parents ON DELETE CASCADE PRIMARY KEY) WITHOUT ROWID;
        CREATE TABLE log (id INTEGER PRIMARY KEY AUTOINCREMENT, at);
        CREATE TRIGGER logged AFTER DELETE ON children BEGIN INSERT INTO log (at) VALUES (date()); END;
        CREATE VIEW families AS SELECT name FROM parents JOIN children USING (id);
        CREATE VIRTUAL TABLE notes USING fts5(text, content = '', columnsize = 0);
        PRAGMA foreign_keys = on;";

    fn analyze(sql: &str) -> Arc<Footprint> {
        let db = Connection::open_in_memory().unwrap();
        db.execute_batch(SCHEMA).unwrap();
        let flags = FunctionFlags::SQLITE_DETERMINISTIC;
        db.create_scalar_function("UPPER", 1, flags, |_| Ok(1)).unwrap();
        CatalogCache::default().analyzer(&db).unwrap().footprint(&db, sql).unwrap()
    }

    fn text(tables: Option<&Tables>) -> String {
        tables.map_or("all".into(), |tables| Vec::from_iter(tables.clone()).join(" "))
    }

    #[test]
    fn a_query_depends_on_its_tables_unless_it_can_read_something_else() {
        for (sql, expected) in [
            ("SELECT 1", ""),
            ("SELECT count(*), max(lower(name)) FROM parents WHERE name LIKE ?", "parents"),
            ("SELECT rank() OVER (ORDER BY name) FROM families", "children parents"),
            ("SELECT at ->> 'a' FROM log WHERE id IN (SELECT value FROM json_each(?))", "log"),
            ("SELECT * FROM log WHERE at < unixepoch()", "all"),
            ("SELECT CURRENT_TIMESTAMP", "all"),
            ("SELECT * FROM log ORDER BY random()", "all"),
            ("SELECT upper(name) FROM parents", "all"),
            ("SELECT 1 FROM notes('raft'), json_each(?)", "all"),
            ("SELECT * FROM pragma_page_count", "all"),
            ("SELECT * FROM sqlite_schema", "all"),
            ("SELECT * FROM _kontiki", "all"),
        ] {
            assert_eq!(text(analyze(sql).reads.as_ref()), expected, "{sql}");
        }
    }

    #[test]
    fn a_write_includes_its_triggers_cascades_and_shadow_tables() {
        for (sql, expected) in [
            ("SELECT * FROM log", ""),
            ("UPDATE parents SET name = random()", "parents"),
            ("INSERT INTO children SELECT id FROM parents", "children"),
            ("DELETE FROM log", "log"),
            ("REPLACE INTO parents VALUES (?, ?)", "children log parents sqlite_sequence"),
            ("INSERT INTO notes VALUES (?)", "notes_config notes_data notes_idx"),
        ] {
            assert_eq!(text(analyze(sql).writes.as_ref()), expected, "{sql}");
        }
    }
}
