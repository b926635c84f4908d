//! The data of a large store. It is written in namespaces, each by one run of the load generator.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "sizes are positive, and are rounded down to whole keys"
)]

use crate::{Result, cluster::Cluster, protocol::status::status_of, server::Server};

const KEY_BYTES: u64 = 64;
pub(super) const TXN_PUTS: u64 = 100;

/// The size of the pod that Kubernetes uses in its own storage benchmarks.
const POD_BYTES: u64 = 10_109;
const SMALL_VALUE_BYTES: u64 = 100;

/// The number of namespaces of a small store. Larger ones have more.
const NAMESPACES_MIN: u64 = 8;

#[derive(Clone, Copy, Debug)]
pub(super) enum Data {
    /// As many pods as take this many gigabytes on disk, after any compression.
    PodGigabytes(f64),
    MillionKeys(f64),
}

impl Data {
    pub(super) fn with_size(self, size: f64) -> Self {
        match self {
            Self::PodGigabytes(_) => Self::PodGigabytes(size),
            Self::MillionKeys(_) => Self::MillionKeys(size),
        }
    }

    /// Estimates the size of the files, including the log, the history and copies in progress.
    pub(super) fn disk_bytes(self, server: &Server) -> f64 {
        let (stored, factor) = match (self, server.is_kontiki) {
            (Self::PodGigabytes(size), _) => (size * 1e9, 1.1),
            // Two checkpoints exist while one replaces the other.
            (Self::MillionKeys(size), true) => (size * 1e6 * 216.0, 1.4),
            (Self::MillionKeys(size), false) => (size * 1e6 * 216.0, 1.6),
        };
        stored * factor + (4.0 * stored).min(4e9) + 0.5e9
    }

    /// The size of a key and its value.
    pub(super) fn put_bytes(self) -> f64 {
        (KEY_BYTES + self.value_bytes()) as f64
    }

    fn value_bytes(self) -> u64 {
        match self {
            Self::PodGigabytes(_) => POD_BYTES,
            Self::MillionKeys(_) => SMALL_VALUE_BYTES,
        }
    }

    pub(super) fn namespace_keys(self) -> u64 {
        let (keys, keys_max) = match self {
            Self::PodGigabytes(size) => (size * 1e9 / POD_BYTES as f64, 25_000),
            Self::MillionKeys(size) => (size * 1e6, 500_000),
        };
        (keys as u64).div_ceil(NAMESPACES_MIN).clamp(1, keys_max)
    }

    /// Returns the command that writes every key of a namespace.
    pub(super) fn command(self, namespace: u64) -> String {
        let values = if matches!(self, Self::PodGigabytes(_)) { "kubernetes" } else { "random" };
        // Scattered names, so that the index does not grow only at its end.
        let name = namespace.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        format!(
            "load --prefix /registry/pods/{name:016x}/ --key-size {KEY_BYTES} --key-space {} \
             --values {values} --val-size {} --batch {TXN_PUTS} --clients 16 --conns 4 \
             --op-timeout-ms 120000",
            self.namespace_keys(),
            self.value_bytes(),
        )
    }

    /// Writes namespaces until the store has its size, and returns their number.
    pub(super) fn load(self, cluster: &mut Cluster) -> Result<u64> {
        let mut namespaces = 0;
        loop {
            cluster.run_checked(&self.command(namespaces))?;
            namespaces += 1;
            let progress = match self {
                Self::PodGigabytes(size) => {
                    status_of(cluster.endpoint())?.db_size as f64 / (size * 1e9)
                }
                Self::MillionKeys(size) => {
                    (namespaces * self.namespace_keys()) as f64 / (size * 1e6)
                }
            };
            if progress >= 1.0 {
                return Ok(namespaces);
            }
            if namespaces.is_multiple_of(10) {
                eprintln!("loaded {:.0}%", 100.0 * progress);
            }
        }
    }
}
