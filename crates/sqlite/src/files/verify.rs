//! Checks the pages and the indexes of a database file.

use std::io;

use rusqlite::Connection;

use crate::errors::{corrupt, is_deterministic, to_io};

/// Parts of the findings that no command can cause. A command can make a full-text index inconsistent
/// with its content on every node, and a changed function can violate a `CHECK`.
const EVIDENCE: [&str; 6] = [
    "*** in database",
    "missing from index",
    "entries in index",
    "non-unique entry in index",
    "values differ from index",
    "not in PRIMARY KEY order",
];

/// The indexes whose entries depend on an expression or a custom collation. The application can
/// invalidate them on every node, as by changing a function.
const COMPUTED_INDEXES: &str = "SELECT indexes.name
    FROM sqlite_schema AS tables, pragma_index_list(tables.name) AS indexes
    WHERE tables.type = 'table' AND 0 < tables.rootpage AND (partial OR EXISTS (
        SELECT * FROM pragma_index_xinfo(indexes.name) AS part
        WHERE key AND (part.cid < 0 OR upper(coll) NOT IN ('BINARY', 'NOCASE', 'RTRIM')
            OR part.cid IN (SELECT cid FROM pragma_table_xinfo(tables.name) WHERE hidden))))";

/// Fails if the file is corrupt. Returns `false` if the schema prevents the check, as when it needs a
/// collation that is not registered.
pub(crate) fn verify(db: &Connection) -> io::Result<bool> {
    db.execute_batch("PRAGMA ignore_check_constraints = on").map_err(to_io)?;
    let mut check = match db.prepare("PRAGMA main.integrity_check") {
        Err(error) if is_deterministic(&error) => return Ok(false),
        check => check.map_err(to_io)?,
    };
    let computed =
        || db.prepare(COMPUTED_INDEXES)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>();
    for finding in check.query_map([], |row| row.get::<_, String>(0)).map_err(to_io)? {
        match finding {
            Ok(finding) if EVIDENCE.iter().any(|part| finding.contains(part)) => {
                let is_explained = |name: &String| finding.ends_with(&format!(" index {name}"));
                if !finding.starts_with("***")
                    && computed()
                        .map(|names: Vec<_>| names.iter().any(is_explained))
                        .map_err(to_io)?
                {
                    continue;
                }
                let first = finding.lines().find(|line| !line.starts_with("***"));
                return Err(corrupt(first.unwrap_or(&finding).to_owned()));
            }
            Err(error) if !is_deterministic(&error) => return Err(to_io(error)),
            // The pages are checked before any virtual table or expression can fail.
            Ok(_) | Err(_) => {}
        }
    }
    Ok(true)
}
