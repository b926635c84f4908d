//! Runs the cluster simulation, or with `--chapter NAME` prints the traces of a book chapter.
//! Built as an example of the mutated `kontiki-sim`.

pub mod driver;

use std::{env, process::ExitCode};

use kontiki_sim::{book, swarm};

fn main() -> ExitCode {
    let Some(name) = env::args().skip_while(|argument| argument != "--chapter").nth(1) else {
        return driver::run(swarm::run);
    };
    match book::chapter_named(&name).expect("the chapter exists").traces() {
        Ok(traces) => {
            println!("{}", traces.concat());
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{failure}");
            ExitCode::FAILURE
        }
    }
}
