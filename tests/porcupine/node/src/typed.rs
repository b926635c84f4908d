//! Registers as a typed application.

use std::collections::BTreeMap;

use axum::{Json, Router, extract::State, routing::post};
use kontiki::{Application, Context, Raft, ReadMode, Typed};
use serde::{Deserialize, Serialize};

use crate::{Failure, Refusal, library_routes, serve, settings::Settings, unavailable};

/// A register is empty until it is written.
#[derive(Default, Serialize, Deserialize)]
pub struct Registers(BTreeMap<u32, String>);

/// Sets a register, unless it differs from `expect`.
#[derive(Serialize, Deserialize)]
pub struct Write {
    key: u32,
    expect: Option<String>,
    value: String,
}

impl Application for Registers {
    type Command = Write;
    /// The previous value.
    type Response = String;

    fn apply(&mut self, Write { key, expect, value }: Write, _: &Context) -> String {
        let register = self.0.entry(key).or_default();
        match expect {
            Some(expected) if expected != *register => register.clone(),
            _ => std::mem::replace(register, value),
        }
    }
}

pub type Replica = Raft<Typed<Registers>>;

#[derive(Deserialize)]
struct Read {
    key: u32,
    mode: Mode,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Mode {
    Linearizable,
    Lease,
    Stale,
}

pub fn routes(raft: Replica) -> Router {
    library_routes(&raft).route("/read", post(read).with_state(raft))
}

async fn read(
    State(raft): State<Replica>,
    Json(read): Json<Read>,
) -> Result<Json<String>, Refusal> {
    let get = move |it: &Typed<Registers>| it.0.get(&read.key).cloned().unwrap_or_default();
    let value = match read.mode {
        Mode::Linearizable => raft.read(get).await,
        Mode::Lease => raft.read_with(ReadMode::Lease, get).await,
        Mode::Stale => raft.read_stale(get).await,
    };
    value.map(Json).map_err(unavailable)
}

pub async fn run(settings: &Settings, seeds: &[String]) -> Result<(), Failure> {
    let node = Raft::joiner(Typed::new(Registers::default()))
        .data_dir(&settings.dir)
        .listen(&settings.address)
        .seeds(seeds);
    let raft = settings.configure(node).start().await?;
    serve(settings, routes(raft.clone()), raft.stopped()).await
}
