//! Gives a loaded store the history and the tombstones that a real cluster always has.

use crate::{Result, cluster::Cluster, protocol::etcd};

/// One key in this many gets a second version, and a deleted neighbor.
const STRIDE: usize = 10;
const TXN_OPS: usize = 100;

/// The default value size of the load generator, which checks it in each response.
pub(super) const VALUE: [u8; 256] = [b'v'; 256];

/// Returns a key of the load generator, with its default size.
pub(super) fn key(number: u64) -> String {
    format!("{number:016}")
}

/// The store must have the load generator's first `keys` keys. It has the same ones afterwards.
pub(super) fn add(cluster: &Cluster, keys: u64) -> Result {
    let mut client = cluster.connect()?;
    let numbers: Vec<u64> = (0..keys).step_by(STRIDE).collect();
    for numbers in numbers.chunks(TXN_OPS) {
        let mut updates = Vec::new();
        let mut creations = Vec::new();
        let mut deletions = Vec::new();
        for &number in numbers {
            let neighbor = key(number) + "-deleted";
            etcd::txn_put_op(&mut updates, 2, key(number).as_bytes(), &VALUE);
            etcd::txn_put_op(&mut creations, 2, neighbor.as_bytes(), &VALUE);
            etcd::txn_delete_op(&mut deletions, neighbor.as_bytes());
        }
        for txn in [updates, creations, deletions] {
            client.request(etcd::TXN, &txn, |_| ())?;
        }
    }
    Ok(())
}
