//! The named workloads of a comparison.

use clap::builder::PossibleValuesParser;
use serde_json::Value;

use super::{catch_up, million_keys::Operation, network::Measurement};
use crate::{Result, cluster::Cluster};

pub(super) struct Workload {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// A command line of the load generator.
    Load(&'static str),
    /// Large puts with the given `--values`.
    LimitedDisk(&'static str),
    LightWriter,
    /// A measurement that needs one empty server.
    SingleServer(fn(&mut Cluster) -> Result<Value>),
    MillionKeys(Operation),
    EmptyFollower,
    Kubernetes,
    Library,
    Network(Measurement),
}

impl Kind {
    pub(super) fn shares_cluster_with(self, next: Self) -> bool {
        match (self, next) {
            (Self::Load(_), Self::Load(_)) | (Self::MillionKeys(_), Self::MillionKeys(_)) => true,
            (Self::Network(this), Self::Network(next)) => {
                !this.needs_own_cluster() && !next.needs_own_cluster()
            }
            _ => false,
        }
    }
}

const fn workload(name: &'static str, arguments: &'static str) -> Workload {
    Workload { name, kind: Kind::Load(arguments) }
}

/// Reads come first, so that both systems serve them from the same data.
static DEFAULT: [Workload; 20] = [
    workload("get-1", "get --clients 1 --conns 1 --target-leader"),
    workload("get-256", "get --clients 256 --conns 32"),
    workload("get-serializable-256", "get --serializable --clients 256 --conns 32"),
    workload("range-1000", "range --range-keys 1000 --clients 16 --conns 16"),
    workload("put-1", "put --clients 1 --conns 1 --target-leader"),
    workload("put-64", "put --clients 64 --conns 16"),
    workload("put-256", "put --clients 256 --conns 32"),
    workload("put-1000", "put --clients 1000 --conns 64"),
    workload("txn-256", "txn --clients 256 --conns 32"),
    workload(
        "put-16k-64",
        "put --prefix big/ --val-size 16384 --key-space 5000 --clients 64 --conns 16",
    ),
    Workload { name: "limited-random", kind: Kind::LimitedDisk("random") },
    Workload { name: "limited-kubernetes", kind: Kind::LimitedDisk("kubernetes") },
    Workload { name: "light-writer", kind: Kind::LightWriter },
    Workload { name: "catch-up-quiet", kind: Kind::SingleServer(catch_up::quiet_keys) },
    Workload { name: "catch-up-prefix", kind: Kind::SingleServer(catch_up::shared_prefix) },
    Workload { name: "backup", kind: Kind::MillionKeys(Operation::Backup) },
    Workload { name: "restore", kind: Kind::MillionKeys(Operation::Restore) },
    Workload { name: "restart", kind: Kind::MillionKeys(Operation::Restart) },
    Workload { name: "list", kind: Kind::MillionKeys(Operation::List) },
    Workload { name: "list-writes", kind: Kind::MillionKeys(Operation::ListUnderWrites) },
];

/// Grants come last, because the expiry of their leases would slow down a later workload.
static OPTIONAL: [Workload; 9] = [
    workload(
        "put-100k-32",
        "put --prefix big/ --val-size 100000 --key-space 1000 --clients 32 --target-leader",
    ),
    Workload { name: "empty-follower", kind: Kind::EmptyFollower },
    Workload { name: "kubernetes", kind: Kind::Kubernetes },
    Workload { name: "library-typed", kind: Kind::Library },
    workload("watch-paced", "watch --prefix w/ --watchers 1000 --rate 200 --clients 64 --conns 4"),
    workload("watch-1", "watch --prefix w/ --watchers 1000 --watchers-per-stream 63 --clients 1"),
    workload(
        "watch-256",
        "watch --prefix w/ --watchers 1000 --watchers-per-stream 63 --clients 256",
    ),
    workload("lease-keepalive-64", "lease-keepalive --clients 64 --conns 16"),
    workload("lease-grant-64", "lease-grant --clients 64 --conns 16"),
];

const fn network(name: &'static str, measurement: Measurement) -> Workload {
    Workload { name, kind: Kind::Network(measurement) }
}

static NETWORK: [Workload; 15] = [
    network("network-put", Measurement::Put),
    network("network-get", Measurement::Get),
    network("network-paced-gets", Measurement::PacedGets),
    network("network-paced-puts", Measurement::PacedPuts),
    network("network-lock", Measurement::Lock),
    network("network-unlock", Measurement::Unlock),
    network("network-handoff", Measurement::LockHandoff),
    network("network-ttl", Measurement::TimeToLive),
    network("network-keepalives", Measurement::PacedKeepalives),
    network("network-distant-put", Measurement::DistantPut),
    network("network-watches", Measurement::AuthenticatedWatches),
    network("network-resumed-watches", Measurement::ResumedWatches),
    network("network-bulk", Measurement::BulkPuts),
    network("network-catch-up-log", Measurement::LogCatchUp),
    network("network-catch-up-snapshot", Measurement::SnapshotCatchUp),
];

fn all() -> impl Iterator<Item = &'static Workload> {
    DEFAULT.iter().chain(&OPTIONAL).chain(&NETWORK)
}

pub(super) fn names() -> PossibleValuesParser {
    PossibleValuesParser::new(all().map(|workload| workload.name).chain(["network", "all"]))
}

pub(super) fn select(names: &[String]) -> Vec<&'static Workload> {
    if names.is_empty() {
        return DEFAULT.iter().collect();
    }
    let matches = |name: &str, workload: &Workload| match name {
        "all" => true,
        "network" => matches!(workload.kind, Kind::Network(_)),
        _ => name == workload.name,
    };
    names.iter().flat_map(|name| all().filter(move |it| matches(name, it))).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn every_workload_is_a_valid_command() {
        for Workload { name, kind } in all() {
            let Kind::Load(arguments) = kind else { continue };
            let words = ["kontiki-bench"].into_iter().chain(arguments.split(' '));
            assert!(crate::Command::try_parse_from(words).is_ok(), "{name}");
        }
    }

    #[test]
    fn optional_workloads_run_only_on_request_and_in_the_given_order() {
        let selected = |names: &[&str]| -> Vec<_> {
            let names: Vec<_> = names.iter().map(ToString::to_string).collect();
            select(&names).iter().map(|workload| workload.name).collect()
        };
        assert_eq!((selected(&[]).len(), selected(&["all"]).len()), (20, 44));
        assert_eq!(selected(&["network"]).len(), NETWORK.len());
        assert_eq!(selected(&["watch-1", "get-1"]), ["watch-1", "get-1"]);
    }
}
