//! The memory of a part of the map.

use std::{
    iter::Sum,
    ops::{Add, Sub},
};

/// Memory in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// What is allocated.
    pub(crate) heap: usize,
    /// How much more would be allocated if keys shared no prefix. This depends on where the leaves
    /// end, so one insertion, a compaction or a restart can lose it.
    pub(crate) saved: usize,
}

impl From<usize> for Size {
    fn from(heap: usize) -> Self {
        Self { heap, saved: 0 }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { heap: self.heap + other.heap, saved: self.saved + other.saved }
    }
}

impl Sub for Size {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { heap: self.heap - other.heap, saved: self.saved - other.saved }
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), Add::add)
    }
}
