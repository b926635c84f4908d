//! Guides to the library. Start with [typed applications](typed_applications).

/// Declares a module for each page of `docs/library`. Its code blocks are doctests, and rustdoc
/// renders the copy that `build.rs` has adapted.
macro_rules! guides {
    ($($(#[$attribute:meta])* $module:ident: $file:literal,)*) => {$(
        $(#[$attribute])*
        #[cfg_attr(doctest, doc = include_str!(concat!("../../../docs/library/", $file)))]
        #[cfg_attr(not(doctest), doc = include_str!(concat!(env!("OUT_DIR"), "/", $file)))]
        pub mod $module {}
    )*};
}

guides! {
    #[cfg(not(doctest))] // needs `kontiki-sqlite`, which runs its doctests
    databases: "databases.md",
    host_operations: "host-operations.md",
    #[cfg(not(doctest))] // needs `kontiki-http`, which runs its doctests
    http_api: "http-api.md",
    identity: "identity.md",
    kubernetes: "kubernetes.md",
    membership: "membership.md",
    monitoring: "monitoring.md",
    multiple_groups: "multiple-groups.md",
    #[cfg(not(doctest))] // needs `kontiki-http`, which runs its doctests
    peer_connections: "peer-connections.md",
    reads_and_writes: "reads-and-writes.md",
    recovery: "recovery.md",
    remote_clients: "remote-clients.md",
    #[cfg(not(doctest))] // needs `kontiki-sqlite`, which runs its doctests
    sql: "sql.md",
    state_machines: "state-machines.md",
    storage_and_transports: "storage-and-transports.md",
    #[cfg(not(doctest))] // needs `kontiki-http`, which runs its doctests
    switching_from_openraft: "switching-from-openraft.md",
    #[cfg(not(doctest))] // needs `kontiki-sim`, which runs its doctests
    testing: "testing.md",
    typed_applications: "typed-applications.md",
    upgrades: "upgrades.md",
}
