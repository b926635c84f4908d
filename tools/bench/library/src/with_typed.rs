//! A typed Kontiki application, with exactly-once execution and no performance hints.

use std::marker::PhantomData;

use kontiki::{Application, Context, Raft, Role, Typed, protocol::Payload};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    Outcome,
    load::{self, Caller, Length, Measured},
    with_kontiki,
};

/// An empty command with its session header and its version.
const HEADER_BYTES: usize = 32;

pub trait Command: Serialize + DeserializeOwned + Send + Sync + 'static {
    const BYTES: usize;

    fn new() -> Self;
}

impl Command for () {
    const BYTES: usize = 0;

    fn new() {}
}

#[derive(Serialize, Deserialize)]
pub struct Put {
    key: u64,
    value: String,
}

impl Command for Put {
    const BYTES: usize = 256;

    fn new() -> Self {
        Self { key: 1_000_000, value: "v".repeat(Self::BYTES) }
    }
}

#[derive(Serialize, Deserialize)]
struct Counter<C>(u64, PhantomData<C>);

impl<C: Command> Application for Counter<C> {
    type Command = C;
    type Response = ();
    fn apply(&mut self, command: C, _: &Context) {
        std::hint::black_box(command);
        self.0 += 1;
    }
}

impl<C: Command> Caller for Raft<Typed<Counter<C>>> {
    async fn call(&self) -> bool {
        self.execute(C::new()).await.is_ok()
    }
}

/// All callers use one node that has `role`.
pub async fn run<C: Command>(callers: usize, length: Length, role: Role) -> Outcome<Measured> {
    let machines = [0; 3].map(|count| Typed::new(Counter::<C>(count, PhantomData)));
    let payload = Payload::Session(vec![0; HEADER_BYTES + C::BYTES].into());
    let (_, nodes) = with_kontiki::start(machines, payload).await?;
    let node = nodes.iter().find(|node| node.watch().borrow().role == role);
    let result =
        load::drive(vec![node.ok_or("no node has the role")?.clone(); callers], length).await?;
    for node in &nodes {
        if node.read(|counter| counter.0).await? != result.total {
            return Err("a node did not apply every command once".into());
        }
    }
    Ok(result)
}
