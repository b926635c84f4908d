//! Child processes, which exchange messages with their parent on their standard streams.

use std::{
    io::{BufReader, Read, Write},
    process::{Child, ChildStdout, Command, Stdio},
};

use serde::{Serialize, de::DeserializeOwned};

use crate::Outcome;

/// It is killed when this is dropped.
pub struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    pub fn start(command: &mut Command) -> Outcome<Self> {
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = started
            .map_err(|error| format!("cannot run {}: {error}", command.get_program().display()))?;
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Self { child, output })
    }

    pub fn send(&mut self, message: &impl Serialize) -> Outcome {
        send(self.child.stdin.as_mut().expect("it is piped"), message)
    }

    pub fn receive<T: DeserializeOwned>(&mut self) -> Outcome<T> {
        receive(&mut self.output)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).ok(); // it may have exited
    }
}

pub fn send(mut to: impl Write, message: &impl Serialize) -> Outcome {
    to.write_all(&rmp_serde::to_vec_named(message)?)?; // a baseline skips the fields that it lacks
    Ok(to.flush()?)
}

pub fn receive<T: DeserializeOwned>(from: impl Read) -> Outcome<T> {
    Ok(rmp_serde::from_read(from)?)
}
