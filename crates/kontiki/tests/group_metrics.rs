//! Tests which metrics a host registers. This is a separate binary because it installs the global
//! recorder.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::{collections::BTreeSet, io, sync::Mutex};

use kontiki::{Command, EntryId, Host, LogOptions, StateMachine};
use kontiki_test_support::free_ports;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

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

/// The values of the `group` label in all registered series.
static GROUPS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

struct GroupRecorder;

fn record(key: &Key) {
    let groups = key.labels().filter(|label| label.key() == "group");
    GROUPS.lock().unwrap().extend(groups.map(|label| label.value().to_owned()));
}

impl Recorder for GroupRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        record(key);
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        record(key);
        Gauge::noop()
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        record(key);
        Histogram::noop()
    }
}

#[tokio::test]
async fn replicas_have_their_own_series_only_with_group_metrics() {
    metrics::set_global_recorder(GroupRecorder).unwrap();
    for (group, has_metrics) in [(7, false), (8, true)] {
        let dir = tempfile::tempdir().unwrap();
        let builder = Host::builder(1)
            .data_dir(dir.path())
            .peers([(1, format!("127.0.0.1:{}", free_ports(1)[0]))])
            .log_options(LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() })
            .machines("nothing", |_| Ok(Nothing));
        let builder = if has_metrics { builder.group_metrics() } else { builder };
        let host = builder.start().await.unwrap();
        host.create::<Nothing>(group, "nothing", [1]).await.unwrap();
        host.shutdown().await.unwrap();
    }
    assert_eq!(*GROUPS.lock().unwrap(), BTreeSet::from(["8".to_owned()]));
}
