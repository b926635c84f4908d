//! Guarantees that hold on both runtimes and for every kind of state machine.
//!
//! A test is a function that is generic over the [`Machine`] and takes the [`Runtime`]. [`table!`]
//! runs it for all six combinations.

mod full_disk;
mod recovery;
mod shutdown;

use crate::support::runtimes::{
    Cluster, Runtime, Setup,
    machines::{ByteMap, Machine, PersistentMap, TypedMap},
};

/// Defines a module with six tests for each of the given functions.
macro_rules! table {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            use $crate::runtimes::{ByteMap, PersistentMap, Runtime, TypedMap};

            $crate::runtimes::table!(@case $test, standalone_bytes, Standalone, ByteMap);
            $crate::runtimes::table!(@case $test, standalone_typed, Standalone, TypedMap);
            $crate::runtimes::table!(@case $test, standalone_persistent, Standalone, PersistentMap);
            $crate::runtimes::table!(@case $test, host_bytes, Host, ByteMap);
            $crate::runtimes::table!(@case $test, host_typed, Host, TypedMap);
            $crate::runtimes::table!(@case $test, host_persistent, Host, PersistentMap);
        }
    )+};
    (@case $test:ident, $name:ident, $runtime:ident, $machine:ty) => {
        #[tokio::test]
        async fn $name() {
            Box::pin(super::$test::<$machine>(Runtime::$runtime)).await;
        }
    };
}

use table;

table!(acknowledged_changes_survive_a_power_failure);

async fn acknowledged_changes_survive_a_power_failure<M: Machine>(runtime: Runtime) {
    let mut cluster = Cluster::<M>::start(Setup { members: 3, ..Setup::new(runtime) }).await;
    cluster.put(1, 10, 1000).await.unwrap();
    cluster.put(2, 20, 2000).await.unwrap();
    cluster.raft(2).snapshot_now().await.unwrap();
    cluster.put(3, 30, 3000).await.unwrap();
    cluster.delete(1, 10).await.unwrap();
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.disk(id).crash(id);
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    for id in 1..=3 {
        assert_eq!(cluster.sizes(id).await, [(20, 2000), (30, 3000)].into());
    }
}
