//! A learner that has gone silent holds back neither the version nor the log.

use std::time::Duration;

use futures_util::future::join_all;
use kontiki::{Application, Raft, Typed, with_causes};
use tokio::time::timeout;

use super::{New, NewCommand, ONE, Old};
use crate::support::{Cluster, WAIT_LIMIT, eventually, leader, quick, small_log, wiring};

const NEVER: Duration = Duration::from_hours(1);

async fn start<A: Application + Default>(
    cluster: &Cluster,
    position: usize,
    learner_timeout: Duration,
) -> Raft<Typed<A>> {
    let (number, address) = &cluster.members[position];
    let seeds = cluster.members[..3].iter().map(|(_, address)| address);
    let builder = wiring::node(Raft::joiner(Typed::default())).data_dir(cluster.data_dir(*number));
    let builder = builder.listen(address).seeds(seeds).log_options(small_log()).tune(quick);
    let builder = builder.tune(|config| (config.log_keep_bytes, config.purge_entries_min) = (0, 1));
    builder.learner_timeout(learner_timeout).start().await.unwrap()
}

#[tokio::test]
async fn a_silent_learner_holds_back_neither_the_version_nor_the_log() {
    let cluster = Cluster::new(4);
    let old = join_all((0..4).map(|position| start::<Old>(&cluster, position, NEVER))).await;
    old[3].execute(ONE).await.unwrap().unwrap();
    let learner = old[3].identity().id;
    for node in old.into_iter().rev() {
        node.shutdown().await.unwrap();
    }

    let start_voters =
        |timeout| join_all([0, 1, 2].map(|at| start::<New<true>>(&cluster, at, timeout)));
    let patient = start_voters(NEVER).await;
    let hasty = patient[0].clone().with_timeout(Duration::from_secs(3));
    hasty.execute(NewCommand::Reset).await.unwrap_err();
    for node in patient {
        node.shutdown().await.unwrap();
    }

    let voters = start_voters(Duration::ZERO).await;
    assert_eq!(voters[0].execute(NewCommand::Reset).await.unwrap(), Ok(0));
    let raised = voters[leader(&voters).await].status().await.unwrap();
    assert!(raised.membership.member(learner).is_some());
    for voter in &voters {
        eventually("the log is purged", || async {
            voter.execute(NewCommand::Add { times: None, step: 0 }).await.ok()?.ok()?;
            voter.snapshot_now().await.ok()?;
            (raised.commit_index <= voter.status().await.ok()?.log_start.index).then_some(())
        })
        .await;
    }

    let outdated = start::<Old>(&cluster, 3, NEVER).await;
    let fault = with_causes(&timeout(WAIT_LIMIT, outdated.stopped()).await.unwrap());
    assert!(fault.contains("upgrade this node"), "{fault}");
    let upgraded = start::<New<true>>(&cluster, 3, NEVER).await;
    assert_eq!(upgraded.execute(NewCommand::Add { times: Some(2), step: 3 }).await.unwrap(), Ok(6));
}
