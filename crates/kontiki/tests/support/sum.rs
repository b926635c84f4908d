//! A typed application.

use kontiki::{Application, Context};
use serde::{Deserialize, Serialize};

/// Adds its commands. Each release pads its responses differently.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Sum {
    pub(crate) sum: u64,
    #[serde(skip)]
    pub(crate) padding: usize,
}

impl Application for Sum {
    type Command = u64;
    type Response = (u64, String);

    fn apply(&mut self, step: u64, _: &Context) -> Self::Response {
        self.sum += step;
        (self.sum, " ".repeat(self.padding))
    }
}
