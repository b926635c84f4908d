//! Measures a standalone log for the [reserve](crate::reserve).

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use crate::segment::Segment;

/// The sizes of the segment files. Each file is examined once, because its size never changes.
#[derive(Debug, Default)]
pub(crate) struct FileSizes {
    /// The number and size of each segment, oldest first.
    sizes: VecDeque<(u32, u64)>,
    total: u64,
}

impl FileSizes {
    /// Forgets the segments that were removed, and returns those that are new.
    pub(crate) fn reconcile(
        &mut self,
        segments: &BTreeMap<u32, Arc<Segment>>,
    ) -> Vec<Arc<Segment>> {
        while let Some((_, bytes)) = self.sizes.pop_front_if(|it| !segments.contains_key(&it.0)) {
            self.total -= bytes;
        }
        let first_new = self.sizes.back().map_or(0, |(number, _)| number.saturating_add(1));
        segments.range(first_new..).map(|(_, segment)| Arc::clone(segment)).collect()
    }

    /// Adds the result of [`reconcile`](Self::reconcile), and returns the size of all files.
    pub(crate) fn add(&mut self, segments: &[Arc<Segment>]) -> u64 {
        for segment in segments {
            // A failing disk is reported by the next write.
            let bytes = segment.file.len().unwrap_or_default();
            self.sizes.push_back((segment.number, bytes));
            self.total += bytes;
        }
        self.total
    }
}
