//! A write that runs out of time reports an unknown outcome only if it may have been logged.

use std::time::Duration;

use kontiki::{Application, Context, Retry, Typed, testing::Cluster};

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Sum(u64);

impl Application for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, step: u64, _: &Context) -> u64 {
        self.0 += step;
        self.0
    }
}

/// Shorter than the node's own request timeout.
const TIMEOUT: Duration = Duration::from_millis(300);

#[tokio::test]
async fn a_write_without_a_leader_is_rejected_and_never_applied() {
    let cluster = Cluster::new(3, Typed::<Sum>::default).await;
    let id = cluster.leader().await % 3 + 1;
    let node = cluster.node(id);
    assert_eq!(node.execute(1).await.unwrap(), 1);
    cluster.isolate(id);
    node.watch().wait_for(|state| state.leader.is_none()).await.unwrap();
    let error = node.clone().with_timeout(TIMEOUT).execute(10).await.unwrap_err();
    assert_eq!(error.retry(), Retry::Safe, "{error}");
    // This write waits behind anything that the first has left in the node.
    let (sum, ()) = tokio::join!(node.execute(100), async { cluster.heal() });
    assert_eq!(sum.unwrap(), 101);
    assert_eq!(node.execute(0).await.unwrap(), 101);
}

#[tokio::test]
async fn a_write_that_a_leader_has_logged_may_still_be_applied() {
    let mut cluster = Cluster::new(2, Typed::<Sum>::default).await;
    let id = cluster.leader().await;
    let node = cluster.node(id);
    assert_eq!(node.execute(1).await.unwrap(), 1);
    cluster.stop(3 - id).await;
    let error = node.clone().with_timeout(TIMEOUT).execute(10).await.unwrap_err();
    cluster.restart(3 - id).await;
    // On a slow machine, the leader may have stepped down before the write.
    let expected = if error.retry() == Retry::AtRisk { 11 } else { 1 };
    assert_eq!(node.execute(0).await.unwrap(), expected, "{error}");
}
