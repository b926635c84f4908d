//! An operator's order to rebuild a cluster from one survivor, and its text in the environment.

use std::fmt;

use kontiki_raft::NodeId;

/// The environment variable for [`Builder::rebuild`](crate::Builder::rebuild).
pub(crate) const VARIABLE: &str = "KONTIKI_REBUILD";

/// The last part of a value that allows the loss of corrupt entries.
const ACCEPT_CORRUPTION: &str = "accept-corruption";

/// It names the survivor too, because an orchestrator gives all nodes the same environment. Otherwise, each
/// survivor would become a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// The ID of the old cluster.
    pub(crate) cluster: u64,
    pub(crate) survivor: NodeId,
    pub(crate) accepts_corruption: bool,
}

impl Order {
    pub(crate) const fn new(cluster: u64, survivor: NodeId) -> Self {
        Self { cluster, survivor, accepts_corruption: false }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (cluster, survivor, accepts_corruption) = match Vec::from_iter(text.split(':'))[..] {
            [cluster, survivor] => (cluster, survivor, false),
            [cluster, survivor, ACCEPT_CORRUPTION] => (cluster, survivor, true),
            _ => return None,
        };
        // A shortened or decimal ID would name another cluster, and be ignored.
        let cluster = u64::from_str_radix(cluster, 16).ok().filter(|_| cluster.len() == 16)?;
        let survivor = survivor.strip_prefix('n').unwrap_or(survivor).parse().ok();
        let survivor = NodeId(survivor.filter(|id| *id != 0)?);
        Some(Self { cluster, survivor, accepts_corruption })
    }
}

/// The assignment of the variable.
impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{VARIABLE}={:016x}:{}", self.cluster, self.survivor)?;
        if self.accepts_corruption { write!(f, ":{ACCEPT_CORRUPTION}") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_names_a_whole_cluster_id_and_a_member() {
        let order = Order::new(0xc1, NodeId(2));
        assert_eq!(Order::parse("00000000000000C1:2"), Some(order));
        for order in [order, Order { accepts_corruption: true, ..order }] {
            assert_eq!(Order::parse(order.to_string().split_once('=').unwrap().1), Some(order));
        }
        let id = "00000000000000c1";
        for text in [id, "c1:n2", &format!("{id}:n0"), &format!("{id}:n2:yes"), "true"] {
            assert_eq!(Order::parse(text), None, "{text}");
        }
    }
}
