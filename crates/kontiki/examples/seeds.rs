//! A counter on any number of processes, which all have the same seeds. Each bootstraps the cluster,
//! joins it, or replaces itself after its directory is deleted.
//!
//! Run `seeds DIR ADDRESS SEED...` for each node, for example:
//!
//! ```text
//! seeds counter-data/a 127.0.0.1:7001 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::time::Duration;

use kontiki::{Application, Context, Raft, Typed};

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl Application for Counter {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, step: u64, _: &Context) -> u64 {
        self.0 = self.0.wrapping_add(step);
        self.0
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // A node that waits for its cluster logs the reason.
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [dir, address, seeds @ ..] = &arguments[..] else {
        return Err("usage: seeds DIR ADDRESS SEED...".into());
    };
    let raft = Raft::joiner(Typed::new(Counter::default()))
        .data_dir(dir)
        .listen(address)
        .seeds(seeds)
        .start()
        .await?;
    loop {
        let count = raft.execute(1).await?;
        let membership = raft.status().await?.membership;
        let id = raft.identity().id;
        let is_voter = membership.is_voter(id) && !membership.is_joint();
        let role = if is_voter { "voter" } else { "learner" };
        println!("{count} at {id}, a {role} among {} members", membership.members.len());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
