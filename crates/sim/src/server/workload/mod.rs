//! What the simulated clients do. Each kind of client is one async function.

mod archive;
mod auth;
mod contention;
mod kv;
mod leases;
mod locks;
mod maintenance;
mod memory;
mod operator;
mod probe;
mod space;
#[cfg(test)]
mod tests;
mod watch;

use kontiki::Bytes;

pub(super) use archive::check_archive;
pub(super) use auth::administer;
pub(super) use contention::{READERS, list_lightly, read_bulk, resume_watch};
pub(super) use kv::{read_and_write, scan_anonymously};
pub(super) use leases::{await_expiry, detect_outages, hold_leases};
pub(super) use locks::{contend, observe};
pub(super) use maintenance::{import, interfere};
pub(super) use memory::{delete_most, fill_memory, free_memory};
pub(super) use operator::{add_witness, back_up, change_members};
pub(super) use probe::probe;
pub(super) use space::{WRITERS_MAX, compact_again, exhaust_and_recover, write_bulk};
pub(super) use watch::{watch, watch_after_revocation};

/// The prefixes that permissions are granted on. The last one holds the lock and election queues.
const PREFIXES: [&str; 3] = ["a/", "b/", "queue/"];

/// The range end that selects every key below a prefix that ends with a slash.
fn prefix_end(prefix: &str) -> Bytes {
    format!("{}0", prefix.trim_end_matches('/')).into()
}
