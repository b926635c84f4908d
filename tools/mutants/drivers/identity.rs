//! Runs the simulation of identities. Built as an example of the mutated `kontiki-sim`.

pub mod driver;

fn main() -> std::process::ExitCode {
    driver::run(kontiki_sim::identity::run)
}
