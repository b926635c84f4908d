//! Many Raft groups in one process, which share one log, one port and a few threads.
//!
//! Start at [`Host`](crate::Host). See the [guide](crate::guides::multiple_groups).

#[doc(inline)]
pub use kontiki_log::shared::{GroupId, HostId};

pub use crate::multi::{
    HostBuilder, HostEvents, HostStatus, Machines, PeerStatus, Placement, RecoveryReport,
};
