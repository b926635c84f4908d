//! A counter that three processes replicate. Run `counter 1`, `counter 2` and `counter 3`.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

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
    let id = std::env::args().nth(1).ok_or("usage: counter 1|2|3 [PORT]")?.parse()?;
    let port: u64 = std::env::args().nth(2).map_or(Ok(7000), |port| port.parse())?;
    let raft = Raft::builder(id, Typed::new(Counter::default()))
        .data_dir(format!("counter-data/{id}"))
        .bootstrap([1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", port + id))))
        .start()
        .await?;
    loop {
        println!("{}", raft.execute(1).await?);
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}
