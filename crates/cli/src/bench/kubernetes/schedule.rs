//! Updates each object of a resource once per period, at a random phase.
//!
//! One task follows the schedule and spawns a task for each update. A task and a timer for each of
//! 100,000 objects would cost hundreds of megabytes, and stall the runtime whenever its timer wheel
//! moves them to the next level.

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use tokio::{task, time};

use super::{
    metrics::{Kind, Metrics},
    resource::Resource,
};

struct Updater {
    resource: Rc<Resource>,
    metrics: Rc<Metrics>,
    period: Duration,
    /// For each object, the number of updates that are due and have not ended.
    pending: Vec<Cell<u32>>,
}

pub(super) async fn run(resource: Rc<Resource>, metrics: Rc<Metrics>, period: Duration) {
    let slots = slots(resource.len(), period, &mut fastrand::Rng::new());
    let pending = vec![Cell::new(0); resource.len()];
    let updater = Rc::new(Updater { resource, metrics, period, pending });
    let start = Instant::now();
    for (offset, index) in slots {
        let due = start + offset;
        time::sleep_until(due.into()).await;
        let pending = &updater.pending[index];
        if pending.replace(pending.get().saturating_add(1)) == 0 {
            task::spawn_local(Rc::clone(&updater).update(index, due));
        }
    }
}

impl Updater {
    /// Performs the pending updates of one object in order.
    async fn update(self: Rc<Self>, index: usize, mut due: Instant) {
        self.metrics.record_success(Kind::SendDelay, due);
        let pending = &self.pending[index];
        while pending.get() != 0 {
            let outcome = self.resource.write(index, self.metrics.origin).await;
            self.metrics.record(self.resource.kinds.update, due, &outcome);
            pending.set(pending.get() - 1);
            due += self.period;
        }
    }
}

/// The endless schedule in chronological order: the time since the start, and the object's index.
fn slots(
    count: usize,
    period: Duration,
    rng: &mut fastrand::Rng,
) -> impl Iterator<Item = (Duration, usize)> + use<> {
    let mut phases: Vec<_> = (0..count).map(|index| (period.mul_f64(rng.f64()), index)).collect();
    phases.sort_unstable();
    let phases: Rc<[(Duration, usize)]> = phases.into();
    (0_u32..).flat_map(move |round| {
        let phases = Rc::clone(&phases);
        (0..count).map(move |place| (period * round + phases[place].0, phases[place].1))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_object_is_due_once_per_period_and_the_rate_is_even() {
        let (count, period) = (10_000, Duration::from_secs(10));
        let slots: Vec<_> =
            slots(count, period, &mut fastrand::Rng::with_seed(1)).take(2 * count).collect();
        assert!(slots.is_sorted_by_key(|(due, _)| *due));
        let (first, second) = slots.split_at(count);
        assert!(first.iter().zip(second).all(|(a, b)| (a.0 + period, a.1) == *b));
        let mut indexes: Vec<usize> = first.iter().map(|(_, index)| *index).collect();
        indexes.sort_unstable();
        assert!(indexes.into_iter().eq(0..count));
        for second in 0..20 {
            let due = slots.iter().filter(|(due, _)| due.as_secs() == second).count();
            assert!((850..1150).contains(&due), "{due} updates in second {second}");
        }
    }
}
