//! Mutants of the server, which the server simulation must detect.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[Mutant {
    name: "wait for all founders before enabling leases and logins (regression)",
    krate: "server",
    patches: &[("Inner::is_founding", "self.founding.is_observed", "false")],
}];
