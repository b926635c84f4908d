//! The Raft algorithm. Only this directory can write the term, the vote, the commit index, the log
//! and the memberships of a running node. Log repair calls `complete_repair` for that.
//!
//! | Figure 2 | Code |
//! | --- | --- |
//! | State on all servers | `node::Node` |
//! | Volatile state on leaders | `replicate::Replication`, with a `flow::progress::Progress` per follower |
//! | `AppendEntries`, receiver | `append`: `on_append_entries`, with `merge` (steps 2 to 4) and `on_committed` (step 5) |
//! | `RequestVote`, receiver | `election`: `on_request_vote` |
//! | All servers: adopt a higher term, reject a lower one | `core`: `on_message`, `become_follower` |
//! | All servers: apply committed entries | `core`: `emit_apply` |
//! | Followers: campaign after a timeout | `election`: `on_election_timeout`, and `timer` |
//! | Candidates | `election`: `become_candidate`, `Election::result` |
//! | Leaders: upon election | `leader`: `become_leader` |
//! | Leaders: append and send entries | `replicate`: `append`, `send_entries`, `send_heartbeat` |
//! | Leaders: update `nextIndex` and `matchIndex` | `replicate`: `on_append_entries_reply` |
//! | Leaders: advance the commit index | `replicate`: `maybe_commit`. Followers may do so too: `follower_commit` |
//! | `InstallSnapshot` (Figure 13) | `snapshot` |
//!
//! The other directories extend this algorithm, and can be skipped on a first reading. `core` and
//! `leader` call them, and `invariant` checks the result after every step.

pub(crate) mod append;
pub(crate) mod core;
mod election;
mod follower_commit;
mod founding;
mod invariant;
pub(crate) mod leader;
pub(crate) mod node;
mod read_only;
pub(crate) mod replicate;
mod snapshot;
pub(crate) mod timer;
