//! Which snapshots a node keeps.
