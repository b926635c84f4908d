//! The entries and forwarded proposals that wait for the connection to one peer.
//!
//! A connection sends in order, so only a short queue is handed to it. Further messages wait here,
//! where groups get equal shares of the bandwidth (self-clocked fair queuing).

use std::collections::BTreeMap;

use kontiki_log::shared::GroupId;

use super::wire::Item;

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The messages and their sizes, by virtual finish time.
    items: BTreeMap<(u64, GroupId), (Item, usize)>,
    /// The finish time of each group's last message, and the size of all its messages.
    groups: BTreeMap<GroupId, (u64, usize)>,
    /// The finish time of the last message that was removed. Time is counted in bytes.
    now: u64,
    bytes: usize,
}

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Whether a message may be added. Above `limit`, half as much again is reserved for groups
    /// that have little queued.
    pub(crate) fn has_space(&self, group: GroupId, bytes: usize, limit: usize) -> bool {
        let own = self.groups.get(&group).map_or(0, |(_, bytes)| *bytes);
        let unused_reserve = limit.saturating_add(limit / 2).saturating_sub(self.bytes);
        self.bytes < limit || own + bytes <= unused_reserve / 2
    }

    /// `bytes` must not be 0.
    pub(crate) fn push(&mut self, group: GroupId, item: Item, bytes: usize) {
        let (finish, own) = self.groups.entry(group).or_insert((self.now, 0));
        *finish += bytes as u64;
        *own += bytes;
        self.bytes += bytes;
        self.items.insert((*finish, group), (item, bytes));
    }

    pub(crate) fn pop(&mut self) -> Option<Item> {
        let ((finish, group), (item, bytes)) = self.items.pop_first()?;
        (self.now, self.bytes) = (finish, self.bytes - bytes);
        let (_, own) = self.groups.get_mut(&group)?;
        *own -= bytes;
        if *own == 0 {
            self.groups.remove(&group);
        }
        Some(item)
    }
}
