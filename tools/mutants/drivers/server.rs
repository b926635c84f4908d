//! Runs the server simulation. Built as an example of the mutated `kontiki-server`.

pub mod driver;

fn main() -> std::process::ExitCode {
    driver::run(kontiki_server::simulation::run)
}
