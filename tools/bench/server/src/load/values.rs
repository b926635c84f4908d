//! The pool of values that the clients write.

use clap::ValueEnum;
use fastrand::Rng;

use super::pod;

const POOL_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Content {
    /// Incompressible bytes
    Random,
    /// Synthetic pods: protobuf with managed fields in JSON
    Kubernetes,
}

pub(super) struct Values {
    pool: Vec<u8>,
    size: usize,
    /// The distance between the starts of two values. Random values overlap.
    stride: usize,
}

impl Values {
    pub(super) fn new(content: Content, size: usize, rng: &mut Rng) -> Self {
        let (pool, stride) = match content {
            Content::Random => ((0..POOL_BYTES + size).map(|_| rng.u8(..)).collect(), 1),
            Content::Kubernetes => {
                let count = (4 * POOL_BYTES).div_ceil(size.max(4096));
                ((0..count).flat_map(|_| pod::generate(size, rng)).collect(), size.max(1))
            }
        };
        Self { pool, size, stride }
    }

    pub(super) fn pick(&self, rng: &mut Rng) -> &[u8] {
        let start = rng.usize(..=(self.pool.len() - self.size) / self.stride) * self.stride;
        &self.pool[start..start + self.size]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_values_are_distinct_pods_of_the_requested_size() {
        let rng = &mut Rng::with_seed(1);
        for size in [256, 16_384] {
            let values = Values::new(Content::Kubernetes, size, rng);
            let picked = [values.pick(rng), values.pick(rng)];
            assert!(picked.iter().all(|it| it.len() == size && it.starts_with(b"k8s\0")));
            assert_ne!(picked[0], picked[1]);
        }
    }
}
