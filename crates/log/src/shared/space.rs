//! Measures the shared log and its disk for the [reserve](crate::reserve).

use super::{frames::FrameWriter, index::SharedIndex};
use crate::reserve::{LogSpace, Measurement};

pub(super) fn measure(frames: &FrameWriter, index: &SharedIndex) -> LogSpace {
    let (file_bytes, largest) = {
        let index = index.lock();
        (index.file_bytes(), index.segments.values().map(|(_, bytes)| *bytes).max())
    };
    let maker = &frames.maker;
    let segment_bytes = frames.position.segment_bytes.min(maker.size_limit);
    let spare_bytes = maker.spares.bytes();
    let next_bytes = (spare_bytes / maker.spares.count().max(1) as u64).min(maker.size_limit);
    LogSpace::new(Measurement {
        disk: maker.disk.space(&maker.dir).ok(),
        file_bytes,
        unwritten_bytes: frames.free_bytes(),
        spare_bytes: spare_bytes + maker.recycling.pool.bytes(),
        segment_bytes,
        rewrite_bytes: largest.unwrap_or(segment_bytes),
    })
    .before_growth_to(next_bytes)
}
