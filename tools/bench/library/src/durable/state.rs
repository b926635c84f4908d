//! The application that all three libraries replicate.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use serde::{Deserialize, Serialize, Serializer};

const KEYS: u64 = 1_000;

/// The number of groups on a host. A standalone node has only group 0.
pub const GROUPS: usize = 12;

static APPLIED: [AtomicU64; GROUPS] = [const { AtomicU64::new(0) }; GROUPS];
static ENCODINGS: AtomicU64 = AtomicU64::new(0);

#[derive(Serialize, Deserialize)]
pub struct Put {
    key: u64,
    value: String,
}

impl Put {
    pub fn new(key: u64, bytes: usize) -> Self {
        Self { key: key % KEYS, value: "v".repeat(bytes) }
    }

    pub fn group(&self) -> usize {
        self.key as usize % GROUPS
    }

    pub fn value_bytes(&self) -> usize {
        self.value.len()
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct State {
    #[serde(serialize_with = "count_encoding")]
    revision: u64,
    group: usize,
    values: BTreeMap<u64, String>,
}

impl State {
    pub fn of_group(group: usize) -> Self {
        Self { group, ..Self::default() }
    }

    /// Returns the new revision.
    pub fn put(&mut self, Put { key, value }: Put) -> u64 {
        self.values.insert(key, value);
        self.revision += 1;
        APPLIED[self.group].store(self.revision, Relaxed);
        self.revision
    }
}

fn count_encoding<S: Serializer>(revision: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    ENCODINGS.fetch_add(1, Relaxed);
    serializer.serialize_u64(*revision)
}

/// Returns the sum of the groups' revisions after this process's latest commands.
pub fn applied() -> u64 {
    APPLIED.iter().map(|revision| revision.load(Relaxed)).sum()
}

/// Returns how often this process has serialized its state. Kontiki does so twice per snapshot, to
/// verify it.
pub fn encodings() -> u64 {
    ENCODINGS.load(Relaxed)
}
