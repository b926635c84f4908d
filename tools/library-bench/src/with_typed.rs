//! A typed Kontiki application, with exactly-once execution and no performance hints.

use kontiki::{Application, Context, Raft, Typed};
use serde::{Deserialize, Serialize};

use crate::{
    Outcome,
    load::{self, Caller, Measured},
    with_kontiki,
};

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
    let (leader, nodes) = with_kontiki::start([0; 3].map(Counter).map(Typed::new)).await?;
    let result = load::drive(vec![leader; callers], seconds).await?;
    for node in &nodes {
        if node.read(|counter| counter.0).await? < result.total {
            return Err("a node did not apply every command".into());
        }
    }
    Ok(result)
}
