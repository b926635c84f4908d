//! Metric descriptions, exported as `HELP` text and copied to `docs/reference/metrics.md`.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// Registers the descriptions with the current recorder.
pub(super) fn describe() {
    describe_times();
    describe_waits();
    describe_peers();
    describe_state();
    describe_tolerance();
}

fn describe_times() {
    describe_histogram!(
        "kontiki_proposal_seconds",
        Unit::Seconds,
        "Latency from proposal submission to each stage: persisted, committed, applied and \
         answered. One in 61 proposals is sampled."
    );
    describe_histogram!("kontiki_log_sync_seconds", Unit::Seconds, "Duration of log syncs.");
    describe_histogram!(
        "kontiki_snapshot_seconds",
        Unit::Seconds,
        "Duration of creating a snapshot; not reported on a host."
    );
}

fn describe_waits() {
    describe_gauge!(
        "kontiki_queue_length",
        Unit::Count,
        "Items queued for the event loop, by queue: local requests, or control and append messages."
    );
    describe_gauge!("kontiki_unanswered_requests", Unit::Count, "Pending requests on this node.");
    describe_gauge!(
        "kontiki_oldest_write_seconds",
        Unit::Seconds,
        "Age of the oldest log write that is not yet durable."
    );
}

fn describe_peers() {
    describe_gauge!(
        "kontiki_follower_lag_entries",
        Unit::Count,
        "Replication lag of a peer in entries; NaN unless this node is the leader."
    );
    describe_gauge!(
        "kontiki_round_trip_seconds",
        Unit::Seconds,
        "Smoothed round-trip time to a peer; NaN unless this node is the leader, and after ten \
         seconds without a response."
    );
    describe_gauge!(
        "kontiki_lane_length",
        Unit::Count,
        "Messages queued for a peer, by lane: control, append or snapshot."
    );
    describe_gauge!(
        "kontiki_lane_bytes",
        Unit::Bytes,
        "Approximate bytes queued for a peer, by lane."
    );
    describe_histogram!(
        "kontiki_peer_round_trip_seconds",
        Unit::Seconds,
        "Round-trip time from the leader to a peer, sampled once per second."
    );
    describe_counter!("kontiki_peer_sent_bytes_total", Unit::Bytes, "Bytes sent to a peer.");
    describe_counter!(
        "kontiki_peer_received_bytes_total",
        Unit::Bytes,
        "Bytes received from a peer."
    );
    describe_counter!(
        "kontiki_peer_unsent_messages_total",
        Unit::Count,
        "Messages dropped because the peer was disconnected or its send queue was full."
    );
    describe_counter!(
        "kontiki_peer_disconnections_total",
        Unit::Count,
        "Number of times the connection to a peer was lost."
    );
    describe_gauge!("kontiki_peer_is_connected", "Whether the peer is connected.");
    describe_counter!(
        "kontiki_peer_snapshots_total",
        Unit::Count,
        "Snapshot transfers with a peer, by the label what: sent, received or failed."
    );
}

fn describe_state() {
    describe_gauge!(
        "kontiki_log_written_bytes",
        Unit::Bytes,
        "Bytes written to the log since the node started; not reported on a host."
    );
    describe_gauge!("kontiki_term", "Current Raft term.");
    describe_gauge!("kontiki_is_leader", "Whether this node is the leader.");
    describe_counter!(
        "kontiki_leader_changes_total",
        Unit::Count,
        "Number of leader changes observed."
    );
    describe_counter!(
        "kontiki_late_heartbeats_total",
        Unit::Count,
        "Number of times the leader's heartbeats were more than one interval late, as from CPU \
         starvation."
    );
    describe_gauge!("kontiki_commit_index", "Index of the last committed entry.");
    describe_gauge!("kontiki_applied_index", "Index of the last applied entry.");
    describe_gauge!("kontiki_log_bytes", Unit::Bytes, "Approximate size of the log entries.");
    describe_gauge!(
        "kontiki_lease_left_seconds",
        Unit::Seconds,
        "Remaining time of the leader's read lease; 0 if there is no lease."
    );
    describe_gauge!(
        "kontiki_is_storage_full",
        "Whether the disk of the log or the state machine is full. On a server, this includes the \
         quota and the memory."
    );
    describe_gauge!("kontiki_is_degraded", "Whether this leader needs the witness to commit.");
    describe_gauge!(
        "kontiki_single_copy_entries",
        "On a leader with a witness, the committed entries on only one data node."
    );
    describe_gauge!("kontiki_is_damaged", "Whether the log is corrupt and awaiting repair.");
    describe_gauge!(
        "kontiki_needs_snapshot",
        "Whether the state machine has lost its state and is waiting for a snapshot."
    );
    describe_gauge!(
        "kontiki_agreed_index",
        "Latest index at which this node's state hash matched a quorum; 0 while too few members \
         report hashes."
    );
    describe_gauge!(
        "kontiki_has_conflict",
        "Whether members have diverged and no quorum agrees on the state."
    );
    describe_gauge!(
        "kontiki_has_disputed_peer",
        "Whether a peer has this cluster's ID but another history."
    );
    describe_counter!(
        "kontiki_snapshots_total",
        Unit::Count,
        "Snapshot operations, by the label what: made, failed, sent, received or restored."
    );
}

fn describe_tolerance() {
    describe_gauge!(
        "kontiki_tolerated_failures",
        Unit::Count,
        "Voters that may fail now; -1 without a usable quorum, and NaN if unknown, as just after a \
         start and on a host."
    );
    describe_gauge!(
        "kontiki_tolerated_failures_max",
        Unit::Count,
        "Voters that may fail if all members are healthy."
    );
    describe_gauge!(
        "kontiki_tolerance_limited_by",
        "Whether this problem of this member limits the tolerated failures. Earlier series remain \
         at 0."
    );
}
