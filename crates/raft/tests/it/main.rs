//! Integration tests of the Raft core: scripts, models and randomized clusters.

mod distant;
mod early_apply;
mod failover;
mod full_disks;
mod harness;
mod hostile;
mod log_model;
mod lossy_elections;
mod mixed_settings;
mod narrow_reads;
mod pacing;
mod priority;
mod purged_leader;
mod quorum_model;
mod random;
mod random_cluster;
mod recovered;
mod roles;
mod round_trip;
mod scripts;
mod slow_link;
mod slow_member;
mod stored_reads;
mod timed_cluster;
mod wide_area;
mod working_members;
