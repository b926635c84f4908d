//! What responses say about the leader and the roles of the members.

use kontiki_server::{Server, ServerOptions, proto::etcdserverpb as pb};

use crate::harness::{Cluster, client::Client, eventually, free_ports, runtime};

#[test]
fn every_header_names_the_leader() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(2).await;
        let leader = cluster.leader().await;
        let status = cluster.client(leader).await.status().await.unwrap();
        let leader_id = status.header.unwrap().member_id;
        let mut client = cluster.client(1 - leader).await;
        let status = eventually("the follower knows the leader", async || {
            client.status().await.ok().filter(|status| status.leader == leader_id)
        });
        let status = status.await;
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let range =
            pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
        let watch = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let headers = [
            status.header,
            client.put(put).await.unwrap().header,
            client.range(range).await.unwrap().header,
            client.member_list().await.unwrap().header,
            client.watch(&[]).await.create(watch).await.header,
        ];
        assert_eq!(headers.map(|header| header.unwrap().leader_id), [leader_id; 5]);
        cluster.stop_all().await;
    });
}

#[test]
fn an_added_voter_can_be_listed_as_one_before_it_has_started() {
    runtime().block_on(async {
        let cluster = Cluster::configured(1, |config| config.initial_cluster.clear());
        let mut options = ServerOptions::default();
        options.shows_requested_roles = true;
        let server = Server::start_with(cluster.config(0), options).await.unwrap();
        assert!(server.ready().await);
        let mut client = Client::connect(server.client_addresses()[0]).await;
        for (is_learner, port) in [false, true].into_iter().zip(free_ports(2)) {
            let peer_ur_ls = vec![format!("http://127.0.0.1:{port}")];
            let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
            let added: pb::MemberAddResponse =
                client.ask("Cluster/MemberAdd", request).await.unwrap();
            let id = added.member.unwrap().id;
            let listed = client.member_list().await.unwrap().members;
            assert_eq!(
                listed.iter().find(|member| member.id == id).unwrap().is_learner,
                is_learner
            );

            let request = pb::MemberPromoteRequest { id };
            let promoted =
                client.ask::<_, pb::MemberPromoteResponse>("Cluster/MemberPromote", request);
            let (_, why) = promoted.await.unwrap_err();
            assert_eq!(why.ends_with("can only promote a learner member"), !is_learner, "{why}");
        }
        // The absent voter does not count toward the quorum.
        client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        server.shutdown().await.unwrap();
    });
}
