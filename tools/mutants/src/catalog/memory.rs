//! Mutants of the memory budget, which the server simulation must detect.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "memory: keep applying beyond the limit",
        krate: "server",
        patches: &[("KvMachine::make_room", "self.registry.has_other_data_voter()", "false")],
    },
    Mutant {
        name: "memory: accept writes at the capacity",
        krate: "server",
        patches: &[(
            "MemoryBudget::change",
            "capacity - margin <= ledger.data",
            "capacity - margin == u64::MAX",
        )],
    },
    Mutant {
        name: "memory: do not shrink the value cache",
        krate: "server",
        patches: &[(
            "MemoryBudget::new_cache_bytes",
            "fitting / step * step",
            "fitting.max(wanted) / step * step",
        )],
    },
    Mutant {
        name: "memory: apply a deletion within the local limit",
        krate: "server",
        patches: &[(
            "flush_to",
            "self.deletion_limit(index)",
            "self.deletion_limit(index).map(|_| self.machine.memory.capacity_bytes() / 3 * 2)",
        )],
    },
    Mutant {
        name: "memory: propose a deletion without a limit",
        krate: "server",
        patches: &[(
            "limit_deletion",
            "self.memory.deletion_limit(&self.store)",
            "crate::memory::DeletionLimit { bytes: u64::MAX, ..self.memory.deletion_limit(&self.store) }",
        )],
    },
    Mutant {
        name: "memory: trust the limit of a lagging proposer",
        krate: "server",
        patches: &[("DeletionLimit::bytes_at", ".max(self.bytes_min)", ".max(self.bytes)")],
    },
    Mutant {
        name: "memory: install a snapshot of any size",
        krate: "server",
        patches: &[("KvMachine::install", "(at, from, bytes_max)", "(at, from, u64::MAX)")],
    },
    Mutant {
        name: "memory: resume a blocked member without a snapshot",
        krate: "server",
        patches: &[("Resumption::step", "service.raft.request_snapshot()?;", "")],
    },
    Mutant {
        name: "memory: delete a blocked store before its snapshot has arrived (regression)",
        krate: "server",
        patches: &[("Resumption::step", "free < needed", "free < needed || true")],
    },
    Mutant {
        name: "memory: abandon entries that no peer has confirmed",
        krate: "server",
        patches: &[(
            "Resumption::step",
            "abandon_state(answer.applied)",
            "abandon_state(Index(u64::MAX))",
        )],
    },
];
