//! Mutants of the server, which the server simulation must detect.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[];
