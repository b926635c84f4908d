//! Per-method RPC metrics, with the go-grpc metric names that etcd uses.

use std::{
    array,
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tonic::Code;

use super::{counter, head, histogram::CallTimes, sample};

/// The status codes of gRPC, 0 to 16, as etcd's metrics spell them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The streaming methods and their `grpc_type` labels.
const STREAMS: [(&str, &str); 5] = [
    ("Watch", "bidi_stream"),
    ("LeaseKeepAlive", "bidi_stream"),
    ("RangeStream", "server_stream"),
    ("Snapshot", "server_stream"),
    ("Observe", "server_stream"),
];

/// The methods whose latency reflects server performance. Others may block by design.
const TIMED: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/DeleteRange",
];

/// The size of the gRPC length prefix.
const FRAME_HEADER_BYTES: u64 = 5;

/// The metrics of each API method, by path. The set is fixed, which bounds label cardinality.
#[derive(Debug, Default)]
pub(crate) struct Methods(BTreeMap<String, Arc<Method>>);

/// The metrics of one method.
#[derive(Debug)]
pub(crate) struct Method {
    service: &'static str,
    pub(crate) name: &'static str,
    kind: &'static str,
    started: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    received: Messages,
    sent: Messages,
    times: CallTimes,
}

#[derive(Debug, Default)]
struct Messages {
    count: AtomicU64,
    bytes: AtomicU64,
}

impl Methods {
    /// Registers the methods of `api`, given as `(service, [method, …])`.
    pub(super) fn new(api: &[(&'static str, &[&'static str])]) -> Self {
        let methods = api.iter().flat_map(|&(service, methods)| {
            methods.iter().map(move |&name| {
                let kind = STREAMS.iter().find(|(of, _)| *of == name).map_or("unary", |of| of.1);
                let method = Method {
                    service,
                    name,
                    kind,
                    started: AtomicU64::new(0),
                    handled: array::from_fn(|_| AtomicU64::new(0)),
                    received: Messages::default(),
                    sent: Messages::default(),
                    times: CallTimes::default(),
                };
                (format!("/{service}/{name}"), Arc::new(method))
            })
        });
        Self(methods.collect())
    }

    pub(crate) fn get(&self, path: &str) -> Option<Arc<Method>> {
        self.0.get(path).cloned()
    }

    /// Returns the number of started RPCs, excluding `Maintenance`, followed by the count and total
    /// latency of completed [`TIMED`] RPCs.
    pub(crate) fn answered(&self) -> (u64, u64, Duration) {
        let of_clients = self.0.values().filter(|it| it.service != "etcdserverpb.Maintenance");
        let begun = of_clients.map(|method| read(&method.started)).sum();
        let timed = TIMED.iter().filter_map(|path| self.0.get(*path)).map(|it| it.times.total());
        let (count, time) = timed.fold((0, Duration::ZERO), |(count, time), (more, longer)| {
            (count + more, time + longer)
        });
        (begun, count, time)
    }

    /// Writes all counters, including zeros, as etcd does, so that `rate()` sees the first
    /// increment.
    pub(super) fn write(&self, out: &mut String) -> fmt::Result {
        let methods = || self.0.values();
        let name = "grpc_server_started_total";
        head(out, name, "counter", "Total number of RPCs started on the server.")?;
        for method in methods() {
            sample(out, name, &method.labels(), read(&method.started))?;
        }
        let name = "grpc_server_handled_total";
        let what =
            "Total number of RPCs completed on the server, regardless of success or failure.";
        head(out, name, "counter", what)?;
        for method in methods() {
            let labels = method.labels();
            for (code, count) in CODES.iter().zip(&method.handled) {
                sample(out, name, &format!("grpc_code=\"{code}\",{labels}"), read(count))?;
            }
        }
        let name = "grpc_server_msg_received_total";
        let what = "Total number of RPC stream messages received on the server.";
        head(out, name, "counter", what)?;
        for method in methods() {
            sample(out, name, &method.labels(), read(&method.received.count))?;
        }
        let name = "grpc_server_msg_sent_total";
        head(out, name, "counter", "Total number of gRPC stream messages sent by the server.")?;
        for method in methods() {
            sample(out, name, &method.labels(), read(&method.sent.count))?;
        }
        let name = "etcd_network_client_grpc_received_bytes_total";
        let bytes: u64 = methods().map(|method| read(&method.received.bytes)).sum();
        counter(out, name, "The total number of bytes received from grpc clients.", bytes)?;
        let name = "etcd_network_client_grpc_sent_bytes_total";
        let bytes: u64 = methods().map(|method| method.sent.payload_bytes()).sum();
        counter(out, name, "The total number of bytes sent to grpc clients.", bytes)
    }

    /// Writes the latency histograms. Omits empty ones, which would dominate the output.
    pub(crate) fn write_latencies(&self, out: &mut String) -> fmt::Result {
        let name = "grpc_server_handling_seconds";
        let what = "Histogram of response latency (seconds) of gRPC handled by the server.";
        head(out, name, "histogram", what)?;
        for method in self.0.values().filter(|method| !method.times.is_empty()) {
            method.times.write(out, name, &method.labels())?;
        }
        Ok(())
    }
}

