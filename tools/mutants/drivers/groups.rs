//! Runs the simulation of many groups. Built as an example of the mutated `kontiki-sim`.

pub mod driver;

fn main() -> std::process::ExitCode {
    driver::run(kontiki_sim::groups::run)
}
