//! Operations that rebuild a map: joining two, and removing scattered keys.

use super::{KeyRef, Position, SortedMap, Versioned, separator};
use crate::index::key::Probe;

impl<V: Versioned, const N: usize> SortedMap<V, N> {
    /// Appends a map whose keys are all greater, without visiting them.
    pub(crate) fn append(&mut self, right: Self) {
        if self.len == 0 {
            *self = right;
        } else if right.len != 0 {
            let last = self.branches.last_mut().leaves.last_mut();
            let separator = separator(last, &right.branches[0].leaves[0]);
            let seam = self.branches.len();
            self.branches.append(separator, right.branches);
            self.len += right.len;
            self.merge_small(seam..seam + 1);
        }
    }

    /// Removes the entries that `keep` rejects from the leaves of the ascending `keys`. If `keep`
    /// rejects these keys, each leaf is rebuilt only once.
    pub(crate) fn retain_near<'a>(
        &mut self,
        keys: impl IntoIterator<Item = &'a [u8]>,
        mut keep: impl FnMut(KeyRef<'_>, &mut V) -> bool,
    ) {
        let mut touched = None;
        for key in keys {
            let Ok(Position { branch, leaf, .. }) = self.search(&Probe::new(key)) else { continue };
            self.len -= self.branches[branch].update_leaf(leaf, |leaf| {
                let len = leaf.len();
                leaf.retain(0..len, &mut keep);
                len - leaf.len()
            });
            touched.get_or_insert(branch..branch).end = branch + 1;
        }
        if let Some(touched) = touched {
            self.merge_small(touched);
        }
    }
}
