//! The list of mutants.

mod archive;
mod batches;
mod copies;
mod core;
mod failover;
mod follower_commit;
mod groups;
mod identity;
mod latency;
mod library;
mod log;
mod members;
mod memory;
mod recovery;
mod recycling;
mod regressions;
mod server;
mod store;
mod working_members;

/// `(function, original, replacement)`.
///
/// The function is given as `name` or `Type::name`. The tokens of `original` must occur exactly
/// once in the crate's functions of that name. If the function returns `impl Trait`, the patch can
/// change only closures and async blocks.
pub type Patch = (&'static str, &'static str, &'static str);

/// A source change that introduces one bug.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    /// A unique description. Ends with `(regression)` if a released version had the bug.
    pub name: &'static str,
    /// The crate's directory name under `crates`.
    pub krate: &'static str,
    /// The changes, which are activated together.
    pub patches: &'static [Patch],
}

/// The mutants that the model checker must detect: the start of the name, and the configuration.
pub const MODEL_CHECKED: &[(&str, &str)] = &[
    ("vote twice in a term", "election"),
    ("commit by counting an old term's entry", "figure-8"),
    ("do not persist the vote", "voter-crash"),
    ("grant a vote to a candidate with an outdated log", "election"),
    ("compare only the last terms of logs", "failover"),
    ("count a rejected vote as granted", "election"),
    ("send messages before the term is durable", "election-crash"),
    ("acknowledge entries before they are durable", "election-crash"),
    ("count the leader's own entry before it is durable", "election-crash"),
    ("ignore the term of the previous entry", "figure-8"),
    ("keep a conflicting entry", "election"),
    ("treat half of the voters as a majority", "election"),
    ("commit on half of an even number of voters", "membership"),
    ("remain the leader after adopting a higher term", "election"),
    ("failover: end stickiness although", "lease"),
    ("failover: announce no lease", "lease"),
    ("failover: end stickiness when", "false-evidence"),
    ("witness: campaign", "witness-election"),
    ("witness: ignore leader stickiness", "witness-stickiness"),
    ("witness: vote for a candidate", "witness-election"),
    ("witness: receive uncommitted", "witness"),
    ("witness: receive entries that the leader", "witness"),
    ("witness: receive commands", "witness"),
    ("witness: acknowledge a single copy", "two-copies"),
    ("copies: acknowledge an inherited entry", "two-copies-failover"),
    ("copies: confirm every committed entry", "two-copies"),
    ("copies: release a command", "two-copies-exempt"),
    ("count a learner as a voter", "learner"),
    ("learner: campaign without", "learner"),
    ("serve a read without a heartbeat round", "read-index"),
    ("serve a read before the no-op entry", "read-new-leader"),
    ("reads: trust a follower before", "read-new-leader"),
    ("reads: trust a follower that completes no quorum", "read-learner"),
    ("reads: trust a follower that lacks", "read-rollback"),
    ("reads: trust a follower that is known", "read-known-loss"),
    ("reads: vouch for the leader", "read-lost-vote"),
    ("follower commit: read without", "follower-commit-read"),
    ("follower commit: serve a lease read", "follower-commit-lease"),
    ("follower commit: count an entry of an earlier term", "follower-commit-figure-8"),
    ("follower commit: announce an entry before", "follower-commit"),
    ("follower commit: count the follower's entry before", "follower-commit"),
    ("follower commit: count a corrupt", "follower-commit-lost-vote"),
    ("follower commit: count a follower that completes no quorum", "follower-commit-learner"),
    ("follower commit: reply with an uncommitted", "follower-commit-older"),
    ("follower commit: complete a follower's read", "follower-commit-failover"),
    ("follower commit: take a restart", "follower-commit-stall"),
    ("follower commit: trust old evidence", "follower-commit-stall"),
];

/// Returns all mutants.
pub fn all() -> impl Iterator<Item = &'static Mutant> {
    [
        core::MUTANTS,
        members::MUTANTS,
        recovery::MUTANTS,
        log::MUTANTS,
        recycling::MUTANTS,
        store::MUTANTS,
        regressions::MUTANTS,
        server::MUTANTS,
        memory::MUTANTS,
        archive::MUTANTS,
        groups::MUTANTS,
        identity::MUTANTS,
        library::MUTANTS,
        failover::MUTANTS,
        copies::MUTANTS,
        latency::MUTANTS,
        follower_commit::MUTANTS,
        working_members::MUTANTS,
        batches::MUTANTS,
    ]
    .into_iter()
    .flatten()
}

impl Mutant {
    /// Whether the tests of `krate` are run against this mutant.
    #[must_use]
    pub fn is_tested_by(&self, krate: &str) -> bool {
        match self.krate {
            _ if self.concerns_groups() => krate == "sim",
            _ if self.needs_simulation() => false,
            "disk" | "log" => ["disk", "log", "sim"].contains(&krate),
            own => own == krate,
        }
    }

    /// The simulation that is run against this mutant.
    #[must_use]
    pub fn simulator(&self) -> &'static str {
        if self.concerns_groups() {
            "groups"
        } else if self.concerns_identity() {
            "identity"
        } else if self.concerns_server() {
            "server"
        } else {
            "sim"
        }
    }

    /// Selects the tests that can detect this mutant.
    #[must_use]
    pub fn test_filter(&self) -> &'static str {
        if self.concerns_groups() { "groups::" } else { "" }
    }

    /// Whether only a simulation's failure counts.
    fn needs_simulation(&self) -> bool {
        self.concerns_server() || self.concerns_identity() || self.concerns_batches()
    }

    fn concerns_batches(&self) -> bool {
        batches::MUTANTS.iter().any(|mutant| mutant.name == self.name)
    }

    fn concerns_groups(&self) -> bool {
        groups::MUTANTS.iter().any(|mutant| mutant.name == self.name)
    }

    fn concerns_identity(&self) -> bool {
        identity::MUTANTS.iter().any(|mutant| mutant.name == self.name)
    }

    fn concerns_server(&self) -> bool {
        self.krate == "server" || server::MUTANTS.iter().any(|mutant| mutant.name == self.name)
    }

    /// Scales the number of seeds: bugs that reached a release tend to be hard to trigger.
    #[must_use]
    pub fn seeds(&self, base: u64) -> u64 {
        // A run of the identity simulation is short, and has only a few of the possible events.
        // Only about one run in ten has batches.
        if self.name.ends_with("(regression)")
            || self.concerns_identity()
            || self.concerns_batches()
        {
            base.saturating_mul(10)
        } else {
            base
        }
    }

    /// The configuration of the model checker that must detect this mutant, if any.
    #[must_use]
    pub fn model(&self) -> Option<&'static str> {
        let row = MODEL_CHECKED.iter().find(|(start, _)| self.name.starts_with(start));
        row.map(|(_, configuration)| *configuration)
    }

    /// The book chapter whose trace must change under this mutant, if any.
    #[must_use]
    pub fn chapter(&self) -> Option<&'static str> {
        self.name.starts_with("commit by counting an old term's entry").then_some("counting")
    }
}
