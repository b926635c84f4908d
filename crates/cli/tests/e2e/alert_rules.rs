//! Checks the Prometheus alert rules against the metrics of a real cluster.

use crate::servers::{Servers, run, shared, until};

const RULES: &str = include_str!("../../../../packaging/prometheus/alerts.yml");

fn scrape(endpoint: &str) -> String {
    crate::raw::get(endpoint, "/metrics")
}

/// The values of all series of a metric.
fn values<'a>(metrics: &'a str, name: &str) -> Vec<&'a str> {
    let series = metrics.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    series.filter_map(|line| line.rsplit(' ').next()).collect()
}

/// The Kontiki metrics that the rule expressions refer to.
fn metric_names() -> Vec<&'static str> {
    RULES
        .lines()
        .filter_map(|line| line.trim().strip_prefix("expr:"))
        .flat_map(|expression| expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'))
        .filter(|word| word.starts_with("etcd_") || word.starts_with("kontiki_"))
        .collect()
}

#[test]
fn the_rules_use_exported_metrics_and_detect_a_dead_member_in_an_idle_cluster() {
    const ACTIVE_PEERS: &str = "etcd_network_active_peers";
    const LIMIT: &str = "kontiki_limiting_member";
    let names = metric_names();
    assert!(names.contains(&ACTIVE_PEERS), "{names:?}");
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        servers.set_flag(&format!("--archive-url={}/archive", servers.dir.path().display()));
        servers.set_flag("--audit-log=stdout");
        servers.start_all().await;
        let leader = servers.leader().await;
        let endpoint = servers.endpoint(leader);
        // Gauges are first set up to a second after startup.
        // This cluster has no certificates. `drop_in` checks the TLS metric.
        // `tolerance` checks the metric of a witness.
        let is_absent = |name: &str| {
            ["kontiki_tls_", "kontiki_witness_", LIMIT].iter().any(|it| name.starts_with(it))
        };
        for name in names.into_iter().filter(|name| !is_absent(name)) {
            let is_exported = async || (!values(&scrape(&endpoint), name).is_empty()).then_some(());
            until(&format!("the metric {name}"), is_exported).await;
        }
        let active_peers = async |expected: [&str; 2]| {
            until(&format!("{ACTIVE_PEERS} to be {expected:?}"), async || {
                let metrics = scrape(&endpoint);
                let mut found = values(&metrics, ACTIVE_PEERS);
                found.sort_unstable();
                (found == expected).then_some(())
            })
            .await;
        };
        active_peers(["1", "1"]).await;
        servers.kill((leader + 1) % 3);
        active_peers(["0", "1"]).await;
        until(LIMIT, async || (values(&scrape(&endpoint), LIMIT) == ["1"]).then_some(())).await;
    });
}
