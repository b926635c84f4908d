//! Tests that other members list the alarm as soon as a write is rejected for the quota.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt as _;
use kontiki_store::{DeleteRangeRequest, PutRequest, Request};
use tokio::task;

use super::fixture::{Member, commit, start_cluster, until};
use crate::{
    proto::etcdserverpb::{AlarmMember, AlarmType},
    server::RunningServer,
    state::{machine::command, service::Service},
};

/// Starts `count` members, of which the last one has reached its quota and announced that.
async fn cluster_at_quota(count: usize) -> (Vec<Member>, Vec<RunningServer>) {
    let (members, servers) = start_cluster(count, |index, member| {
        member.options.quota_bytes = (index == count - 1).then_some(100);
        member.config.election_timeout = Duration::from_secs(10); // limits the wait for the alarm
    })
    .await;
    let put = PutRequest { key: vec![b'k'; 100].into(), ..PutRequest::default() };
    commit(&servers[0].service, &Request::Put(put)).await;
    until("the alarm", async || is_announced(&servers[count - 1].service)).await;
    (members, servers)
}

fn is_announced(service: &Service) -> bool {
    service.registry.announced_alarms().no_space
}

#[tokio::test]
async fn an_earlier_announcement_does_not_clear_the_alarm_of_a_rejected_write() {
    let (_members, servers) = cluster_at_quota(1).await;
    let service = &servers[0].service;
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
            assert!(is_announced(service));
        }
    }
}

#[tokio::test]
async fn an_earlier_disarm_through_a_peer_does_not_clear_the_alarm_of_a_rejected_write() {
    let (_members, servers) = cluster_at_quota(3).await;
    let full = &servers[2].service;
    let alarm = AlarmMember { member_id: full.registry.me().id, alarm: AlarmType::Nospace.into() };
    // The full member usually applies the disarm after the peer does.
    for peer in servers[..2].iter().map(|server| &server.service).cycle().take(20) {
        let disarm =
            async || peer.raft.propose(peer.make_unique(command::disarm(&alarm))).await.is_ok();
        until("the disarm", disarm).await;
        full.reject_for_quota().await;
        full.sync_alarms().await;
        assert!(is_announced(full));
    }
}
