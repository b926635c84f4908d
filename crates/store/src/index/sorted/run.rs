//! The children of a node and their separator keys.

use std::ops::{Deref, DerefMut, Range};

use crate::{
    index::key::{Key, Probe},
    memory::allocated,
};

/// One or more children in order. Dereferences to a slice of them.
#[derive(Debug)]
pub(super) struct Run<T> {
    children: Vec<T>,
    /// The keys of child `i` are less than `separators[i]`, and those of child `i + 1` are not.
    separators: Vec<Key>,
}

/// A child that can be merged with its neighbor when it becomes small.
pub(super) trait Node {
    /// Returns whether this node should be merged with its right neighbor.
    fn is_small_with(&self, right: &Self) -> bool;

    /// Merges the right neighbor into this node.
    fn absorb(&mut self, separator: Key, right: Self);
}

impl<T> Run<T> {
    pub(super) fn new(child: T) -> Self {
        Self { children: vec![child], separators: Vec::new() }
    }

    /// Returns the index of the child whose range contains the key.
    pub(super) fn find(&self, probe: &Probe<'_>) -> usize {
        probe.search(&self.separators).map_or_else(|after| after, |equal| equal + 1)
    }

    #[cfg(test)]
    pub(super) fn separators(&self) -> &[Key] {
        &self.separators
    }

    /// The memory of the children and separators, excluding what the children point to.
    pub(super) fn heap_bytes(&self) -> usize {
        allocated(self.children.capacity() * size_of::<T>())
            + allocated(self.separators.capacity() * size_of::<Key>())
            + self.separators.iter().map(Key::heap_bytes).sum::<usize>()
    }

    /// Releases the unused capacity.
    pub(super) fn shrink(&mut self) {
        self.children.shrink_to_fit();
        self.separators.shrink_to_fit();
    }

    pub(super) fn last_mut(&mut self) -> &mut T {
        self.children.last_mut().expect("a run has at least one child")
    }

    pub(super) fn push(&mut self, separator: Key, child: T) {
        self.separators.push(separator);
        self.children.push(child);
    }

    pub(super) fn insert_after(&mut self, at: usize, separator: Key, child: T) {
        self.separators.insert(at, separator);
        self.children.insert(at + 1, child);
    }

    /// Splits off the children from index `at` on, which must not be 0.
    pub(super) fn split_off(&mut self, at: usize) -> (Key, Self) {
        let children = self.children.split_off(at);
        let separators = self.separators.split_off(at);
        let separator = self.separators.pop().expect("`at` is not the first child");
        (separator, Self { children, separators })
    }

    pub(super) fn append(&mut self, separator: Key, mut right: Self) {
        self.separators.push(separator);
        self.separators.append(&mut right.separators);
        self.children.append(&mut right.children);
    }
}

impl<T: Node> Run<T> {
    /// Merges any changed children that have become small with their neighbors.
    pub(super) fn merge_small(&mut self, changed: Range<usize>) {
        let first = changed.start.saturating_sub(1);
        for left in (first..changed.end).rev() {
            let Some([child, right]) = self.children.get(left..left + 2) else { continue };
            if child.is_small_with(right) {
                let right = self.children.remove(left + 1);
                let separator = self.separators.remove(left);
                self.children[left].absorb(separator, right);
            }
        }
    }
}

impl<T> Deref for Run<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.children
    }
}

impl<T> DerefMut for Run<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.children
    }
}
