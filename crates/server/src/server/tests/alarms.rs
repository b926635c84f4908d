//! Tests of the order in which a member announces its alarms.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt as _;
use kontiki_store::{DeleteRangeRequest, PutRequest, Request};
use tokio::task;

use super::fixture::{commit, start_cluster, until};

/// Another member must list the alarm as soon as the client has its error.
#[tokio::test]
async fn an_earlier_announcement_does_not_clear_the_alarm_of_a_rejected_write() {
    let (_members, servers) = start_cluster(1, |_, member| {
        member.options.quota_bytes = Some(100);
        member.config.election_timeout = Duration::from_secs(30); // limits the wait for the alarm
    })
    .await;
    let service = &servers[0].service;
    let put = PutRequest { key: vec![b'k'; 100].into(), ..PutRequest::default() };
    commit(service, &Request::Put(put)).await;
    let is_announced = || service.registry.announced_alarms().no_space;
    until("the alarm", async || is_announced()).await;
    let nothing = DeleteRangeRequest { key: "absent".into(), ..DeleteRangeRequest::default() };
    let nothing = Request::DeleteRange(nothing);

    // The tasks interleave differently in each round.
    for _ in 0..20 {
        // As after a disarm. The background task starts to announce that.
        service.registry.change_own_alarms(|alarms| alarms.no_space = false);
        service.signals.announce.notify_one();
        task::yield_now().await;

        service.reject_for_quota().await;
        let mut later_write = pin!(service.propose(nothing.encode()));
        while later_write.as_mut().now_or_never().is_none() {
            task::yield_now().await;
            assert!(is_announced());
        }
    }
}
