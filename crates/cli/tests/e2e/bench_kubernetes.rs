//! `kontiki bench kubernetes` with pods and events, against real servers.

use std::process::{Command, Output};

use etcd_client::{Client, GetOptions};
use serde_json::Value;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::servers::{Servers, alone, binary, run, shared, until};

const PODS: &str = "/registry/pods/kontiki-bench/";
const EVENTS: &str = "/registry/events/kontiki-bench/";

fn start_bench(servers: &Servers, flags: &str) -> JoinHandle<Output> {
    let mut command = Command::new(binary());
    command.args(["bench", "kubernetes", "--json", "--nodes=200", "--conns=3", "--watchers=3"]);
    command.args(["--warmup=0", "--timeout=20s", "--endpoints", &servers.endpoints().join(",")]);
    command.args(flags.split(' '));
    spawn_blocking(move || command.output().unwrap())
}

/// Returns the report and stderr, after checking the exit code.
async fn finish(bench: JoinHandle<Output>, code: i32) -> (Value, String) {
    let output = bench.await.unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    (serde_json::from_slice(&output.stdout).unwrap(), stderr)
}

fn count(value: &Value) -> u64 {
    value.as_u64().unwrap()
}

/// Waits until the measurement has started, and returns the key of an updated pod.
async fn updated_pod(client: &mut Client) -> Vec<u8> {
    until("an updated pod", async || {
        let pods = client.get(PODS, Some(GetOptions::new().with_prefix().with_keys_only())).await;
        let pods = pods.ok()?;
        pods.kvs().iter().find(|pod| 2 < pod.version()).map(|pod| pod.key().to_vec())
    })
    .await
}

#[test]
fn pods_and_events_are_written_listed_and_reused_by_the_next_run() {
    let _machine = shared();
    run(async {
        let servers = Servers::three().await;
        // More pods than fit in one page.
        let flags = "--pods=520 --pod-size=100 --pod-rate=20 --event-rate=20 --duration=3s \
                     --compact-interval=1s";
        let (report, stderr) = finish(start_bench(&servers, flags), 0).await;
        assert!(stderr.contains("loaded 520 pods (520 new)"), "{stderr}");
        for row in ["update", "event", "pod_update", "pod_event", "event_write"] {
            assert!(0 < count(&report[row]["operations"]), "{row}: {report}");
            assert_eq!(report[row]["errors"], serde_json::json!({}), "{row}: {report}");
        }
        assert_eq!(report["pod_relist"]["operations"], 1, "{report}");
        assert_eq!(report["pod_page"]["operations"], 2, "{report}");
        let writes = ["update", "pod_update"].map(|row| count(&report[row]["operations"]));
        let received = count(&report["verification"]["events"]);
        assert!(3 * (writes[0] + writes[1]) <= received, "{report}");

        let mut client = servers.client(0).await;
        let pod = client.get(format!("{PODS}pod-000519"), None).await.unwrap();
        assert_eq!(pod.kvs()[0].value().len(), 100);
        let events = client.get(EVENTS, Some(GetOptions::new().with_prefix())).await.unwrap();
        let lease = events.kvs()[0].lease();
        assert!(1 < events.kvs().len() && events.kvs().iter().all(|it| it.lease() == lease));
        assert_eq!(client.lease_time_to_live(lease, None).await.unwrap().granted_ttl(), 3660);
        until("a compaction", async || {
            let old = client.get(PODS, Some(GetOptions::new().with_revision(2))).await;
            old.is_err_and(|error| error.to_string().contains("compacted")).then_some(())
        })
        .await;

        let again = start_bench(&servers, "--pods=530 --pod-size=100 --duration=1s");
        let (_, stderr) = finish(again, 0).await;
        assert!(stderr.contains("loaded 530 pods (10 new)"), "{stderr}");
    });
}

#[test]
fn writers_and_watchers_survive_a_leader_kill() {
    let _machine = alone(); // the failover must end well before the benchmark does
    run(async {
        let mut servers = Servers::three().await;
        let leader = servers.leader().await;
        let bench = start_bench(&servers, "--pods=9 --pod-rate=50 --event-rate=20 --duration=6s");
        let mut client = servers.client((leader + 1) % 3).await;
        updated_pod(&mut client).await;
        servers.kill(leader);
        let (report, _) = finish(bench, 0).await;
        // Each endpoint had one watcher of the nodes and one of the pods.
        assert!(2 <= count(&report["verification"]["resumed"]), "{report}");
        assert_ne!(report["retries"], serde_json::json!({}), "{report}");
        for row in ["update", "pod_update", "event_write"] {
            assert_eq!(report[row]["errors"], serde_json::json!({}), "{row}: {report}");
        }
        // A third of the pods prefer the dead server.
        let pods = client.get(PODS, Some(GetOptions::new().with_prefix())).await.unwrap();
        assert!(pods.kvs().iter().all(|pod| 10 < pod.version()), "{report}");
    });
}

#[test]
fn a_change_that_the_watchers_do_not_see_fails_the_run() {
    let _machine = shared();
    run(async {
        let servers = Servers::three().await;
        let bench = start_bench(&servers, "--pods=2 --pod-rate=20 --duration=8s");
        let mut client = servers.client(0).await;
        // The watchers filter out deletions.
        let pod = updated_pod(&mut client).await;
        client.delete(pod, None).await.unwrap();
        let (report, stderr) = finish(bench, 1).await;
        assert_eq!(report["verification"]["missed"], 3, "{report}");
        assert!(stderr.contains("watch verification failed: 3 missed"), "{stderr}");
    });
}
