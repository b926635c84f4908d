//! Deterministic simulations of whole nodes on real SQLite files.
//!
//! Unlike `check_db`, they run the production handle, remote client and background task, on tokio's
//! paused clock. `KONTIKI_SLOW_TESTS` selects 1,000 seeds, and `KONTIKI_SEED` one, or a range such as `7..20`.

pub(crate) mod differential;
mod faults;
mod full_disk;
pub(crate) mod node;
mod outvoted;
mod stuck_entry;
mod transactions;
mod watches;
mod world;

use std::{env, ops::Range};

pub(crate) fn seeds(quick: u64) -> Range<u64> {
    let number = |text: &str| text.parse::<u64>().unwrap();
    match env::var("KONTIKI_SEED") {
        Ok(ref seeds) if let Some((from, to)) = seeds.split_once("..") => number(from)..number(to),
        Ok(seed) => number(&seed)..number(&seed) + 1,
        Err(_) if env::var_os("KONTIKI_SLOW_TESTS").is_some() => 0..1_000,
        Err(_) => 0..quick,
    }
}

fn simulate<T>(seed: u64, run: impl AsyncFnOnce(u64) -> T) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    let run =
        std::panic::AssertUnwindSafe(|| runtime.block_on(tokio::task::unconstrained(run(seed))));
    std::panic::catch_unwind(run).unwrap_or_else(|_| panic!("KONTIKI_SEED={seed} fails"))
}
