//! Tests that the Prometheus exporter receives the library's metrics. With different versions of the
//! `metrics` crate, both would compile, and export nothing. This is a separate binary because it
//! installs the global recorder.

use std::io;

use kontiki::{Command, EntryId, LogOptions, Raft, StateMachine};
use kontiki_test_support::free_ports;
use metrics_exporter_prometheus::PrometheusBuilder;

struct Nothing;

impl StateMachine for Nothing {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {}

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn an_application_with_the_prometheus_exporter_gets_the_metrics() {
    let exporter = PrometheusBuilder::new().install_recorder().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let raft = Raft::builder(1, Nothing)
        .data_dir(dir.path())
        .bootstrap([(1, format!("127.0.0.1:{}", free_ports(1)[0]))])
        .log_options(LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() })
        .start()
        .await
        .unwrap();
    raft.propose("command").await.unwrap();

    let text = exporter.render();
    let sample = |name: &str| {
        let series = format!("{name}{{node=\"1\"}} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&series));
        value.unwrap_or_else(|| panic!("no {series}in:\n{text}"))
    };
    assert_ne!(sample("kontiki_log_sync_seconds_count"), "0");
    assert_ne!(sample("kontiki_log_written_bytes"), "0");
    // These are updated only once per second.
    sample("kontiki_leader_changes_total");
    sample("kontiki_commit_index");
    assert!(text.contains("# HELP kontiki_commit_index "), "{text}");
    raft.shutdown().await.unwrap();
}