impl Method {
    fn labels(&self) -> String {
        let Self { service, name, kind, .. } = self;
        format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
    }

    pub(crate) fn is_unary(&self) -> bool {
        self.kind == "unary"
    }

    /// Whether a request waits until another client releases a lock.
    pub(crate) fn waits_for_clients(&self) -> bool {
        matches!(self.name, "Lock" | "Campaign")
    }

    pub(crate) fn started(&self) {
        self.started.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a completed RPC.
    pub(crate) fn handled(&self, code: Code, took: Duration) {
        let index = usize::try_from(i32::from(code)).unwrap_or_default();
        if let Some(count) = self.handled.get(index) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.times.record(took);
    }

    /// Records a received message and its size.
    pub(crate) fn received(&self, bytes: usize) {
        self.received.count.fetch_add(1, Ordering::Relaxed);
        self.received.bytes.fetch_add(bytes.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Counts sent messages.
    pub(crate) fn sent(&self, messages: u64) {
        self.sent.count.fetch_add(messages, Ordering::Relaxed);
    }

    /// Counts sent bytes, including length prefixes.
    pub(crate) fn sent_bytes(&self, bytes: usize) {
        self.sent.bytes.fetch_add(bytes.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

impl Messages {
    /// The byte count without length prefixes.
    fn payload_bytes(&self) -> u64 {
        read(&self.bytes).saturating_sub(FRAME_HEADER_BYTES * read(&self.count))
    }
}

fn read(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_method_and_code() {
        let methods = Methods::new(&[("etcdserverpb.KV", &["Put", "Range"])]);
        assert!(methods.get("/made/up").is_none());
        let put = methods.get("/etcdserverpb.KV/Put").unwrap();
        for _ in 0..2 {
            put.started();
            put.received(7);
            put.handled(Code::Unavailable, Duration::from_millis(20));
        }
        put.sent(1);
        put.sent_bytes(15);
        let mut out = String::new();
        methods.write(&mut out).unwrap();
        methods.write_latencies(&mut out).unwrap();
        let method = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        let other = "grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        for line in [
            &*format!("grpc_server_started_total{{{method}}} 2"),
            &format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{method}}} 2"),
            &format!("grpc_server_msg_received_total{{{method}}} 2"),
            &format!("grpc_server_msg_sent_total{{{method}}} 1"),
            &format!("grpc_server_handling_seconds_bucket{{{method},le=\"0.01\"}} 0"),
            &format!("grpc_server_handling_seconds_bucket{{{method},le=\"0.025\"}} 2"),
            "etcd_network_client_grpc_received_bytes_total 14",
            "etcd_network_client_grpc_sent_bytes_total 10",
            // `rate()` needs an initial zero sample.
            &format!("grpc_server_started_total{{{other}}} 0"),
            &format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{other}}} 0"),
        ] {
            assert!(out.lines().any(|shown| shown == line), "{line} is not in\n{out}");
        }
    }
}
