//! Exports the library's metrics under etcd's names. Node IDs are mapped to member IDs, and series
//! from other nodes in this process are omitted.

use std::fmt;

use kontiki::NodeId;

use crate::{
    state::members::MemberRegistry,
    telemetry::metrics::recorder::{Labels, Recorder},
};

/// The library's metric name, etcd's name and etcd's help text.
type Name = (&'static str, &'static str, &'static str);

/// Metrics without labels.
const LOCAL: [Name; 4] = [
    (
        "kontiki_log_written_bytes",
        "etcd_disk_wal_write_bytes_total",
        "Bytes written to the Raft log since this member started.",
    ),
    (
        "kontiki_snapshot_seconds",
        "etcd_debugging_snap_save_total_duration_seconds",
        "Duration of creating a Raft snapshot, usually for a follower that needs one.",
    ),
    (
        "kontiki_log_sync_seconds",
        "etcd_disk_wal_fsync_duration_seconds",
        "Latency of fsync calls on the Raft log.",
    ),
    (
        "kontiki_late_heartbeats_total",
        "etcd_server_heartbeat_send_failures_total",
        "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
    ),
];

/// Metrics labeled with the peer.
const PER_PEER: [(Name, &str); 4] = [
    (
        (
            "kontiki_peer_round_trip_seconds",
            "etcd_network_peer_round_trip_time_seconds",
            "Round-Trip-Time histogram between peers.",
        ),
        "To",
    ),
    (
        (
            "kontiki_peer_sent_bytes_total",
            "etcd_network_peer_sent_bytes_total",
            "The total number of bytes sent to peers.",
        ),
        "To",
    ),
    (
        (
            "kontiki_peer_received_bytes_total",
            "etcd_network_peer_received_bytes_total",
            "The total number of bytes received from peers.",
        ),
        "From",
    ),
    (
        (
            "kontiki_peer_unsent_messages_total",
            "etcd_network_peer_sent_failures_total",
            "The total number of send failures from peers.",
        ),
        "To",
    ),
];

/// Metrics labeled with the local member and the peer.
const PER_PAIR: [Name; 2] = [
    (
        "kontiki_peer_is_connected",
        "etcd_network_active_peers",
        "The current number of active peer connections.",
    ),
    (
        "kontiki_peer_disconnections_total",
        "etcd_network_disconnected_peers_total",
        "The total number of disconnected peers.",
    ),
];

/// Snapshot metrics, by outcome.
const SNAPSHOTS: [(&str, Name, &str); 3] = [
    (
        "sent",
        (
            "kontiki_peer_snapshots_total",
            "etcd_network_snapshot_send_success",
            "Total number of successful snapshot sends.",
        ),
        "To",
    ),
    (
        "failed",
        (
            "kontiki_peer_snapshots_total",
            "etcd_network_snapshot_send_failures",
            "Total number of snapshot send failures.",
        ),
        "To",
    ),
    (
        "received",
        (
            "kontiki_peer_snapshots_total",
            "etcd_network_snapshot_receive_success",
            "Total number of successful snapshot receives.",
        ),
        "From",
    ),
];

pub(super) fn write(
    recorder: &Recorder,
    registry: &MemberRegistry,
    out: &mut String,
) -> fmt::Result {
    let me = registry.me();
    let own = me.node.get().to_string();
    let is_own = |labels: &Labels| find(labels, "node").is_none_or(|node| node == own);
    let peer = |labels: &Labels| {
        let node = find(labels, "peer")?.parse().ok()?;
        let id = registry.id_of(Some(NodeId(node)));
        (is_own(labels) && id != 0).then(|| format!("{id:x}"))
    };
    let named = |name: &str, id: String| vec![(name.to_owned(), id)];
    for name in LOCAL {
        recorder.write_as(out, name, |labels| is_own(labels).then(Vec::new))?;
    }
    for (name, label) in PER_PEER {
        recorder.write_as(out, name, |labels| Some(named(label, peer(labels)?)))?;
    }
    for name in PER_PAIR {
        recorder.write_as(out, name, |labels| {
            let mut pair = named("Local", format!("{:x}", me.id));
            pair.extend(named("Remote", peer(labels)?));
            Some(pair)
        })?;
    }
    for (what, name, label) in SNAPSHOTS {
        recorder.write_as(out, name, |labels| {
            let is_match = find(labels, "what") == Some(what);
            Some(named(label, peer(labels).filter(|_| is_match)?))
        })?;
    }
    Ok(())
}

fn find<'a>(labels: &'a Labels, name: &str) -> Option<&'a str> {
    labels.iter().find(|(of, _)| of == name).map(|(_, value)| value.as_str())
}
