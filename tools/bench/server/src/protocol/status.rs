//! A blocking `Maintenance.Status` request.

use std::{net::SocketAddr, time::Duration};

use super::{blocking::Client, etcd};
use crate::Result;

/// Returns the status of the member at `address`.
pub(crate) fn status_of(address: SocketAddr) -> Result<etcd::Status> {
    Client::connect(address, Duration::from_secs(5))?.request(etcd::STATUS, &[], etcd::status)
}
