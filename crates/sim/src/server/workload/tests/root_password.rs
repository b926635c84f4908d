//! A new cluster with a root password serves no anonymous client, whenever its members crash.

use std::time::Duration;

use kontiki::NodeId;
use kontiki_server::proto::etcdserverpb as pb;

use crate::{
    Setup,
    server::{check::Intent, client::Client, draw::Parameters, founding, wait_for_clients},
};

/// Sends anonymous reads until `member` denies one.
async fn read_until_denied(client: &Client, member: NodeId) {
    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    client.drop_credentials();
    while client.now() < Duration::from_mins(1) {
        if let Ok(mut call) = client.open(member, Intent::Use, &read).await {
            let status = call.receive::<pb::RangeResponse>().await.unwrap_err();
            if status.message().contains("user name is empty") {
                return;
            }
        }
        client.sleep(Duration::from_millis(5)).await;
    }
    panic!("{member} has not enabled authentication");
}

#[test]
fn no_member_serves_before_authentication_is_enabled() {
    for seed in 1..=40 {
        let nodes = 1 + seed % 2 * 2;
        let setup = Setup::new(seed, nodes);
        let parameters =
            Parameters { root_password: Some("pw"), has_archive: false, ..Parameters::of(&setup) };
        let (mut world, simulation) = founding::found(setup, parameters, None).unwrap();
        world.start_all().unwrap();
        for member in (1..=nodes).map(NodeId) {
            simulation.spawn(async move |client| read_until_denied(&client, member).await);
        }
        world.run_for(Duration::from_millis(seed * seed)).unwrap();
        let victim = NodeId(1 + seed % nodes);
        world.crash(victim);
        world.run_for(Duration::from_secs(seed % 5)).unwrap();
        world.start(victim).unwrap();
        wait_for_clients(&mut world, &simulation).unwrap();
    }
}
