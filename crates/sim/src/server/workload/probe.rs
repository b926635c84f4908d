//! Checks that every service works on a member of a connected quorum.

use std::time::Duration;

use kontiki::NodeId;
use kontiki_server::{proto::etcdserverpb as pb, simulation::Status};

use super::{auth, kv, leases, locks, maintenance, watch::Watcher};
use crate::server::{
    check::{Intent, ROOT},
    client::Client,
    coverage::Covered,
};

/// Attempts may fail for this long: probes race with each other, and tokens expire.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn probe(client: Client, member: NodeId) {
    let deadline = client.now() + PROBE_TIMEOUT;
    while let Err(status) = use_every_service(&client, member).await {
        if !client.model().membership.is_voter(member) {
            return; // its replacement has caught up
        }
        if deadline < client.now() {
            return client.fail(format!(
                "a service is unavailable on {member} despite a quorum: {}",
                status.message()
            ));
        }
        client.pause(2_000).await;
    }
    client.count(Covered::Probe);
}

async fn use_every_service(client: &Client, member: NodeId) -> Result<(), Status> {
    client.use_root_certificate();
    if client.cluster.parameters.is_maintenance {
        maintenance::lift_restrictions(client, member).await?;
    }
    while !client.model().current().auth.is_enabled
        && let Some(edit) = auth::next_setup_step(client)
    {
        auth::send_edit(client, member, edit).await?;
    }
    client.log_in(member, ROOT).await?;
    let lease = leases::grant(client, member, 60).await?;
    client.call(member, Intent::Use, pb::LeaseKeepAliveRequest { id: lease }).await?;
    leases::time_to_live(client, member, lease).await?;
    let mut watcher = Watcher::new(client, "probe/");
    let mut watch = watcher.create(member).await?;
    kv::put(client, member, "probe/key".into(), lease).await?;
    watcher.drain(&mut watch).await?;
    for serializable in [false, true] {
        kv::range(client, member, serializable).await?;
    }
    for is_election in [false, true] {
        let held =
            locks::acquire(client, member, format!("probe/{lease}").into(), is_election, lease)
                .await?;
        locks::release(client, member, held).await?;
    }
    client.call(member, Intent::Use, pb::MemberListRequest { linearizable: true }).await?;
    client.call(member, Intent::Use, pb::AlarmRequest::default()).await?;
    leases::revoke(client, member, lease).await
}
