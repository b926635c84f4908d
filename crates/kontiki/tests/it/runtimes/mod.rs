//! Behavior that standalone nodes and hosts share, tested on both with every kind of state machine.

mod full_disk;
mod recovery;
mod shutdown;
