//! The same seed must produce the same events, actions and disk contents.

use kontiki_sim::swarm;

/// A simulation runs on one thread and shares no state with other threads.
#[test]
fn a_run_is_the_same_on_any_thread() {
    let expected = swarm::run_with_digest(7).expect("the run passes");
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..3).map(|_| scope.spawn(|| swarm::run_with_digest(7))).collect();
        for thread in threads {
            let run = thread.join().expect("no panic").expect("the run passes");
            assert_eq!(run, expected);
        }
    });
}
