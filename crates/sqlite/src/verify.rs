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

/// Fails if the file is corrupt. Returns `false` if the schema prevents the check, as when it needs a
/// collation that is not registered.
pub(crate) fn verify(db: &Connection) -> io::Result<bool> {
    db.execute_batch("PRAGMA ignore_check_constraints = on").map_err(to_io)?;
    let mut check = match db.prepare("PRAGMA main.integrity_check") {
        Err(error) if is_deterministic(&error) => return Ok(false),
        check => check.map_err(to_io)?,
    };
    for finding in check.query_map([], |row| row.get::<_, String>(0)).map_err(to_io)? {
        match finding {
            Ok(finding) if EVIDENCE.iter().any(|part| finding.contains(part)) => {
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
