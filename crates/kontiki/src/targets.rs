//! `tracing` targets that differ from the path of the module that uses them.
//!
//! Applications name targets in their log filters, so targets stay stable when code moves.

pub(crate) const APPLY: &str = "kontiki::host::apply";
pub(crate) const HANDLE: &str = "kontiki::handle";
pub(crate) const HOST_BUILDER: &str = "kontiki::multi::builder";
pub(crate) const HOST_PEERS: &str = "kontiki::multi::peers";
pub(crate) const HOST_TRANSFERS: &str = "kontiki::multi::transfers";
pub(crate) const LOG_STORE: &str = "kontiki::log_store";
pub(crate) const LOG_THREAD: &str = "kontiki::log_thread";
pub(crate) const LOG_WORKER: &str = "kontiki::host::log_worker";
pub(crate) const NODE_ACTIONS: &str = "kontiki::node::actions";
pub(crate) const NODE_EVENTS: &str = "kontiki::node::events";
pub(crate) const NODE_REQUESTS: &str = "kontiki::node::requests";
pub(crate) const RECOVERY: &str = "kontiki::host::recovery";
pub(crate) const SNAPSHOT_FILES: &str = "kontiki::snapshot_files";
pub(crate) const START: &str = "kontiki::start";
pub(crate) const STORED_READ: &str = "kontiki::host::stored_read";
pub(crate) const TCP: &str = "kontiki::tcp";
pub(crate) const TCP_ACCEPT: &str = "kontiki::tcp::accept";
pub(crate) const TCP_BULK_INVITE: &str = "kontiki::tcp::bulk::invite";
pub(crate) const TCP_BULK_RECEIVE: &str = "kontiki::tcp::bulk::receive";
pub(crate) const TCP_BULK_SEND: &str = "kontiki::tcp::bulk::send";
pub(crate) const TCP_DISCOVER: &str = "kontiki::tcp::discover";
pub(crate) const TCP_LANE: &str = "kontiki::tcp::lane";
pub(crate) const TRANSFER_INCOMING: &str = "kontiki::host::transfer::incoming";
