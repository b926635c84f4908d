//! A typed Kontiki application, with exactly-once execution and no performance hints.

use kontiki::{Application, Context, Payload, Raft, Typed};
use serde::{Deserialize, Serialize};

use crate::{
    Outcome,
    load::{self, Caller, Measured},
    with_kontiki,
};

/// An empty command with its session header and its version.
const PAYLOAD_BYTES: usize = 32;

#[derive(Serialize, Deserialize)]
struct Counter(u64);

impl Application for Counter {
    type Command = ();
    type Response = ();
    fn apply(&mut self, (): (), _: &Context) {
        self.0 += 1;
    }
}

impl Caller for Raft<Typed<Counter>> {
    async fn call(&self) -> bool {
        self.execute(()).await.is_ok()
    }
}

pub async fn run(callers: usize, seconds: f64) -> Outcome<Measured> {
    let machines = [0; 3].map(Counter).map(Typed::new);
    let payload = Payload::Session(vec![0; PAYLOAD_BYTES].into());
    let (leader, nodes) = with_kontiki::start(machines, payload).await?;
    let result = load::drive(vec![leader; callers], seconds).await?;
    for node in &nodes {
        if node.read(|counter| counter.0).await? < result.total {
            return Err("a node did not apply every command".into());
        }
    }
    Ok(result)
}
